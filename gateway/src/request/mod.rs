//! Hot path. The steps of an [`Inbound`] request: [`admit()`] finds its route and checks its key, and [`run`] gets its reply.
//! Requests for batches continue in [`infer`], and those that get a connection to a replica in [`tunnel`].
//!
//! These futures are copied for each request. Their boxes keep the state of the rarer cases out of them.

mod admit;
pub(crate) mod body_work;
mod complete_response;
mod count;
mod early_head;
mod enqueue;
mod expiry;
mod headers;
mod hold;
pub(crate) mod host;
pub(crate) mod inbound;
mod infer;
pub(crate) mod job;
pub(crate) mod key_rejection;
mod large;
mod models;
pub(crate) mod receive;
mod replica_choice;
mod response_id;
pub(crate) mod route_settings;
pub(crate) mod session_id;
mod stream;
mod tensors;
mod tunnel;

use std::sync::Arc;

use hyper::Method;
use mosec_types::RequestId;

pub(crate) use self::admit::{Admitted, admit, reject};
use self::early_head::{EarlyHead, WaitState};
use self::inbound::Inbound;
use self::models::TokenMeter;
pub(crate) use self::models::form::boundary as form_boundary;
pub(crate) use self::models::model_in_query;
use crate::http::compression::ContentCoding;
use crate::http::reply::Reply;
use crate::http::resend::Resender;
use crate::http::response_body::ResponseBody;
use crate::http::{response, server_timing};
use crate::routing::route::Route;
use crate::shared::Shared;

/// Admits a request and runs it. Compresses the response if compression is enabled and the client accepts it.
pub(crate) async fn handle(shared: &Arc<Shared>, request: &mut Inbound) -> Reply {
    let compressor = shared
        .compressor
        .as_ref()
        .filter(|_| request.head.method != Method::HEAD);
    let accepted = compressor.and_then(|_| ContentCoding::preferred(&request.head.headers));
    let mut reply = match admit(shared, request).await {
        Ok(admitted) => run(shared, admitted, request).await,
        Err(reply) => reply,
    };
    if let Some(compressor) = compressor {
        // Other requests may need the permits and the memory while this one waits for a thread.
        drop(request.take());
        reply.response = compressor.compress_response(reply.response, accepted).await;
    }
    reply
}

/// Passes a request to its pipeline, and waits until the response begins. Dropping the future cancels the request.
///
/// A stream takes the parts of `request` that it needs, so the caller can only drop it afterwards.
pub(crate) async fn run(shared: &Arc<Shared>, admitted: Admitted, request: &mut Inbound) -> Reply {
    let Admitted { route, id } = admitted;
    let is_engine = route.is_engine();
    let is_head = request.head.method == Method::HEAD;
    let resender = if route.has_at_most_once_stage() && request.sender.job.is_none() {
        Resender::of(&request.head.headers)
    } else {
        None
    };
    let has_tensors = route.has_tensors;
    let mut meter = None;
    // Other methods return stored responses, whose tokens were counted before.
    if let Some(model) = &route.model
        && request.head.method == Method::POST
    {
        match TokenMeter::start(shared, &route, model, request).await {
            Ok(started) => meter = Some(Box::new(started)),
            Err(code) => return reject(shared, &route, id, &request.head, code.into()),
        }
    }
    let mut reply = if early_head::is_needed(&route) && !is_head {
        Box::pin(run_with_early_head(shared.clone(), route, id, request.take())).await
    } else if route.has_connections() || route.pipeline.idle_timeout.is_some() {
        Box::pin(run_when_active(shared, route, id, request, &WaitState::default())).await
    } else {
        infer::handle(shared, route, id, request).await
    };
    if has_tensors && reply.response.status().as_u16() >= 400 {
        Box::pin(tensors::wrap_error(&mut reply.response)).await;
    }
    // An engine may use its own IDs in its logs.
    if !(is_engine && reply.response.headers().contains_key(response::X_REQUEST_ID)) {
        response::add_request_id(&mut reply.response, id);
    }
    // A replica with a connection has received the method, so its response has no body.
    if is_head && !matches!(reply.response.body(), ResponseBody::Tunnel(_)) {
        reply.response = response::without_body(reply.response);
    }
    if let Some(meter) = meter {
        reply.response = meter.watch(reply.response);
    }
    if let Some(resender) = resender {
        resender.prevent_resend(&mut reply.response);
    }
    reply
}

/// Runs a request for events. After a long wait, it continues inside the body of its response.
async fn run_with_early_head(
    shared: Arc<Shared>,
    route: Arc<Route>,
    id: RequestId,
    mut request: Inbound,
) -> Reply {
    let early_head = EarlyHead::new(route.clone(), &request.head);
    let waiting = early_head.waiting.clone();
    let reply = Box::pin(async move { run_when_active(&shared, route, id, &mut request, &waiting).await });
    early_head.respond(reply).await
}

/// Runs a request whose pipeline may have to start first. The wait counts neither for `timeout` nor as latency.
async fn run_when_active(
    shared: &Arc<Shared>,
    route: Arc<Route>,
    id: RequestId,
    request: &mut Inbound,
    waiting: &WaitState,
) -> Reply {
    let (route, waited) = match hold::until_active(shared, route, id, request, waiting).await {
        Ok(released) => released,
        Err(reply) => return reply,
    };
    let timing = waited.and_then(|time| server_timing::of_start(&request.head.headers, time));
    let mut reply = if route.has_connections() {
        tunnel::handle(shared, route, id, request, waiting).await
    } else {
        infer::handle(shared, route, id, request).await
    };
    if let Some((name, value)) = timing {
        reply.response.headers_mut().append(name, value);
    }
    reply
}
