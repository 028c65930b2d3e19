//! Hot path. Keeps a link to each node that may receive batches, and handles the frames that these nodes send.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use mosec_types::NodeId;
use mosec_types::topology::Node;
use mosec_wire::LinkError;
use mosec_wire::link::BoxFuture;
use mosec_wire::link::frame::{Frame, FrameError};
use mosec_wire::link::transport::{CloseCode, Connection, FrameReceiver, QuicConnector, TunnelListener};
use rand::Rng as _;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use crate::link::Link;
use crate::outage::{Outage, Outages};
use crate::{Registry, Target, TargetId};

/// First pause between attempts to connect. An agent restarts in much less than a second.
const FIRST_RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Longest pause between attempts. A node is used again at most this long after it has returned.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Time without any data after which a link has failed. Agents send four heartbeats in this time.
const SILENCE_LIMIT: Duration = Duration::from_secs(1);
/// Interval of the checks for expired requests and for silence.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A link that is no longer needed closes at the latest after the maximum duration of a request plus this time.
const CLOSE_MARGIN: Duration = Duration::from_secs(5);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Connects to nodes.
pub trait Connect: Send + Sync + 'static {
    fn connect(&self, node: Node) -> BoxFuture<'_, Result<Connection, LinkError>>;

    /// Returns the size of the receive buffer that all links share, if there is one.
    fn receive_buffer_bytes(&self) -> Option<usize> {
        None
    }
}

impl Connect for QuicConnector {
    fn connect(&self, node: Node) -> BoxFuture<'_, Result<Connection, LinkError>> {
        Box::pin(async move { QuicConnector::connect(self, &node.address, Some(&node.id)).await })
    }

    fn receive_buffer_bytes(&self) -> Option<usize> {
        Some(QuicConnector::receive_buffer_bytes(self))
    }
}

/// Requests to end a link.
#[derive(Clone)]
struct Stop {
    /// The node has restarted or moved. The link ends immediately.
    now: CancellationToken,
    /// The node gets no new batches. The link ends when its batches are finished. Also cancelled with `now`.
    idle: CancellationToken,
}

/// The links of a process. After this is dropped, each link ends when its batches are finished.
pub struct Links {
    connect: Arc<dyn Connect>,
    registry: Registry,
    nodes: HashMap<NodeId, (Node, Stop)>,
    tasks: JoinSet<()>,
}

impl Links {
    pub fn new(connect: Arc<dyn Connect>, registry: Registry) -> Self {
        if let Some(bytes) = connect.receive_buffer_bytes() {
            registry.metrics().links.set_receive_buffer_bytes(bytes);
        }
        Self {
            connect,
            registry,
            nodes: HashMap::new(),
            tasks: JoinSet::new(),
        }
    }

    /// Returns the list of nodes to which this process cannot connect.
    pub fn outages(&self) -> Outages {
        self.registry.metrics().outages.clone()
    }

    /// Connects to these nodes, and closes the links to all others.
    ///
    /// The health of nodes in the topology is ignored, because their links show it earlier.
    pub fn set_nodes(&mut self, nodes: impl IntoIterator<Item = Node>) {
        let mut wanted: HashMap<NodeId, Node> =
            nodes.into_iter().map(|node| (node.id.clone(), node)).collect();
        self.nodes.retain(|id, (node, stop)| {
            match wanted.get(id) {
                Some(new) if is_same_process(new, node) => return wanted.remove(id).is_some(),
                Some(_) => stop.now.cancel(),
                None => stop.idle.cancel(),
            }
            false
        });
        for (id, node) in wanted {
            let now = CancellationToken::new();
            let stop = Stop {
                idle: now.child_token(),
                now,
            };
            let link = keep_link(
                self.connect.clone(),
                self.registry.clone(),
                node.clone(),
                stop.clone(),
            );
            self.tasks.spawn(link);
            self.nodes.insert(id, (node, stop));
        }
        while let Some(ended) = self.tasks.try_join_next() {
            if let Err(error) = ended {
                tracing::error!(%error, "link task failed");
            }
        }
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        for (_, stop) in self.nodes.values() {
            stop.idle.cancel();
        }
        // The tasks end by themselves. Aborting them would lose the responses to the batches that the nodes still have.
        self.tasks.detach_all();
    }
}

