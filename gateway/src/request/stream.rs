//! Hot path. Creates the response to a request that is a stream of events, and counts the request when the stream ends.

use std::sync::Arc;

use hyper::HeaderMap;
use mosec_types::ErrorCode;
use tokio::time::Instant;

use super::count::CountGuard;
use super::enqueue::{PendingResponse, ReceivedRequest, enqueue};
use crate::http::events::EventStream;
use crate::http::response::HttpResponse;
use crate::limits::admission::Permits;
use crate::routing::route::Route;
use crate::shared::Shared;

/// Creates the response for the events of `request`. `started`: when the request arrived.
pub(super) fn respond(
    shared: &Arc<Shared>,
    mut route: Arc<Route>,
    headers: HeaderMap,
    mut request: ReceivedRequest,
    permits: Permits,
    mut events: EventStream,
    started: Instant,
) -> HttpResponse {
    let id = request.id;
    let guard = CountGuard::new(route.clone());
    events.meter = route.measure_stream(started);
    let (shared, resender) = (shared.clone(), shared.clone());
    // The stream may move to the successor of its revision. The head of the response has already been sent by then, so
    // the request still counts for its first revision.
    let events = events.on_return(move |returned| {
        request.migrate(&resender.router, &mut route, &headers, returned)?;
        let response = route
            .is_sse_worker()
            .then(|| enqueue(&resender.router, &mut route, &headers, &request));
        match response.transpose()? {
            Some(PendingResponse::Events(events)) => Ok(events),
            _ => Err(ErrorCode::Draining),
        }
    });
    let events = events.on_end(move |end| {
        // The closure owns the permits, so the request counts as in flight until its stream ends
        // or is dropped.
        drop(permits);
        // How long a stream lasts depends on the request, so only the time to the first event is measured.
        let latency = end.first_event.saturating_duration_since(started);
        guard.route.record_result(end.code, latency);
        if end.code.is_ok() {
            guard.route.metrics.observe_latency(latency);
        } else {
            shared.failure_log.write(id, &guard.route, end.code);
        }
        // MOSEC counts streams by the status in the head of the response, which is always 200.
        guard.count(ErrorCode::Ok.http_status(), end.status);
        // MOSEC's metric includes the whole stream.
        shared.metrics.observe_duration(started.elapsed());
    });
    events.into_response()
}
