//! Keeps a link to each node that may receive batches.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mosec_link::LinkError;
use mosec_link::transport::{Connection, FrameSender, QuicConnector};
use mosec_types::topology::{Node, NodeHealth};
use mosec_types::{NodeId, Topology};
use rand::RngExt as _;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::connection::{LinkEnd, Stop, run};
use crate::outage::{Outage, Outages};
use crate::registry::Registry;

/// First pause between attempts to connect. An agent restarts in much less than a second.
const FIRST_RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Longest pause between attempts. A node is used again at most this long after it has returned.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Connects to nodes.
pub trait Connect: Send + Sync + 'static {
    fn connect(&self, node: Node) -> BoxFuture<'_, Result<Connection, LinkError>>;

    /// Waits for a link with a better transport than that of `link`. `switches`: the number of earlier successors.
    fn successor(&self, _node: Node, _link: FrameSender, _switches: u32) -> BoxFuture<'_, Connection> {
        Box::pin(std::future::pending())
    }

    /// Returns the size of the receive buffer that all links share, if there is one.
    fn receive_buffer_bytes(&self) -> Option<usize> {
        None
    }
}

impl Connect for QuicConnector {
    fn connect(&self, node: Node) -> BoxFuture<'_, Result<Connection, LinkError>> {
        Box::pin(async move { QuicConnector::connect(self, &node.address, Some(&node.id)).await })
    }

    fn successor(&self, node: Node, link: FrameSender, switches: u32) -> BoxFuture<'_, Connection> {
        Box::pin(
            async move { QuicConnector::successor(self, &node.address, &node.id, &link, switches).await },
        )
    }

    fn receive_buffer_bytes(&self) -> Option<usize> {
        Some(QuicConnector::receive_buffer_bytes(self))
    }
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

    /// Connects to the `needed` nodes, and keeps trying unreachable ones that could get replicas.
    ///
    /// The leader moves replicas away from these, and must learn when it can use them again (ADR 79).
    pub fn follow(&mut self, topology: &Topology, mut needed: Vec<Node>) {
        for found in self.outages().list(usize::MAX) {
            if let Some(node) = topology.node(&found.node)
                && node.health == NodeHealth::Up
                && !node.draining
                && self
                    .nodes
                    .get(&node.id)
                    .is_some_and(|(tried, _)| is_same_process(tried, node))
            {
                needed.push(node.clone());
            }
        }
        self.set_nodes(needed);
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

/// Uses a link and its successors until one ends. Returns `None` if its certificates are outdated. A link that is replaced
/// finishes its requests beside the next one.
async fn use_link(
    mut connection: Connection,
    connect: &dyn Connect,
    registry: &Registry,
    node: &Node,
    stop: &Stop,
) -> Option<LinkEnd> {
    let mut switches = 0;
    let ended = loop {
        let is_tcp_only = connection.sender.is_tcp_only();
        let transport = if is_tcp_only { "tcp" } else { "quic" };
        tracing::info!(node = %node.id, address = node.address, transport, "link is up");
        let outdated = connection.outdated.clone();
        let successor = connect.successor(node.clone(), connection.sender.clone(), switches);
        // A link that is no longer needed stays on TCP. But if its UDP stops, its last streams still need the TCP fallback.
        let unneeded = if is_tcp_only { &stop.idle } else { &stop.now };
        let successor = unneeded.run_until_cancelled(successor);
        let registry = registry.clone();
        let node = node.id.clone();
        let stop = stop.clone();
        let running = tokio::spawn(async move { run(connection, &registry, &node, &stop).await });
        connection = tokio::select! {
            ended = outdated.run_until_cancelled(running) => break ended?,
            Some(successor) = successor => successor,
        };
        outdated.cancel();
        switches += 1;
    };
    Some(ended.unwrap_or_else(|error| LinkEnd {
        error: LinkError::Lost(error.to_string()),
        has_drained: false,
    }))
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
                let Some(LinkEnd { error, has_drained }) =
                    use_link(connection, &*connect, &registry, &node, &stop).await
                else {
                    tracing::info!(node = %node.id, "replacing a link from before the new certificate authority");
                    outage = Outage::begin(outages, &node, Instant::now());
                    continue;
                };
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