fn is_same_process(a: &Node, b: &Node) -> bool {
    a.address == b.address && a.incarnation == b.incarnation
}

/// Connects to a node, and reconnects after each failure, until `stop`.
async fn keep_link(connect: Arc<dyn Connect>, registry: Registry, node: Node, stop: Stop) {
    let outages = &registry.metrics().outages;
    let mut pause = FIRST_RETRY_PAUSE;
    let mut outage = Outage::begin(outages, &node, Instant::now());
    while !stop.idle.is_cancelled() {
        let connected = tokio::select! {
            connected = connect.connect(node.clone()) => connected,
            () = stop.idle.cancelled() => return,
        };
        match connected {
            Ok(connection) => {
                outage.end(Instant::now());
                tracing::info!(node = %node.id, address = node.address, "link is up");
                let LinkEnd { error, has_drained } = run(connection, &registry, &node.id, &stop).await;
                if stop.idle.is_cancelled() {
                    return;
                }
                if has_drained {
                    tracing::info!(node = %node.id, "link closed: the node has drained");
                } else {
                    tracing::warn!(node = %node.id, %error, "link lost");
                    registry.metrics().links.lost(&error);
                }
                pause = FIRST_RETRY_PAUSE;
                outage = Outage::begin(outages, &node, Instant::now());
            }
            Err(error) => outage.record_failure(&error, Instant::now()),
        }
        let jittered = pause.mul_f64(rand::rng().random_range(0.5..1.0));
        tokio::select! {
            () = tokio::time::sleep(jittered) => {}
            () = stop.idle.cancelled() => return,
        }
        pause = (pause * 2).min(MAX_RETRY_PAUSE);
    }
}

/// How a link ended.
struct LinkEnd {
    error: LinkError,
    /// Whether the node had announced that it stops.
    has_drained: bool,
}

/// Uses a connection until it ends.
async fn run(connection: Connection, registry: &Registry, node: &NodeId, stop: &Stop) -> LinkEnd {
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
        error = receive(&link, connection.receiver, registry, node, id, &mut has_drained) => error,
        () = accept_tunnels(&link, connection.tunnels) => LinkError::Closed,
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

/// Passes the tunnels of engines to their requests. Never returns.
async fn accept_tunnels(link: &Link, tunnels: TunnelListener) {
    loop {
        link.on_tunnel(tunnels.accept().await);
    }
}

/// Handles the frames of a node until the link fails.
async fn receive(
    link: &Arc<Link>,
    mut frames: FrameReceiver,
    registry: &Registry,
    node: &NodeId,
    id: TargetId,
    has_drained: &mut bool,
) -> LinkError {
    let target: Arc<dyn Target> = link.clone();
    let mut check = tokio::time::interval(CHECK_INTERVAL);
    // If this process was suspended, the missed checks are skipped. Frames that arrived in the meantime are read before
    // further checks, so that the link does not seem silent.
    check.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut silence = Duration::ZERO;
    let mut progress = 0;
    loop {
        let frame = tokio::select! {
            frame = frames.next() => frame,
            now = check.tick() => {
                link.cancel_expired(now);
                // A large frame may take longer than the limit to arrive.
                let previous = std::mem::replace(&mut progress, frames.progress());
                if progress > previous {
                    silence = Duration::ZERO;
                }
                silence += CHECK_INTERVAL;
                if silence > SILENCE_LIMIT {
                    return LinkError::Silent(SILENCE_LIMIT);
                }
                continue;
            }
        };
        silence = Duration::ZERO;
        match frame {
            Ok(Some(Frame::Responses { batch, responses })) => link.on_responses(batch, responses),
            Ok(Some(Frame::Credit { batch })) => link.on_credit(batch),
            Ok(Some(Frame::Idle { stage })) => registry.report_idle(stage, id),
            Ok(Some(Frame::Heartbeat)) => {}
            // A draining node gets no further batches, so its windows no longer apply.
            Ok(Some(Frame::Window { .. })) if *has_drained => {}
            Ok(Some(Frame::Window { stage, window })) => {
                registry.set_window(stage, id, &target, window);
            }
            Ok(Some(Frame::Drain)) => {
                tracing::info!(%node, "node is draining");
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
