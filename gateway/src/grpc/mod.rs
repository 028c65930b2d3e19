//! The Open Inference Protocol over gRPC, on the port for HTTP (ADR 92).
//!
//! [`wire`] reads and writes the [`messages`]. [`calls`] runs them as ordinary requests, for which [`translate`] converts the tensors.

mod calls;
mod contents;
mod messages;
#[cfg(test)]
mod tests;
mod translate;
mod wire;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::BoxFuture;
use hyper::header::{CONTENT_TYPE, TE};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Version};
use mosec_types::ErrorCode;
use tokio::time::{Instant, sleep_until};

use self::calls::GrpcCall;
use self::wire::GrpcError;
pub(crate) use self::wire::to_status;
use crate::http::errors;
use crate::http::response::{self, HttpResponse};
use crate::request::host;
use crate::request::{self, inbound::Inbound};
use crate::routing::table::hosts::RouteHost;
use crate::shared::Shared;

const SERVICE: &str = "/inference.GRPCInferenceService/";
const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
const OTHER_SERVICE: &str = "gRPC is only served for inference.GRPCInferenceService, and for routes with the protocol open_inference: use HTTP for engines and other workers";

/// Returns whether a request is for [`handle`]. Each request passes this check.
#[inline]
pub(crate) fn is_call(head: &Parts) -> bool {
    head.version == Version::HTTP_2 && head.method == Method::POST && has_messages(&head.headers)
}

/// Returns whether a request is a call of the protocol, which cannot become a job.
pub(crate) fn is_inference(head: &Parts) -> bool {
    is_call(head) && head.uri.path().starts_with(SERVICE)
}

fn has_messages(headers: &HeaderMap) -> bool {
    let rest = headers
        .get(CONTENT_TYPE)
        .and_then(|it| it.as_bytes().strip_prefix(wire::MIME.as_bytes()));
    matches!(rest, Some([] | [b'+' | b';', ..]))
}

/// Serves a call. The box keeps its state out of the futures of other requests.
pub(crate) fn handle<'a>(shared: &'a Arc<Shared>, request: &'a mut Inbound) -> BoxFuture<'a, HttpResponse> {
    Box::pin(async move {
        serve(shared, request)
            .await
            .unwrap_or_else(|GrpcError(mut response)| {
                if !response.headers().contains_key(response::X_REQUEST_ID) {
                    response::add_request_id(&mut response, shared.new_request_id());
                }
                let accepted = wire::accepted_encodings(shared);
                response.headers_mut().insert(wire::ACCEPT_ENCODING, accepted);
                to_status(*response)
            })
    })
}

async fn serve(shared: &Arc<Shared>, request: &mut Inbound) -> Result<HttpResponse, GrpcError> {
    host::mark(shared, &shared.router.routes.load(), request);
    let uri = request.head.uri.clone();
    let Some(method) = served_method(shared, &request.head, uri.path()) else {
        return Box::pin(pass_on(shared, request)).await;
    };
    let deadline = wire::timeout(&request.head.headers).map(|time| Instant::now() + time);
    let mut call = GrpcCall {
        shared,
        request,
        deadline,
    };
    let expiry = async {
        match deadline {
            Some(deadline) => sleep_until(deadline).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        // The request must count as cancelled. Otherwise, an impatient client could make a rollout fail.
        biased;
        () = expiry => Err(GrpcError::new(ErrorCode::DeadlineExceeded, "Deadline Exceeded")),
        result = call.serve(method) => result,
    }
}

/// Returns the method for [`GrpcCall::serve`], or `None` if the call is left to the routes.
///
/// Without models, only the checks of health are served, because clients poll them during the first deployment.
fn served_method<'a>(shared: &Shared, head: &Parts, path: &'a str) -> Option<&'a str> {
    let table = shared.router.routes.load();
    let has_route = |path| table.for_path(RouteHost::of(head), path).has_route(path);
    if path == HEALTH_CHECK {
        return (!has_route(path)).then_some(HEALTH_CHECK);
    }
    let method = path.strip_prefix(SERVICE)?;
    let is_probe = method.ends_with("Ready") || method.ends_with("Live");
    let has_models = !table.for_tensors(head).tensors.by_name.is_empty();
    (has_models || (is_probe && !has_route(path) && !has_route("/v2"))).then_some(method)
}

/// Handles a call like any other request, because a route may implement it. Explains a response that is not gRPC.
async fn pass_on(shared: &Arc<Shared>, request: &mut Inbound) -> Result<HttpResponse, GrpcError> {
    let needs_status = request.head.headers.contains_key(TE);
    if needs_status && !shared.router.has_topology.load(Ordering::Relaxed) {
        return Err(GrpcError(Box::new(errors::no_routes_yet(&request.head))));
    }
    let response = request::handle(shared, request).await.response;
    // Clients derive a status of their own from these, and may repeat the call.
    let is_understood = matches!(response.status().as_u16(), 401 | 403 | 429 | 502..=504);
    if !needs_status
        || is_understood
        || has_messages(response.headers())
        || response.headers().contains_key(wire::STATUS)
    {
        return Ok(response);
    }
    Err(GrpcError::new(ErrorCode::MethodNotAllowed, OTHER_SERVICE))
}
