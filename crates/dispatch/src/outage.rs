//! Nodes to which this process can and cannot connect, and when an outage is logged.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mosec_link::LinkError;
use mosec_types::reach::Transport;
use mosec_types::topology::Node;
use mosec_types::{NodeId, Unreachable};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// Time for which a link may be down before this is reported. An agent restarts in less time. If a node does not
/// respond at all, the first attempt to connect takes longer than this, and is reported.
const REPORT_AFTER: Duration = Duration::from_secs(2);

/// First and longest pause before the warning about an outage is repeated. The pause doubles each time.
const FIRST_REPEAT_PAUSE: Duration = Duration::from_secs(30);
const MAX_REPEAT_PAUSE: Duration = Duration::from_secs(3600);

/// The nodes to which this process cannot connect. Each is listed until its newest [`Outage`] ends. Clones share the
/// list.
#[derive(Debug, Clone, Default)]
pub struct Outages {
    unreachable: Arc<Mutex<BTreeMap<NodeId, Weak<Unreachable>>>>,
    /// One entry for each [`Linked`], oldest first. A node has two while its link is replaced.
    linked: watch::Sender<Vec<(NodeId, Transport)>>,
}

impl Outages {
    /// Returns at most `max` of the nodes, ordered by name, with the error of the last attempt.
    pub fn list(&self, max: usize) -> Vec<Unreachable> {
        let nodes = self.unreachable.lock();
        let unreachable = nodes.values().filter_map(Weak::upgrade).take(max);
        unreachable.map(Arc::unwrap_or_clone).collect()
    }

    /// Returns the nodes that respond on their links. A node that is in neither list is silent, or has not been tried for long.
    pub fn linked(&self) -> watch::Receiver<Vec<(NodeId, Transport)>> {
        self.linked.subscribe()
    }

    fn insert(&self, unreachable: &Arc<Unreachable>) {
        let mut nodes = self.unreachable.lock();
        nodes.retain(|_, other| other.strong_count() > 0);
        nodes.insert(unreachable.node.clone(), Arc::downgrade(unreachable));
    }
}

/// The time in which a node responds on a link. Ends when this is dropped.
pub(crate) struct Linked<'a>(&'a Outages, (NodeId, Transport));

impl<'a> Linked<'a> {
    /// A link that `is_replaced` counts as the oldest, so that it does not hide the transport of its successor.
    pub(crate) fn begin(outages: &'a Outages, node: &NodeId, is_tcp_only: bool, is_replaced: bool) -> Self {
        let transport = if is_tcp_only {
            Transport::Tcp
        } else {
            Transport::Quic
        };
        let entry = (node.clone(), transport);
        outages
            .linked
            .send_modify(|nodes| nodes.insert(if is_replaced { 0 } else { nodes.len() }, entry.clone()));
        Self(outages, entry)
    }
}

impl Drop for Linked<'_> {
    fn drop(&mut self) {
        self.0.linked.send_modify(|nodes| {
            if let Some(at) = nodes.iter().position(|entry| *entry == self.1) {
                nodes.remove(at);
            }
        });
    }
}

/// The time in which a node has no link, although one is needed. Ends when this is dropped.
pub(crate) struct Outage<'a> {
    outages: &'a Outages,
    node: &'a Node,
    throttle: LogThrottle,
    /// The entry of [`Outages`]. Dropping it removes the node from the list.
    listed: Option<Arc<Unreachable>>,
}

impl<'a> Outage<'a> {
    pub(crate) fn begin(outages: &'a Outages, node: &'a Node, now: Instant) -> Self {
        Self {
            outages,
            node,
            throttle: LogThrottle::new(now),
            listed: None,
        }
    }

    /// Records a failed attempt to connect.
    pub(crate) fn record_failure(&mut self, error: &LinkError, now: Instant) {
        let Node { id, address, .. } = self.node;
        let cause = match error {
            // The log and the list contain the address anyway.
            LinkError::Connect { reason, .. } => reason.clone(),
            other => other.to_string(),
        };
        // The peer has another version, or is another process. This does not end by itself.
        let is_permanent = matches!(error, LinkError::Protocol(_));
        if self.throttle.should_warn(is_permanent, now) {
            tracing::warn!(node = %id, address, cause, "node cannot be reached");
        } else {
            tracing::debug!(node = %id, address, cause, "cannot connect to node");
        }
        if self.throttle.has_warned() {
            let unreachable = Arc::new(Unreachable::new(id.clone(), address, &cause));
            self.outages.insert(&unreachable);
            self.listed = Some(unreachable);
        }
    }

