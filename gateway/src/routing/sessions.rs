//! Finds the node of a session. It needs a link even after its last replica has left the topology (ADR 86).

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use arc_swap::ArcSwap;
use mosec_dispatch::{Registry, SessionTarget, pin};
use mosec_types::topology::{Node, NodeHealth};
use mosec_types::{ErrorCode, NodeId, StageKey, Topology};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// Maximum wait for a link. An open one fails after the same time of silence.
const LINK_TIMEOUT: Duration = Duration::from_secs(15);
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(crate) struct SessionNodes {
    /// The nodes that are up, by the hashes of their names. Empty if the workers are in this process.
    up: ArcSwap<HashMap<u32, NodeId>>,
    /// The nodes that sessions have named.
    pub(super) used: watch::Sender<BTreeSet<NodeId>>,
}

impl SessionNodes {
    /// Returns the nodes that need a link.
    pub(super) fn follow(&self, topology: &Topology) -> Vec<Node> {
        let mut stages = topology.deployments.iter().flat_map(|it| &it.spec.stages);
        let has_sessions = stages.any(|stage| stage.sessions().is_some());
        let up = topology
            .nodes
            .iter()
            .filter(|it| has_sessions && it.health == NodeHealth::Up);
        let up: HashMap<_, _> = up
            .map(|it| (pin::short_hash(it.id.as_str()), it.id.clone()))
            .collect();
        self.up.store(up.into());
        let find = |id: &NodeId| {
            topology
                .node(id)
                .filter(|it| has_sessions && it.health != NodeHealth::Down)
        };
        self.used.send_if_modified(|used| {
            used.retain(|id| find(id).is_some());
            false
        });
        self.used.borrow().iter().filter_map(find).cloned().collect()
    }

    /// Waits for the link to a node, as long as the node is up.
    pub(crate) async fn connect(
        &self,
        registry: &Registry,
        stage: StageKey,
        node: u32,
        deadline: Instant,
    ) -> Result<SessionTarget, ErrorCode> {
        let deadline = deadline.min(Instant::now() + LINK_TIMEOUT);
        loop {
            let id = self.up.load().get(&node).cloned();
            let is_up = id.is_some();
            self.used
                .send_if_modified(|used| id.is_some_and(|id| used.insert(id)));
            match registry.session_target(stage, node) {
                Some(target) => return Ok(target),
                None if !is_up => return Err(ErrorCode::SessionLost),
                None if Instant::now() >= deadline => return Err(ErrorCode::NoReplica),
                None => sleep(RETRY_PAUSE).await,
            }
        }
    }
}
