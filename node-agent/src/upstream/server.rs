//! Hot path. Receives batches from upstreams.

use std::sync::Arc;
use std::time::Duration;

use mosec_dispatch::retry::FailureCause;
use mosec_dispatch::{
    DispatchedBatch, Payload, QueueClass, Request, Responder, StreamState, Target, large, pin,
};
use mosec_link::frame::{Frame, FrameError};
use mosec_link::transport::{CloseCode, Connection, FrameSender};
use mosec_link::{Batch, Item, LinkError};
use mosec_types::{ErrorCode, RouteIndex};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::batches::{IncomingBatches, RemoteOwner};
use super::responder::LinkResponder;
use super::round_trip::RoundTrip;
use super::transfers;
use crate::agent::Agent;
use crate::pool::Pool;
use crate::pool::credit_windows::Upstream;
use crate::pool::queue::PoolTarget;
use crate::pool::rooms::Rooms;

/// Explains why [`may_send`] rejects a batch.
const SENDER_RULE: &str =
    "gateways may send only to the first stage of a route, and agents only to later ones";

/// Interval of the checks whether a batch still arrives while the link drains.
const ARRIVAL_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum time between the last frame of the agent and the end of the link, which the upstream closes.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Time for which a link of a replaced certificate authority may still send batches.
const REPLACEMENT_TIME: Duration = Duration::from_secs(2);

/// Serves one upstream until its link ends, or until `stop`.
///
/// After `stop`, the agent asks the upstream to send no further batches, and finishes those that it has received.
pub async fn serve_link(
    agent: Agent,
    connection: Connection,
    upstream: Upstream,
    stop: CancellationToken,
) -> LinkError {
    let Connection {
        peer,
        sender,
        mut receiver,
        outdated,
        ..
    } = connection;
    let stop = stop.child_token();
    let _end_timer = stop.clone().drop_guard();
    mosec_tasks::spawn(drain_when_outdated(outdated.clone(), stop.clone()));
    receiver.use_arena(agent.arenas());
    let batches = Arc::<IncomingBatches>::default();
    let link = batches.link();
    let rooms = Arc::<Rooms>::default();
    let supports_places = sender.supports_places();
    let mut windows = agent
        .windows
        .subscribe(upstream, Some(link), supports_places.then(|| rooms.clone()));
    if !sender.supports_parts() {
        windows.hide_offers();
    }
    let mut round_trip = RoundTrip::default();
    let mut has_warned = false;
    let mut is_draining = false;
    // Until this time, batches may arrive that the upstream sent before it received the `Drain` frame.
    let mut quiet_until = Instant::now();
    let error = loop {
        let frame = tokio::select! {
            frame = receiver.next() => frame,
            changes = windows.next(), if !is_draining => {
                for (stage, window) in changes {
                    let window = window.unwrap_or_default();
                    // `Window` frames are never too large.
                    let _ = sender.send(Frame::Window { stage, window });
                }
                continue;
            }
            reports = rooms.next() => {
                for (stage, room) in reports {
                    // `Room` frames are never too large.
                    let _ = sender.send(Frame::Room { stage, room });
                }
                continue;
            }
            credits = batches.released_credits() => {
                for batch in credits {
                    let _ = sender.send(Frame::Credit { batch });
                }
                continue;
            }
            () = stop.cancelled(), if !is_draining => {
                is_draining = true;
                // Frames without a body are never too large.
                let _ = sender.send(Frame::Drain);
                quiet_until = Instant::now() + agent.config.quiet_period;
                continue;
            }
            () = async {
                tokio::time::sleep_until(quiet_until).await;
                batches.wait_until_finished().await;
            }, if is_draining => {
                if !receiver.is_receiving() {
                    break LinkError::Closed;
                }
                // A large batch may take longer than the quiet period to arrive.
                quiet_until = Instant::now() + ARRIVAL_CHECK_INTERVAL;
                continue;
            }
        };
        match frame {
            Ok(Some(Frame::Batch(mut batch))) => {
                let items = (0..).zip(&mut batch.items);
                let missing = items
                    .filter_map(|(at, item)| Some((at, large::from_placeholder(item)?)))
                    .collect();
                let is_allowed = may_send(&agent, &batch, upstream);
                if !is_allowed {
                    agent.metrics.rejected_batches.inc();
                    if !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(
                            peer = %peer.name, stage = %batch.stage,
                            "rejecting batches: {SENDER_RULE}"
                        );
                    }
                }
                let pool = if is_draining && outdated.is_cancelled() {
                    Err(ErrorCode::UnknownStage)
                } else {
                    find_pool(&agent, &mut batch)
                };
                let link_time = round_trip.time() + receiver.transfer_time();
                handle_batch(pool, batch, missing, is_allowed, link_time, &batches, &sender);
                if supports_places && round_trip.begin_ping(Instant::now()) {
                    // Frames without a body are never too large.
                    let _ = sender.send(Frame::Ping);
                }
            }
            Ok(Some(Frame::Ping)) => round_trip.end_ping(Instant::now()),
            Ok(Some(Frame::Demand { stage, demand })) => {
                let is_for_upstream = |pool: &Arc<Pool>| upstream.sends_to(&pool.spec, stage.stage);
                if let Some(pool) = agent.pool(stage).filter(is_for_upstream) {
                    pool.record_demand(Some(link), demand);
                }
            }
            Ok(Some(Frame::Cancel { batch, items })) => batches.cancel(batch, &items),
            Ok(Some(other)) => {
                sender.abort(CloseCode::Protocol);
                break FrameError::Unexpected(other.kind()).into();
            }
            Ok(None) => break LinkError::Lost("closed by the peer".into()),
            Err(error) => {
                if let LinkError::Protocol(_) = error {
                    sender.abort(CloseCode::Protocol);
                }
                break error;
            }
        }
    };
    // Responses to requests that are still running can no longer be sent.
    batches.cancel_all();
    drop(windows);
    agent.pools().iter().for_each(|pool| pool.forget_upstream(link));
    sender.close();
    // The upstream ends the link when it has read everything. Until then, its frames are read, because unread ones would
    // end the connection early.
    let rest = async { while let Ok(Some(_)) = receiver.next().await {} };
    let time_limit = async {
        // Large responses may take long.
        sender.finished().await;
        tokio::time::sleep(CLOSE_TIMEOUT).await;
    };
    tokio::select! {
        () = rest => {}
        () = time_limit => {}
    }
    error
}

