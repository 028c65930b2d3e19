//! Hot path. The steps of a request: [`handle`] finds its route and checks its key, and [`infer`] receives its body,
//! queues it and creates its response. Requests that get a connection to a replica continue in [`engine`] instead.
//! If routes share the path, [`models`] selects one first.

pub(crate) mod body_work;
mod complete_response;
mod count;
mod early_head;
mod engine;
mod enqueue;
mod expiry;
mod headers;
mod hold;
pub(crate) mod job;
pub(crate) mod key_rejection;
mod models;
pub(crate) mod receive;
mod response_id;
pub(crate) mod route_settings;
mod stream;
pub(crate) mod submission;

use std::net::IpAddr;
use std::sync::Arc;

use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::{Method, Request as HttpRequest};
use mosec_types::feature::UnmetFeature;
use mosec_types::{ErrorCode, RequestId};
use tokio::time::Instant;

use self::complete_response::{create_response, wait_for_outcome};
use self::count::CountGuard;
use self::enqueue::{PendingResponse, ReceivedRequest, enqueue};
pub(crate) use self::models::form::boundary as form_boundary;
pub(crate) use self::models::model_in_query;
use self::receive::receive_body;
use crate::http::compression::ContentCoding;
use crate::http::errors::{self, ErrorFormat, RequestError};
use crate::http::response::{self, HttpResponse};
use crate::http::response_body::ResponseBody;
use crate::http::{cors, request_body, server_timing};
use crate::limits::body_memory::MemoryPermit;
use crate::routing::route::Route;
use crate::shared::Shared;
use crate::{access_log, pages};

/// Handles an HTTP request. Compresses the response if compression is enabled and the client accepts it.
pub(crate) async fn handle(shared: Arc<Shared>, client: IpAddr, http: HttpRequest<Incoming>) -> HttpResponse {
    let Some(compressor) = &shared.compressor else {
        return route_request(&shared, client, http).await;
    };
    let accepted = ContentCoding::preferred(http.headers());
    let is_head = http.method() == Method::HEAD;
    let response = route_request(&shared, client, http).await;
    if is_head {
        response
    } else {
        compressor.compress_response(response, accepted).await
    }
}

/// Passes a request to its pipeline, or responds with one of the gateway's own pages.
///
/// This future is copied for each request. The boxes keep the state of the other cases out of it.
async fn route_request(
    shared: &Arc<Shared>,
    client: IpAddr,
    mut http: HttpRequest<Incoming>,
) -> HttpResponse {
    let select_route = || shared.router.select_route(http.uri().path(), http.headers());
    let (route, meter) = match (!pages::is_health_check(&http)).then(select_route).flatten() {
        Some(route) => (route, None),
        None => match Box::pin(models::select(shared, client, &mut http)).await {
            Ok(selection) => selection,
            Err(response) => return response,
        },
    };
    let id = shared.new_request_id();
    access_log::record(|line| line.route = Some(route.names()));
    let (is_engine, is_head) = (route.is_engine, http.method() == Method::HEAD);
    // With `--cors-origins`, a preflight would not have come this far.
    if cors::requested_method(&http).is_some()
        && (route.requires_key || !route.accepts(http.method()))
        && let Some(origin) = cors::other_origin(&http)
    {
        shared.failure_log.write_denied_origin(origin);
    }
    let mut response = if route.requires_key
        && let Err(rejection) = shared.keys.admit(&mut http, &route.pipeline.name)
    {
        Box::pin(key_rejection::respond(&route, id, rejection, http)).await
    } else if let Some(feature) = &route.unmet_feature {
        Box::pin(refuse_pipeline(shared, &route, feature, http)).await
    } else if !route.accepts(http.method()) {
        errors::method_not_allowed(&http, &route.methods, ErrorFormat::of(&route, http.headers()))
    } else if submission::is_wanted(&route, &http) {
        Box::pin(submission::receive(shared, route, client, http)).await
    } else if route.has_events && !is_head && (route.has_connections || route.pipeline.idle_timeout.is_some())
    {
        Box::pin(handle_events(shared.clone(), route, id, client, http)).await
    } else if route.pipeline.idle_timeout.is_some() {
        Box::pin(handle_on_demand(shared, route, id, client, http)).await
    } else if route.has_connections {
        Box::pin(engine::handle(shared, route, id, client, http)).await
    } else {
        handle_inference(shared, route, id, client, http).await
    };
    // An engine may use its own IDs in its logs.
    if !(is_engine && response.headers().contains_key(response::X_REQUEST_ID)) {
        response::add_request_id(&mut response, id);
    }
    // A replica with a connection has received the method, so its response has no body.
    if is_head && !matches!(response.body(), ResponseBody::Engine(_)) {
        return response::without_body(response);
    }
    match meter {
        Some(meter) => meter.watch(response),
        None => response,
    }
}

