//! Hot path. Handles the frames of one connection to a node, until it fails or is no longer needed.

use std::sync::Arc;
use std::time::Duration;

use mosec_link::LinkError;
use mosec_link::frame::{Frame, FrameError};
use mosec_link::transport::{CloseCode, Connection, FrameReceiver, TunnelListener};
use mosec_types::NodeId;
use mosec_types::topology::MAX_PAUSE;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Link;
use super::check_timer::CheckTimer;
use super::silence::{LinkSilence, SILENCE_LIMIT};
use crate::large::{REQUEST_TUNNEL, RESULT_TUNNEL};
use crate::outage::Linked;
use crate::policy::targets::TargetId;
use crate::registry::Registry;
use crate::target::Target;

/// A link that is no longer needed closes at the latest after the maximum duration of a request plus this time.
const CLOSE_MARGIN: Duration = Duration::from_secs(5);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Time for which an outdated link still gets batches, so that its successor can connect.
const HANDOVER_TIME: Duration = Duration::from_millis(500);

/// Requests to end a link.
#[derive(Clone)]
pub(super) struct Stop {
    /// The node has restarted or moved. The link ends immediately.
    pub(super) now: CancellationToken,
    /// The node gets no new batches. The link ends when its batches are finished. Also cancelled with `now`.
    pub(super) idle: CancellationToken,
}

/// How a link ended.
pub(super) struct LinkEnd {
    pub(super) error: LinkError,
    /// Whether the node had announced that it stops.
    pub(super) has_drained: bool,
}

/// Uses a connection until it ends.
pub(super) async fn run(connection: Connection, registry: &Registry, node: &NodeId, stop: &Stop) -> LinkEnd {
    // Each connection is a target of its own, so that credits of an old one never count for a new one.
    let id = TargetId::new();
    let metrics = &registry.metrics().links;
    let link = Arc::new(Link::new(
        node.clone(),
        connection.sender,
        metrics.cancelled_batches.clone(),
    ));
    metrics.opened(node, &link);
    let mut has_drained = false;
    let error = tokio::select! {
        error = receive(&link, connection.receiver, &connection.outdated, registry, id, &mut has_drained) => error,
        () = accept_tunnels(&link, connection.tunnels, registry) => LinkError::Closed,
        () = link.sender.peer_exited(SILENCE_LIMIT) => LinkError::Silent(SILENCE_LIMIT),
        () = stop.now.cancelled() => LinkError::Closed,
        () = wait_until_idle(stop, registry, id, &link) => LinkError::Closed,
    };
    registry.remove_target(id);
    link.close(match error {
        LinkError::Silent(_) => CloseCode::Silent,
        LinkError::Protocol(_) => CloseCode::Protocol,
        _ => CloseCode::Closed,
    });
    LinkEnd { error, has_drained }
}

/// Passes tunnels to their requests. Never returns.
async fn accept_tunnels(link: &Arc<Link>, tunnels: TunnelListener, registry: &Registry) {
    loop {
        let tunnel = tunnels.accept().await;
        if tunnel.item & (REQUEST_TUNNEL | RESULT_TUNNEL) == 0 {
            link.on_tunnel(tunnel);
        } else {
            // The task needs no owner, because it ends with its stream.
            tokio::spawn(link.clone().transfer(tunnel, registry.spool_dir.clone()));
        }
    }
}

