//! The additional steps of a request to a route with the Open Inference Protocol (ADR 92).

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::Method;
use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use mosec_types::ErrorCode;
use mosec_types::spec::protocol::{InferenceCall, InferencePath};

use crate::access_log;
use crate::http::compression::ContentCoding;
use crate::http::errors::{self, ErrorFormat};
use crate::http::hint;
use crate::http::response::HttpResponse;
use crate::routing::route::{MODEL_CONFIG, Route};
use crate::shared::Shared;

/// Maximum size of a worker's error. It may quote the request.
const MAX_ERROR_BYTES: usize = 1 << 20;

/// Sets the header for the call in the path. Returns a response if the method or the coding is wrong.
pub(super) fn prepare(shared: &Shared, route: &Route, head: &mut Parts) -> Option<Box<HttpResponse>> {
    let call = InferencePath::parse(head.uri.path())?.call;
    let methods: &[Method] = match call {
        InferenceCall::Infer => &[Method::POST],
        _ => &[Method::GET, Method::HEAD],
    };
    if !methods.contains(&head.method) {
        let mut response = errors::method_not_allowed(head, methods, ErrorFormat::Text);
        let text = format!("use POST for {}/infer, and GET for the other paths", route.path);
        *response.body_mut() = Bytes::from(text).into();
        return Some(ErrorFormat::Tensors.apply(response, "").into());
    }
    match call {
        InferenceCall::Config => head.headers.insert(MODEL_CONFIG, HeaderValue::from_static("1")),
        _ => head.headers.remove(MODEL_CONFIG),
    };
    if ContentCoding::of_request(&head.headers).is_ok_and(|it| it.is_none() || shared.compressor.is_some()) {
        return None;
    }
    let code = ErrorCode::UnsupportedCoding;
    route.metrics.count_rejection(code);
    access_log::record(|line| line.error = Some(code.name()));
    let text = hint::COMPRESSED_TENSORS;
    Some(
        ErrorFormat::Tensors
            .apply(errors::text_response(code, Some(text.into())), code.name())
            .into(),
    )
}

/// Gives an error the form of the protocol, even if a worker has chosen its body.
pub(super) async fn wrap_error(response: &mut HttpResponse) {
    let (head, mut body) = std::mem::replace(response, HttpResponse::new(Bytes::new().into())).into_parts();
    let mut text = Vec::new();
    while text.len() < MAX_ERROR_BYTES
        && let Some(Ok(frame)) = body.frame().await
    {
        text.extend_from_slice(&frame.into_data().unwrap_or_default());
    }
    let text = errors::tensor_error_text(&text);
    *response = ErrorFormat::Tensors.apply(HttpResponse::from_parts(head, Bytes::from(text).into()), "");
}
