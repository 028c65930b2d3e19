//! Connects each request message with its gRPC method, so that one function can send, retry or forward any of them.
//!
//! Calls without a stream pass through tonic as bytes. Its client and server are generic over the message, and would
//! otherwise be compiled again for each method (ADR 30).

use bytes::{Buf as _, BufMut as _, Bytes};
use futures_util::future::BoxFuture;
use prost::Message;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::constants::MAX_MESSAGE_BYTES;
use crate::generated::proto;

/// The generated gRPC client for one member. The product uses it for calls with a stream.
pub type Service = proto::control_plane_client::ControlPlaneClient<Channel>;

/// Returns a client that accepts messages of up to [`MAX_MESSAGE_BYTES`].
pub fn streaming_client(channel: Channel) -> Service {
    Service::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// The request of a call to the control plane. `build.rs` implements this for all calls without a stream.
pub trait Call: Message + Default + Clone + 'static {
    type Response: Message + Default;

    /// The path of the method, such as `/mosec.control.v1.ControlPlane/Deploy`.
    const PATH: &'static str;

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
    ($request:ident, $path:literal, $response:ident $(, $accessor:ident = $field:ident)*) => {
        impl Call for proto::$request {
            type Response = proto::$response;

            const PATH: &'static str = $path;

            $(fn $accessor(&mut self) -> Option<&mut String> {
                Some(&mut self.$field)
            })*
        }
    };
}

include!(concat!(env!("OUT_DIR"), "/calls.rs"));

/// Sends the request once.
pub async fn send<Q: Call>(channel: Channel, request: Request<Q>) -> Result<Response<Q::Response>, Status> {
    decode_response(send_encoded(channel, Q::PATH, encode_request(request)).await?)
}

/// Like [`send`], for the encoded request of the method at `path`.
pub fn send_encoded(
    channel: Channel,
    path: &'static str,
    request: Request<Bytes>,
) -> BoxFuture<'static, Result<Response<Bytes>, Status>> {
    let mut client = Grpc::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    Box::pin(async move {
        if let Err(error) = client.ready().await {
            return Err(Status::unknown(format!("Service was not ready: {error}")));
        }
        let path = PathAndQuery::from_static(path);
        client.unary(request, path, BytesCodec).await
    })
}

pub fn encode<M: Message>(message: &M) -> Bytes {
    message.encode_to_vec().into()
}

/// Decodes a message. As gRPC prescribes, an invalid one causes the code `Internal`.
pub fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(invalid_message)
}

fn invalid_message(error: prost::DecodeError) -> Status {
    Status::internal(error.to_string())
}

pub fn encode_request<M: Message>(request: Request<M>) -> Request<Bytes> {
    let (metadata, extensions, message) = request.into_parts();
    Request::from_parts(metadata, extensions, encode(&message))
}

pub fn decode_request<M: Message + Default>(request: Request<Bytes>) -> Result<Request<M>, Status> {
    let (metadata, extensions, bytes) = request.into_parts();
    Ok(Request::from_parts(metadata, extensions, decode(bytes)?))
}

pub fn encode_response<M: Message>(response: Response<M>) -> Response<Bytes> {
    let (metadata, message, extensions) = response.into_parts();
    Response::from_parts(metadata, encode(&message), extensions)
}

pub fn decode_response<M: Message + Default>(response: Response<Bytes>) -> Result<Response<M>, Status> {
    let (metadata, bytes, extensions) = response.into_parts();
    Ok(Response::from_parts(metadata, decode(bytes)?, extensions))
}

/// Passes on messages that are already encoded.
pub struct BytesCodec;

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
