//! Connects clients that request worker logs with the agents that send them. Kept in the leader's memory.
//!
//! A client's call adds a request ([`Relay::add_request`]). Heartbeat responses pass the request to the agents
//! ([`Relay::pending_requests`]), and each agent opens a stream for its response ([`Relay::start_response`]). All
//! streams of a request share one bounded channel to the client. A slow client only delays the agents' streams for its
//! own request. If an agent loses lines in the meantime, it reports their number.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mosec_api::proto;
use mosec_types::NodeId;
use parking_lot::Mutex;
use rand::RngExt as _;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

/// Maximum number of concurrent requests. Each needs a stream from every agent.
pub(crate) const MAX_REQUESTS: usize = 16;
/// Maximum number of buffered chunks per client, about 2 MiB.
const MAX_BUFFERED_PARTS: usize = 16;

/// A part of a node's response.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Part {
    Output(proto::NodeOutput),
    /// The node has sent all existing logs.
    CaughtUp(NodeId),
    /// Logs of the node are missing, for this reason.
    Problem(NodeId, String),
}

/// A client's request for worker logs.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct LogRequest {
    pub(crate) query: proto::LogsQuery,
    /// The requested nodes. If the client requested all nodes, these are the nodes that were registered at
    /// that time.
    pub(crate) nodes: BTreeSet<NodeId>,
    /// Whether the client requested all nodes. If it also follows new logs, nodes that register later are included.
    pub(crate) every_node: bool,
    /// Positions up to which the client has received the logs of each worker.
    pub(crate) seen: Vec<proto::LogsPosition>,
    /// Whether the client has received all existing logs in an earlier stream.
    pub(crate) caught_up: bool,
}

/// The open requests. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Relay(Arc<Shared>);

struct Shared {
    open: Mutex<BTreeMap<u64, OpenLogRequest>>,
    changed: watch::Sender<()>,
}

impl Default for Shared {
    fn default() -> Self {
        Self {
            open: Mutex::default(),
            changed: watch::Sender::new(()),
        }
    }
}

struct OpenLogRequest {
    request: LogRequest,
    parts: mpsc::Sender<Part>,
    /// Cancelled when the request ends. Otherwise, idle responses would not notice the end and would keep the
    /// channel open.
    ended: CancellationToken,
    responding: BTreeSet<NodeId>,
    /// Nodes that have sent all existing logs. If the client has no position for a worker on such a node, the
    /// worker has started since then.
    caught_up: BTreeSet<NodeId>,
    /// Nodes whose response is complete.
    responded: BTreeSet<NodeId>,
}

impl OpenLogRequest {
    fn needs_response_from(&self, node: &NodeId) -> bool {
        let LogRequest {
            query,
            nodes,
            every_node,
            ..
        } = &self.request;
        let is_requested = nodes.contains(node) || (query.follow && *every_node);
        is_requested && !self.responding.contains(node) && !self.responded.contains(node)
    }

    /// Returns whether a worker of this node must be new if the client has no position in its logs.
    fn has_caught_up(&self, node: &NodeId) -> bool {
        let is_new = !self.request.nodes.contains(node);
        self.request.caught_up || is_new || self.caught_up.contains(node)
    }
}

impl Relay {
    /// Adds a request. Returns `None` if there are too many.
    pub(crate) fn add_request(&self, request: LogRequest) -> Option<LogSubscriber> {
        let mut open = self.0.open.lock();
        if open.len() >= MAX_REQUESTS {
            return None;
        }
        // The ID is random, so that a late response to a request of an earlier process run cannot match a new
        // request.
        let id = rand::rng().random();
        let (sender, parts) = mpsc::channel(MAX_BUFFERED_PARTS);
        open.insert(
            id,
            OpenLogRequest {
                request,
                parts: sender,
                ended: CancellationToken::new(),
                responding: BTreeSet::new(),
                caught_up: BTreeSet::new(),
                responded: BTreeSet::new(),
            },
        );
        drop(open);
        self.0.changed.send_replace(());
        Some(LogSubscriber {
            relay: self.clone(),
            id,
            parts,
        })
    }

    /// Returns a receiver that is notified when there may be new requests for an agent.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.0.changed.subscribe()
    }

    /// Returns the requests that a node has not started to respond to.
    pub(crate) fn pending_requests(&self, node: &NodeId) -> Vec<proto::LogsWanted> {
        let open = self.0.open.lock();
        let pending = open.iter().filter(|(_, open)| open.needs_response_from(node));
        let seen = |open: &OpenLogRequest| -> Vec<_> {
            let seen = open.request.seen.iter();
            seen.filter(|seen| seen.node == node.as_str()).cloned().collect()
        };
        pending
            .map(|(&id, open)| proto::LogsWanted {
                id,
                query: Some(open.request.query.clone()),
                seen: seen(open),
                caught_up: open.has_caught_up(node),
            })
            .collect()
    }

    /// Starts a node's response. Returns `None` if no client waits for it.
    pub(crate) fn start_response(&self, id: u64, node: &NodeId) -> Option<LogPublisher> {
        let mut open = self.0.open.lock();
        let request = open.get_mut(&id).filter(|open| open.needs_response_from(node))?;
        request.responding.insert(node.clone());
        Some(LogPublisher {
            relay: self.clone(),
            id,
            node: node.clone(),
            parts: request.parts.clone(),
            ended: request.ended.clone(),
        })
    }

    /// Ends a request and all responses to it, even if the client still waits.
    fn end(&self, id: u64) {
        let removed = self.0.open.lock().remove(&id);
        if let Some(request) = removed {
            request.ended.cancel();
        }
    }
}

/// The receiving half of a request. Dropping it ends the request.
pub(crate) struct LogSubscriber {
    relay: Relay,
    id: u64,
    pub(crate) parts: mpsc::Receiver<Part>,
}

