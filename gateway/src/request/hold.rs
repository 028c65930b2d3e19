//! Lets a request wait until its pipeline has started. Requests to a pipeline without `idle_timeout` never get here.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::Request as HttpRequest;
use hyper::body::{Body as _, Incoming};
use hyper::header::CONTENT_ENCODING;
use mosec_types::spec::DEFAULT_MAX_START_WAIT;
use mosec_types::topology::Activity;
use mosec_types::{ErrorCode, RequestId};
use tokio::time::{Instant, sleep_until};

use super::count::CountGuard;
use super::early_head;
use super::receive::{max_compressed_bytes, read_early};
use crate::access_log;
use crate::http::errors::{ErrorFormat, RequestError};
use crate::http::request_body::{ReadBody, discard_request};
use crate::http::response::HttpResponse;
use crate::limits::admission::Reservation;
use crate::limits::body_memory::MemoryPermit;
use crate::on_demand::gate::{Gate, OpenRequest};
use crate::routing::route::Route;
use crate::shared::Shared;

/// Waits until the pipeline is active, and adds an [`OpenRequest`] to the extensions. Returns the route, which may be that of
/// a newer revision, and the time of the wait if there was one.
///
/// # Errors
///
/// Returns the response if the request cannot wait any longer.
pub(super) async fn until_active(
    shared: &Shared,
    route: Arc<Route>,
    id: RequestId,
    client: IpAddr,
    http: &mut HttpRequest<Incoming>,
) -> Result<(Arc<Route>, Option<Duration>), HttpResponse> {
    let Some(gate) = shared.router.gates.get(&route.pipeline.name) else {
        return Ok((route, None));
    };
    if let Some(open) = gate.pass_if(|activity| activity.is_active()) {
        http.extensions_mut().insert(Arc::new(open));
        return Ok((route, None));
    }
    let mut guard = CountGuard::new(route.clone());
    match hold(shared, &gate, &route, client, http).await {
        Ok((route, waited)) => {
            guard.disarm();
            Ok((route, Some(waited)))
        }
        Err(error) => {
            discard_request(http).await;
            route.metrics.count_rejection(error.code);
            guard.record_error(shared, id, error.code);
            let response =
                error.into_response(ErrorFormat::of(&route, http.headers()), &route, &shared.config);
            guard.count(response.status().as_u16(), response.status().as_u16());
            Err(response)
        }
    }
}

async fn hold(
    shared: &Shared,
    gate: &Arc<Gate>,
    route: &Route,
    client: IpAddr,
    http: &mut HttpRequest<Incoming>,
) -> Result<(Arc<Route>, Duration), RequestError> {
    if http.extensions().get::<Reservation>().is_none() {
        http.extensions_mut()
            .insert(shared.admission.reserve().ok_or(ErrorCode::Draining)?);
    }
    let (bytes, mut memory) = (
        read_body(shared, route, client, http).await?,
        MemoryPermit::default(),
    );
    shared.held_memory.grow(&mut memory, bytes).await?;
    let began = Instant::now();
    // A compressed body does not show whether it asks for a stream.
    let body = http
        .extensions()
        .get()
        .filter(|_| !http.headers().contains_key(CONTENT_ENCODING));
    early_head::set_waiting(http.extensions(), body.map(|ReadBody(body)| body));
    let open = wait(shared, gate, route).await;
    early_head::set_waiting(http.extensions(), None);
    let waited = began.elapsed();
    access_log::record(|line| line.start = Some(began..began + waited));
    http.extensions_mut().insert(Arc::new(open?));
    gate.waits.observe(waited.as_secs_f64());
    Ok((
        shared
            .router
            .select_successor(route, http.method(), http.headers())?,
        waited,
    ))
}

/// Reads the body, because Hyper notices a disconnect only after that. Returns the bytes that it keeps in memory.
async fn read_body(
    shared: &Shared,
    route: &Route,
    client: IpAddr,
    http: &mut HttpRequest<Incoming>,
) -> Result<usize, ErrorCode> {
    if let Some(ReadBody(body)) = http.extensions().get() {
        return Ok(body.len());
    }
    let limit = route.pipeline.max_request_bytes;
    // An engine accepts bodies of any size, so these stay with the client.
    if route.is_engine && http.body().size_hint().exact().is_none_or(|bytes| bytes > limit) {
        return Ok(0);
    }
    let mut limit = usize::try_from(limit).unwrap_or(usize::MAX);
    if shared.compressor.is_some() && http.headers().contains_key(CONTENT_ENCODING) {
        limit = max_compressed_bytes(limit);
    }
    let body = read_early(shared, client, http, limit).await?;
    http.extensions_mut().insert(ReadBody(body.clone()));
    Ok(body.len())
}

async fn wait(shared: &Shared, gate: &Arc<Gate>, route: &Route) -> Result<OpenRequest, RequestError> {
    let pipeline = &route.pipeline;
    let limit = pipeline.max_start_wait.unwrap_or(DEFAULT_MAX_START_WAIT);
    let deadline = Instant::now() + limit;
    let mut ticket = gate
        .hold(pipeline.capacity, deadline, route.timeout)
        .ok_or(ErrorCode::QueueFull)?;
    let unavailable = |problem: &str| {
        RequestError::with_text(
            ErrorCode::NoReplica,
            format!("pipeline {} {problem}", pipeline.name),
        )
    };
    tokio::select! {
        // A start that has ended counts more than a limit that has expired meanwhile.
        biased;
        open = &mut ticket.started => open.map_err(|_| unavailable("failed to start: `mosectl status` shows the reason")),
        () = sleep_until(deadline) => Err(unavailable(&format!("has not started within {limit:?} (`max_start_wait`)"))),
        () = shared.router.gates.leader_lost() => {
            // Without a leader, a start or stop never ends, but its replicas run.
            let open = gate.pass_if(Activity::has_replicas);
            open.ok_or_else(|| unavailable("is stopped, and cannot start while the control plane is unavailable"))
        }
    }
}
