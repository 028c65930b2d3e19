//! Passes each gRPC call to the handler that [`service`](super::service) has for its path.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use mosec_api::call::BytesCodec;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::NamedService;
use tower::service_fn;

use super::Api;
use super::handler::{Handler, server};
use super::service::handler;

/// The service `ControlPlane` of `control.proto`.
#[derive(Clone)]
pub(crate) struct ApiService(pub(crate) Arc<Api>);

impl NamedService for ApiService {
    const NAME: &'static str = "mosec.control.v1.ControlPlane";
}

impl tower::Service<http::Request<Body>> for ApiService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let api = self.0.clone();
        Box::pin(async move { Ok(respond(api, request).await) })
    }
}

async fn respond(api: Arc<Api>, request: http::Request<Body>) -> http::Response<Body> {
    match handler(request.uri().path()) {
        Some(Handler::Unary(handle)) => {
            let service = service_fn(move |request| handle(api.clone(), request));
            server(BytesCodec).unary(service, request).await
        }
        Some(Handler::Streaming(handle)) => handle(api, request).await,
        None => Status::unimplemented("").into_http(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_method_of_the_service_has_a_handler() {
        let prefix = format!("/{}/", ApiService::NAME);
        for path in mosec_api::METHOD_PATHS {
            assert_eq!(handler(path).is_some(), path.starts_with(&prefix), "{path}");
        }
        assert!(handler(&format!("{prefix}Deploy")).is_some());
        assert!(handler(&format!("{prefix}Unknown")).is_none());
    }
}