/// Handles the frames of a node until the link fails.
async fn receive(
    link: &Arc<Link>,
    mut frames: FrameReceiver,
    outdated: &CancellationToken,
    registry: &Registry,
    id: TargetId,
    has_drained: &mut bool,
) -> LinkError {
    let target: Arc<dyn Target> = link.clone();
    registry.add_link(id, target.clone());
    let mut timer = CheckTimer::new();
    let mut silence = LinkSilence::new(link.sender.check_delivery());
    let mut outdated_since = None;
    // The windows of the node while it is silent.
    let mut suspended = None;
    let mut linked = None;
    loop {
        let frame = tokio::select! {
            frame = frames.next() => Some(frame),
            () = timer.due() => None,
            () = link.resumed.notified(), if timer.is_idle() => None,
        };
        if timer.is_idle() || matches!(frame, None | Some(Ok(Some(Frame::Heartbeat)))) {
            let now = Instant::now();
            let elapsed = timer.begin_check(now);
            link.cancel_expired(now);
            if outdated.is_cancelled() && now >= *outdated_since.get_or_insert(now) + HANDOVER_TIME {
                if !std::mem::replace(has_drained, true) {
                    registry.close_windows(id);
                } else if link.in_flight() == 0 {
                    return LinkError::Closed;
                }
            }
            silence.advance(elapsed, frames.progress());
            if frame.is_some() {
                silence.on_frame();
            }
            if silence.ends_link() {
                return LinkError::Silent(MAX_PAUSE);
            }
            let is_silent = silence.exceeds_limit();
            link.sender.set_silent(is_silent);
            if is_silent {
                if suspended.is_none() {
                    tracing::warn!(node = %link.node, "node is silent, and gets no new requests");
                    suspended = Some(registry.suspend(id, &target));
                }
                // Each check repeats this, because another node may have become ready.
                link.recall_requests();
                linked = None;
            } else {
                linked.get_or_insert_with(|| {
                    let outages = &registry.metrics().outages;
                    let is_tcp_only = link.sender.is_tcp_only();
                    Linked::begin(outages, &link.node, is_tcp_only, outdated.is_cancelled())
                });
            }
            let is_healthy = silence.is_zero() && !outdated.is_cancelled();
            timer.end_check(is_healthy && link.try_rest());
        }
        let Some(frame) = frame else {
            continue;
        };
        silence.on_frame();
        let responds = |_: &mut _| matches!(frame, Ok(Some(_))) && !silence.exceeds_limit() && !*has_drained;
        if let Some(windows) = suspended.take_if(responds) {
            tracing::info!(node = %link.node, "node responds again");
            for (stage, window) in windows {
                registry.set_window(stage, id, &target, window);
            }
        }
        match frame {
            Ok(Some(Frame::Responses { batch, responses })) => link.on_responses(batch, responses),
            Ok(Some(Frame::Credit { batch })) => link.on_credit(batch),
            Ok(Some(Frame::Idle { stage })) => registry.report_idle(stage, id),
            Ok(Some(Frame::Room { stage, room })) => registry.set_room(stage, id, room),
            // Frames without a body are never too large.
            Ok(Some(Frame::Ping)) => _ = link.sender.send(Frame::Ping),
            Ok(Some(Frame::Heartbeat)) => {}
            // A draining node gets no further batches, so its windows no longer apply.
            Ok(Some(Frame::Window { .. })) if *has_drained => {}
            Ok(Some(Frame::Window { stage, window })) => match &mut suspended {
                Some(windows) => {
                    windows.retain(|(other, _)| *other != stage);
                    windows.push((stage, window));
                }
                None => registry.set_window(stage, id, &target, window),
            },
            Ok(Some(Frame::Drain)) => {
                tracing::info!(node = %link.node, "node is draining");
                *has_drained = true;
                registry.close_windows(id);
            }
            Ok(Some(other)) => return FrameError::Unexpected(other.kind()).into(),
            Ok(None) => return LinkError::Lost("closed by the peer".into()),
            Err(error) => return error,
        }
    }
}

/// Completes when a link that is no longer needed has no batches, or after the longest time that they may take.
async fn wait_until_idle(stop: &Stop, registry: &Registry, id: TargetId, link: &Link) {
    stop.idle.cancelled().await;
    // Dispatchers may be removed while the link waits.
    let longest = registry.longest_request();
    let finished = async {
        while registry.is_busy(id) || link.in_flight() > 0 {
            tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
        }
    };
    let _ = tokio::time::timeout(longest + CLOSE_MARGIN, finished).await;
}