impl LogSubscriber {
    /// Returns whether a node has started its response and not finished it.
    pub(crate) fn is_receiving_from(&self, node: &NodeId) -> bool {
        let open = self.relay.0.open.lock();
        open.get(&self.id)
            .is_some_and(|open| open.responding.contains(node))
    }
}

impl Drop for LogSubscriber {
    fn drop(&mut self) {
        self.relay.end(self.id);
    }
}

/// The response of one node. Once the response is dropped, a request that follows new logs is sent to the node again.
pub(crate) struct LogPublisher {
    relay: Relay,
    pub(crate) id: u64,
    pub(crate) node: NodeId,
    pub(crate) parts: mpsc::Sender<Part>,
    /// Cancelled when the request ends. The client's channel closes once all responses are dropped.
    pub(crate) ended: CancellationToken,
}

impl LogPublisher {
    /// Returns whether the response ends after all existing logs, because the client does not follow new
    /// ones.
    pub(crate) fn stops_when_caught_up(&self) -> bool {
        let open = self.relay.0.open.lock();
        open.get(&self.id).is_none_or(|open| !open.request.query.follow)
    }

    /// Records that the node has sent all existing logs.
    pub(crate) fn mark_caught_up(&self) {
        if let Some(open) = self.relay.0.open.lock().get_mut(&self.id) {
            open.caught_up.insert(self.node.clone());
        }
    }

    /// Ends the request.
    pub(crate) fn cancel_request(&self) {
        self.relay.end(self.id);
    }
}

impl Drop for LogPublisher {
    fn drop(&mut self) {
        if let Some(open) = self.relay.0.open.lock().get_mut(&self.id) {
            open.responding.remove(&self.node);
            if !open.request.query.follow {
                open.responded.insert(self.node.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use mosec_scheduler::fixtures::node_id;

    use super::*;

    fn request(follow: bool, nodes: &[&str]) -> LogRequest {
        LogRequest {
            query: proto::LogsQuery {
                pipeline: "p".into(),
                follow,
                ..Default::default()
            },
            nodes: nodes.iter().map(|name| node_id(name)).collect(),
            every_node: true,
            seen: ["a", "b"]
                .map(|node| proto::LogsPosition {
                    node: node.into(),
                    next: 7,
                    ..Default::default()
                })
                .into(),
            caught_up: false,
        }
    }

    #[test]
    fn request_is_repeated_until_the_node_responds() {
        let relay = Relay::default();
        let subscriber = relay.add_request(request(false, &["a", "b"])).unwrap();
        let (a, c) = (node_id("a"), node_id("c"));
        let pending = relay.pending_requests(&a);
        assert_eq!(
            pending,
            relay.pending_requests(&a),
            "the request is repeated, because it may have been lost"
        );
        assert_eq!(pending[0].seen.len(), 1, "only the positions of this node");
        assert!(relay.pending_requests(&c).is_empty() && relay.start_response(pending[0].id, &c).is_none());
        let response = relay.start_response(pending[0].id, &a).unwrap();
        assert!(subscriber.is_receiving_from(&a) && !subscriber.is_receiving_from(&node_id("b")));
        assert!(relay.pending_requests(&a).is_empty());
        assert!(
            relay.start_response(pending[0].id, &a).is_none(),
            "only one response per node"
        );
        drop(response);
        assert!(relay.pending_requests(&a).is_empty(), "the node has responded");
        drop(subscriber);
        assert!(
            relay.pending_requests(&node_id("b")).is_empty(),
            "the client no longer waits"
        );
    }

    #[test]
    fn followed_logs_include_new_and_reconnected_nodes() {
        let relay = Relay::default();
        let subscriber = relay.add_request(request(true, &["a"])).unwrap();
        for name in ["a", "c"] {
            let node = node_id(name);
            let id = relay.pending_requests(&node)[0].id;
            drop(relay.start_response(id, &node).unwrap());
            assert_eq!(
                relay.pending_requests(&node).len(),
                1,
                "the stream was interrupted"
            );
        }
        drop(subscriber);
        let mut one = request(true, &["a"]);
        one.every_node = false;
        let _subscriber = relay.add_request(one).unwrap();
        assert!(relay.pending_requests(&node_id("c")).is_empty());
    }

    #[test]
    fn requests_contain_whether_the_client_has_caught_up() {
        let relay = Relay::default();
        let knows_caught_up = |name: &str| relay.pending_requests(&node_id(name))[0].caught_up;
        let subscriber = relay.add_request(request(true, &["a", "b"])).unwrap();
        assert!(!knows_caught_up("a") && !knows_caught_up("b"));
        assert!(
            knows_caught_up("c"),
            "the node registered later, so its workers are new"
        );
        for (name, catches_up) in [("a", true), ("b", false)] {
            let node = node_id(name);
            let response = relay
                .start_response(relay.pending_requests(&node)[0].id, &node)
                .unwrap();
            if catches_up {
                response.mark_caught_up();
            }
        }
        assert!(
            knows_caught_up("a") && !knows_caught_up("b"),
            "the state before the streams were interrupted"
        );
        drop(subscriber);
        let mut again = request(true, &["a"]);
        again.caught_up = true;
        let _subscriber = relay.add_request(again).unwrap();
        assert!(knows_caught_up("a"));
    }

    #[test]
    fn number_of_requests_is_limited() {
        let relay = Relay::default();
        let mut subscribers: Vec<_> = (0..MAX_REQUESTS)
            .map(|_| relay.add_request(request(true, &[])).unwrap())
            .collect();
        assert!(relay.add_request(request(true, &[])).is_none());
        subscribers.pop();
        assert!(relay.add_request(request(true, &[])).is_some());
    }
}
