//! Lets a request wait until a pipeline with `idle_timeout` has started.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::CONTENT_ENCODING;
use mosec_types::topology::Activity;
use mosec_types::{ErrorCode, RequestId};
use tokio::time::{Instant, sleep_until};

use super::count::CountGuard;
use super::early_head::WaitState;
use super::inbound::Inbound;
use super::large;
use super::receive::{max_bytes, store_early};
use crate::access_log;
use crate::http::errors::RequestError;
use crate::http::reply::Reply;
use crate::limits::body_memory::MemoryPermit;
use crate::on_demand::gate::{Gate, OpenRequest};
use crate::routing::route::Route;
use crate::shared::Shared;

/// Waits until the pipeline is active, and adds an [`OpenRequest`] to the permits. Returns the route, which may be that of
/// a newer revision, and the time of the wait if there was one.
///
/// # Errors
///
/// Returns the reply if the request cannot wait any longer.
#[expect(clippy::result_large_err, reason = "the caller returns the reply as it is")]
pub(super) async fn until_active(
    shared: &Shared,
    route: Arc<Route>,
    id: RequestId,
    request: &mut Inbound,
    waiting: &WaitState,
) -> Result<(Arc<Route>, Option<Duration>), Reply> {
    let find_gate = |_| shared.router.gates.get(&route.pipeline.name);
    let Some(gate) = route.pipeline.idle_timeout.and_then(find_gate) else {
        return Ok((route, None));
    };
    if let Some(open) = gate.pass_if(|activity| activity.is_active()) {
        request.permits.pipeline = Some(open);
        return Ok((route, None));
    }
    let mut guard = CountGuard::new(route.clone());
    guard.is_held = true;
    match hold(shared, &gate, &route, request, waiting).await {
        Ok((route, waited)) => {
            guard.disarm();
            request.sender.was_held = true;
            Ok((route, Some(waited)))
        }
        Err(error) => {
            request.discard_body().await;
            route.metrics.count_rejection(error.code);
            Err(guard.fail(shared, id, &request.head.headers, error))
        }
    }
}

async fn hold(
    shared: &Shared,
    gate: &Arc<Gate>,
    route: &Route,
    request: &mut Inbound,
    waiting: &WaitState,
) -> Result<(Arc<Route>, Duration), RequestError> {
    shared.admission.reserve(&mut request.permits)?;
    let has_coding = request.head.headers.contains_key(CONTENT_ENCODING);
    let limit = route.pipeline.max_request_bytes;
    // Hyper notices a disconnect only after the body. An engine accepts bodies of any size, so large ones stay with the client.
    if !route.is_engine() || request.body.length().is_some_and(|bytes| bytes <= limit) {
        let limit = max_bytes(route, has_coding && shared.compressor.is_some());
        let dir = large::spool_dir(shared, route, request);
        store_early(shared, request, limit, dir).await?;
    }
    let body = request.body.bytes();
    let mut memory = MemoryPermit::default();
    shared
        .held_memory
        .grow(&mut memory, body.map_or(0, Bytes::len))
        .await?;
    let began = Instant::now();
    // A compressed body does not show whether it asks for a stream.
    waiting.set(body.filter(|_| !has_coding));
    let open = wait(shared, gate, route).await;
    waiting.set(None);
    let waited = began.elapsed();
    access_log::record(|line| line.start = Some(began..began + waited));
    request.permits.pipeline = Some(open?);
    gate.waits.observe(waited.as_secs_f64());
    Ok((
        shared
            .router
            .select_successor(route, &request.head.method, &request.head.headers)?
            .with_deadline(route.client_deadline),
        waited,
    ))
}

async fn wait(shared: &Shared, gate: &Arc<Gate>, route: &Route) -> Result<OpenRequest, RequestError> {
    let pipeline = &route.pipeline;
    let limit = pipeline.start_wait_limit();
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
