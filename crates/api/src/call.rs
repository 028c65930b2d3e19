//! Connects each request message with its gRPC method, so that one function can send, retry or forward any of them.

use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::generated::proto;

/// gRPC client for one member.
pub type Service = proto::control_plane_client::ControlPlaneClient<Channel>;

/// The request of a call to the control plane. `build.rs` implements this for all requests that are not streams.
pub trait Call: Clone + Send + Sync + 'static {
    type Response: Send;

    /// Sends the request once.
    fn send(
        service: Service,
        request: Request<Self>,
    ) -> impl Future<Output = Result<Response<Self::Response>, Status>> + Send;

    /// Returns the field `by` for the name of the user, if the request has it.
    fn user_mut(&mut self) -> Option<&mut String> {
        None
    }

    /// Returns the field `by_scope` for the scope of the user, if the request has it.
    fn scope_mut(&mut self) -> Option<&mut String> {
        None
    }
}

macro_rules! call {
    ($request:ident, $method:ident, $response:ty $(, $accessor:ident = $field:ident)*) => {
        impl Call for proto::$request {
            type Response = $response;

            async fn send(mut service: Service, request: Request<Self>) -> Result<Response<$response>, Status> {
                service.$method(request).await
            }

            $(fn $accessor(&mut self) -> Option<&mut String> {
                Some(&mut self.$field)
            })*
        }
    };
}

include!(concat!(env!("OUT_DIR"), "/calls.rs"));
