//! The two kinds of handlers for gRPC calls.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mosec_api::MAX_MESSAGE_BYTES;
use tonic::body::Body;
use tonic::codec::Codec;
use tonic::codegen::http;
use tonic::server::Grpc;
use tonic::{Request, Response, Status};

use super::Api;

type EncodedResponse = BoxFuture<'static, Result<Response<Bytes>, Status>>;

pub(super) enum Handler {
    /// Gets one encoded message, and returns one.
    Unary(fn(Arc<Api>, Request<Bytes>) -> EncodedResponse),
    /// Gets the HTTP request of a call with a stream.
    Streaming(fn(Arc<Api>, http::Request<Body>) -> BoxFuture<'static, http::Response<Body>>),
}

/// Returns a server for one call, with the limit for the size of messages.
pub(super) fn server<C: Codec>(codec: C) -> Grpc<C> {
    Grpc::new(codec)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}