    /// Records that the node is connected.
    pub(crate) fn end(&mut self, now: Instant) {
        if self.throttle.has_warned() {
            let Node { id, address, .. } = self.node;
            let down_s = now.saturating_duration_since(self.throttle.since).as_secs();
            tracing::info!(node = %id, address, down_s, "node can be reached again");
        }
        self.listed = None;
    }
}

/// Limits how often an outage is logged as a warning. Pure.
struct LogThrottle {
    since: Instant,
    /// Time of the next warning, and the pause before it. `None` before the first warning.
    next: Option<(Instant, Duration)>,
    /// Whether a permanent error was logged. The first one is logged immediately.
    has_warned_permanent: bool,
}

impl LogThrottle {
    fn new(now: Instant) -> Self {
        Self {
            since: now,
            next: None,
            has_warned_permanent: false,
        }
    }

    /// Returns whether a failed attempt is logged as a warning. `is_permanent`: whether the error does not end by itself.
    fn should_warn(&mut self, is_permanent: bool, now: Instant) -> bool {
        let is_new = is_permanent && !self.has_warned_permanent;
        let is_due = match self.next {
            None => now >= self.since + REPORT_AFTER,
            Some((at, _)) => now >= at,
        };
        if !is_new && !is_due {
            return false;
        }
        self.has_warned_permanent |= is_permanent;
        let pause = self
            .next
            .map_or(FIRST_REPEAT_PAUSE, |(_, pause)| (pause * 2).min(MAX_REPEAT_PAUSE));
        self.next = Some((now + pause, pause));
        true
    }

    fn has_warned(&self) -> bool {
        self.next.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times of the warnings in seconds. There is an attempt every half second. From `permanent_from` on, the error
    /// is permanent.
    fn warnings(permanent_from: Option<u64>, seconds: u64) -> Vec<f64> {
        let start = Instant::now();
        let mut throttle = LogThrottle::new(start);
        let attempts = (0..seconds * 2).map(|half| half as f64 / 2.0);
        attempts
            .filter(|&at| {
                let is_permanent = permanent_from.is_some_and(|from| at >= from as f64);
                throttle.should_warn(is_permanent, start + Duration::from_secs_f64(at))
            })
            .collect()
    }

    #[test]
    fn a_replaced_link_that_responds_again_comes_before_its_successor() {
        let (outages, node) = (Outages::default(), NodeId::new("far").unwrap());
        let _successor = Linked::begin(&outages, &node, false, false);
        let _replaced = Linked::begin(&outages, &node, true, true);
        let transports = Vec::from_iter(outages.linked().borrow().iter().map(|link| link.1));
        assert_eq!(transports, [Transport::Tcp, Transport::Quic]);
    }

    #[test]
    fn warnings_about_an_outage_become_less_frequent() {
        assert_eq!(warnings(None, 300), [2.0, 32.0, 92.0, 212.0]);
        let day = warnings(None, 24 * 3600);
        let last = day.last_chunk::<2>().unwrap();
        assert_eq!(last[1] - last[0], MAX_REPEAT_PAUSE.as_secs_f64());
    }

    #[test]
    fn the_first_permanent_error_is_logged_immediately() {
        assert_eq!(warnings(Some(0), 60), [0.0, 30.0]);
        // At first, there is no response. Then another process responds.
        assert_eq!(warnings(Some(10), 60), [2.0, 10.0]);
    }

    #[test]
    fn the_end_of_an_outage_does_not_end_a_later_one() {
        let outages = Outages::default();
        let found = Unreachable::new(NodeId::new("a").unwrap(), "a:1", "no response");
        let [first, second] = [found.clone(), found.clone()].map(Arc::new);
        outages.insert(&first);
        outages.insert(&second);
        assert_eq!(outages.list(9), std::slice::from_ref(&found));
        drop(first);
        assert_eq!(outages.list(9), [found]);
        drop(second);
        assert_eq!(outages.list(9), []);
    }
}