/// Responds to a request for a pipeline whose settings this gateway does not have. Another gateway may serve it.
async fn refuse_pipeline(
    shared: &Shared,
    route: &Route,
    feature: &UnmetFeature,
    mut http: HttpRequest<Incoming>,
) -> HttpResponse {
    let code = ErrorCode::NoReplica;
    route.metrics.count_rejection(code);
    access_log::record(|line| line.error = Some(code.name()));
    request_body::discard_request(&mut http).await;
    let text = format!("the gateway cannot serve this route: {feature}");
    RequestError::with_text(code, text).into_response(
        ErrorFormat::of(route, http.headers()),
        route,
        &shared.config,
    )
}

/// Handles a request for a stream of events that may have to wait for a worker or a start.
async fn handle_events(
    shared: Arc<Shared>,
    route: Arc<Route>,
    id: RequestId,
    client: IpAddr,
    mut http: HttpRequest<Incoming>,
) -> HttpResponse {
    let early_head = early_head::EarlyHead::attach(route.clone(), &mut http);
    let response = Box::pin(async move {
        if route.pipeline.idle_timeout.is_some() {
            handle_on_demand(&shared, route, id, client, http).await
        } else {
            engine::handle(&shared, route, id, client, http).await
        }
    });
    early_head.respond(response).await
}

/// Handles a request to a pipeline that may have to start first. The wait counts neither for `timeout` nor as latency.
async fn handle_on_demand(
    shared: &Arc<Shared>,
    route: Arc<Route>,
    id: RequestId,
    client: IpAddr,
    mut http: HttpRequest<Incoming>,
) -> HttpResponse {
    let (route, waited) = match hold::until_active(shared, route, id, client, &mut http).await {
        Ok(released) => released,
        Err(response) => return response,
    };
    let timing = waited.and_then(|time| server_timing::of_start(http.headers(), time));
    let mut response = if route.has_connections {
        engine::handle(shared, route, id, client, http).await
    } else {
        handle_inference(shared, route, id, client, http).await
    };
    if let Some((name, value)) = timing {
        response.headers_mut().append(name, value);
    }
    response
}

/// Handles an inference request, and counts it by its result.
async fn handle_inference(
    shared: &Arc<Shared>,
    route: Arc<Route>,
    id: RequestId,
    client: IpAddr,
    http: HttpRequest<Incoming>,
) -> HttpResponse {
    let mut guard = CountGuard::new(route);
    let (mut parts, incoming) = http.into_parts();
    let result = infer(shared, &mut guard.route, id, client, &mut parts, incoming).await;
    let response = result.unwrap_or_else(|error| {
        guard.record_error(shared, id, error.code);
        let format = ErrorFormat::of(&guard.route, &parts.headers);
        error.into_response(format, &guard.route, &shared.config)
    });
    if response.body().is_stream() {
        // The guard of the stream counts the request when the stream ends.
        guard.disarm();
    } else {
        let status = response.status().as_u16();
        guard.count(status, status);
    }
    response
}

/// Runs the steps of an inference request. If another revision replaces that of `route` meanwhile, updates `route`.
///
/// # Errors
///
/// Returns an error if the gateway itself ends the request, for example because the body is too large or the
/// deadline has expired.
async fn infer(
    shared: &Arc<Shared>,
    route: &mut Arc<Route>,
    id: RequestId,
    client: IpAddr,
    parts: &mut Parts,
    mut incoming: Incoming,
) -> Result<HttpResponse, RequestError> {
    let started = Instant::now();
    let mut memory_permit = MemoryPermit::default();
    let received = receive_body(shared, route, client, parts, &mut incoming, &mut memory_permit).await;
    let (permit, body) = received.inspect_err(|&code| route.metrics.count_rejection(code))?;
    if body.is_empty() && route.skips_empty_posts {
        return Ok(response::no_data(route.is_streaming));
    }
    let mut request = ReceivedRequest::new(id, parts, memory_permit.attach_to(body));
    loop {
        let pending = match enqueue(&shared.router, route, &parts.headers, &request)? {
            PendingResponse::Outcome(pending) => pending,
            PendingResponse::Events(events) => {
                let (route, headers) = (route.clone(), std::mem::take(&mut parts.headers));
                return Ok(stream::respond(
                    shared, route, headers, request, permit, events, started,
                ));
            }
            // The successor of the route gets connections instead of batches. The client has to send the request again.
            PendingResponse::Tunnels(_) => return Err(ErrorCode::Draining.into()),
        };
        let outcome = wait_for_outcome(shared, route, &request, pending).await;
        let outcome = outcome.inspect_err(|error| route.record_result(error.code, started.elapsed()))?;
        let Some(returned) = outcome.returned else {
            let response = create_response(shared, route, id, &parts.headers, outcome, started);
            return Ok(response);
        };
        request.migrate(&shared.router, route, &parts.headers, returned)?;
    }
}