/// Cancels `stop` when the upstream has had time to replace an outdated link.
async fn drain_when_outdated(outdated: CancellationToken, stop: CancellationToken) {
    let replaced = async {
        outdated.cancelled().await;
        tokio::time::sleep(REPLACEMENT_TIME).await;
    };
    stop.run_until_cancelled(replaced).await;
    stop.cancel();
}

/// Returns whether this upstream may send this batch. Workers unpickle the payloads of later stages, and unpickling can
/// run any code. These payloads are therefore accepted only from agents, whose workers have created them.
fn may_send(agent: &Agent, batch: &Batch, upstream: Upstream) -> bool {
    // Without a pool, the batch reaches no worker.
    let Some(pool) = agent.pool(batch.stage) else {
        return true;
    };
    let expected = |item: &Item| Upstream::of(&pool.spec, item.route, batch.stage.stage);
    batch.items.iter().all(|item| expected(item) == Some(upstream))
}

/// Returns the pool for a batch. That of a session may belong to a revision that the gateway no longer knows.
fn find_pool(agent: &Agent, batch: &mut Batch) -> Result<Arc<Pool>, ErrorCode> {
    if let [item] = &mut batch.items[..]
        && item.affinity.is_some()
        && let Some((owner, scope)) = pin::find_session(&item.headers)
    {
        // The owner comes from the client, and the scope from the route that has admitted the request.
        let stage = owner.stage.stage;
        let pool = agent
            .pool(owner.stage)
            .filter(|pool| pin::scope(&pool.spec, stage) == scope);
        let pool = pool.ok_or(ErrorCode::SessionLost)?;
        if owner.stage != batch.stage {
            let route = (0..)
                .zip(&pool.spec.routes)
                .find(|(_, route)| route.first() == Some(stage));
            item.route = RouteIndex(route.ok_or(ErrorCode::SessionLost)?.0);
        }
        return Ok(pool);
    }
    agent.pool(batch.stage).ok_or(ErrorCode::UnknownStage)
}

/// Passes a batch to the workers of its stage, or rejects it. `missing`: the position and size of each large payload.
fn handle_batch(
    pool: Result<Arc<Pool>, ErrorCode>,
    batch: Batch,
    missing: Vec<(u32, usize)>,
    is_allowed: bool,
    link_time: Duration,
    batches: &Arc<IncomingBatches>,
    sender: &FrameSender,
) {
    let Batch {
        number,
        stage,
        items,
        part,
        is_movable,
    } = batch;
    let now = Instant::now();
    let incoming = batches.add(number, stage, items.len(), sender.clone());
    let event_timeout = |route| {
        pool.as_ref()
            .map_or(Duration::ZERO, |pool| pool.spec.declared_timeout(route))
    };
    let has_tunnels = !missing.is_empty() || pool.as_ref().is_ok_and(|pool| pool.spec.has_large_payloads());
    let requests = (0..).zip(items).map(|(position, item)| Request {
        id: item.id,
        route: item.route,
        class: QueueClass::from_headers(&item.headers, now),
        deadline: now + item.remaining,
        arrived: now,
        headers: item.headers,
        payload: item.payload,
        losses: item.losses,
        traced: item.traced,
        affinity: item.affinity,
        spans: Vec::new(),
        stream: StreamState::new(event_timeout(item.route)),
        responder: Responder::new(
            LinkResponder::new(incoming.clone(), position, item.traced).with_tunnels(has_tunnels),
        ),
    });
    let requests: Vec<_> = requests.collect();
    match pool {
        _ if !is_allowed => {
            let text = Payload::Bytes(format!("batch rejected: {SENDER_RULE}").into());
            for request in requests {
                request.respond(ErrorCode::Internal, text.clone());
            }
        }
        Ok(pool) => {
            let to_complete = (!missing.is_empty()).then(|| incoming.clone());
            let batch = DispatchedBatch {
                stage,
                number,
                requests,
                owner: Arc::new(RemoteOwner {
                    batch: incoming,
                    is_movable,
                    link_time,
                }),
                // Upstreams do not report how long they have waited for further requests.
                collected: None,
                part,
            };
            match to_complete {
                None => PoolTarget(pool).send(batch),
                // The task needs no owner, because it ends with the link.
                Some(incoming) => drop(mosec_tasks::spawn(transfers::complete(
                    pool, batch, incoming, missing,
                ))),
            }
        }
        Err(code @ ErrorCode::SessionLost) => requests.into_iter().for_each(|request| request.fail(code)),
        // The upstream has an older or newer topology than this agent, or the link is outdated.
        Err(code) => requests
            .into_iter()
            .for_each(|request| request.return_to_sender(FailureCause::Rejected, code)),
    }
}
