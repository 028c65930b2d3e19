//! The topology of a cluster: its nodes, its deployments and where their replicas run.
//!
//! Gateways and node agents receive it from the control plane, or start with a fixed one that never changes.

mod activity;
pub mod delta;
pub(crate) mod history;
mod rank;
pub(crate) mod trust;
mod unreserved_gpus;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::activity::Activity;
use self::history::ClusterHistory;
pub use self::rank::{GroupRun, Rank, RunId, RunPhase};
use self::trust::Trust;
pub use self::unreserved_gpus::{UnreservedGpuUser, unreserved_gpu_users};
use crate::id::{Incarnation, NodeId, ReplicaId, Revision, StageIndex};
use crate::key::KeySet;
use crate::resources::Capacity;
use crate::spec::{PipelineSpec, StageSpec};

/// Longest pause of a peer or of the network that a link survives (ADR 56). This is half of the time after which the
/// replicas of a silent node move.
pub const MAX_PAUSE: Duration = Duration::from_secs(15);

/// A consistent snapshot of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Topology {
    /// Index of the last entry of the Raft log that this topology includes. Larger means newer.
    pub version: u64,
    /// History of the Raft log that `version` refers to. `None` if the topology is fixed or the control plane has no
    /// history yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<ClusterHistory>,
    pub nodes: Vec<Node>,
    pub deployments: Vec<Deployment>,
    /// API keys for the pipelines that require one.
    #[serde(default)]
    pub keys: Arc<KeySet>,
    #[serde(default)]
    pub trust: Arc<Trust>,
}

/// A host that runs workers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub id: NodeId,
    pub incarnation: Incarnation,
    /// Address at which gateways and other nodes connect to this node, as `host:port`.
    pub address: String,
    pub health: NodeHealth,
    pub labels: BTreeMap<String, String>,
    /// Whether the node is being drained: its replicas move to other nodes, and it gets no new ones.
    #[serde(default)]
    pub draining: bool,
    #[serde(default)]
    pub capacity: Capacity,
    /// Version of the node agent, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub build: Option<String>,
}

/// Health of a node as seen by the control plane, which uses it to place replicas.
///
/// Gateways do not use it for routing. They detect failed nodes by their own connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeHealth {
    Up,
    /// The node's lease has expired, but the node may return.
    Suspect,
    /// The node has been unreachable for so long that its replicas are placed on other nodes.
    Down,
}

impl NodeHealth {
    pub fn name(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Suspect => "suspect",
            Self::Down => "down",
        }
    }
}

/// A deployed revision of a pipeline and the placement of its replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deployment {
    pub revision: Revision,
    pub spec: Arc<PipelineSpec>,
    pub phase: Phase,
    /// Target number of replicas of each stage, in the order of the stages. During a rollout it may be lower
    /// than the number in the specification. See [`Deployment::replica_count`].
    #[serde(default)]
    pub replicas: Vec<u32>,
    /// Share of the pipeline's requests that this revision serves, in percent.
    #[serde(default)]
    pub weight: u32,
    /// Where the replicas run. A replica that moves has two placements until it is ready on the new node.
    pub placements: Vec<Placement>,
    /// Always active, except for a serving revision with `idle_timeout`.
    #[serde(default, skip_serializing_if = "Activity::is_active")]
    pub activity: Activity,
}

/// Phase of a revision's life cycle.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// The first workers are starting. The revision serves no requests yet.
    Starting,
    /// Some replicas serve a share of the requests until the revision is promoted.
    Canary,
    /// The revision replaces the previous one step by step.
    Rolling,
    /// The revision serves all requests, except the share that a newer revision serves during its rollout.
    Serving,
    /// The revision was replaced or deleted. It finishes its requests, and its replicas stop stage by stage.
    Retiring,
    /// The revision did not become healthy. It finishes its requests and is kept to show the reason.
    Failed { reason: String },
}

impl Phase {
    pub fn name(&self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Canary => "canary",
            Self::Rolling => "rolling",
            Self::Serving => "serving",
            Self::Retiring => "retiring",
            Self::Failed { .. } => "failed",
        }
    }

    /// Returns whether a deployment in this phase should have replicas. In other phases, remaining replicas
    /// finish their requests.
    pub fn needs_replicas(&self) -> bool {
        !matches!(self, Self::Failed { .. } | Self::Retiring)
    }

    /// Returns whether a deployment in this phase serves new requests.
    pub fn accepts_requests(&self) -> bool {
        matches!(self, Self::Canary | Self::Rolling | Self::Serving)
    }

    /// Returns whether a deployment in this phase is still being rolled out.
    pub fn is_rollout(&self) -> bool {
        matches!(self, Self::Starting | Self::Canary | Self::Rolling)
    }
}

/// The node and GPUs of a replica, or of one of its ranks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Placement {
    pub stage: StageIndex,
    pub replica: ReplicaId,
    pub node: NodeId,
    /// Indices of the node's GPUs that the replica may use.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gpus: Vec<u32>,
    /// Set if the stage has `nodes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rank: Option<Rank>,
}

impl Topology {
    pub fn node(&self, id: &NodeId) -> Option<&Node> {
        self.nodes.iter().find(|node| &node.id == id)
    }

    pub fn deployment(&self, revision: Revision) -> Option<&Deployment> {
        self.deployments
            .iter()
            .find(|deployment| deployment.revision == revision)
    }
}

impl Deployment {
    /// Creates a deployment with all replicas of its specification. Its weight is 100 if deployments in `phase` serve
    /// requests, else 0.
    pub fn new(
        revision: Revision,
        spec: Arc<PipelineSpec>,
        phase: Phase,
        placements: Vec<Placement>,
    ) -> Self {
        Self {
            revision,
            replicas: spec.stages.iter().map(|stage| stage.replicas).collect(),
            weight: if phase.accepts_requests() { 100 } else { 0 },
            spec,
            phase,
            placements,
            activity: Activity::Active,
        }
    }

    /// Returns whether the deployment has no replicas and will not get any.
    pub fn is_finished(&self) -> bool {
        !self.phase.needs_replicas() && self.placements.is_empty()
    }

    /// Returns the current target number of replicas of a stage.
    pub fn replica_count(&self, stage: StageIndex) -> u32 {
        let index = usize::from(stage.0);
        let specified = || self.spec.stages.get(index).map(|stage| stage.replicas);
        let current = self.replicas.get(index).copied();
        current.or_else(specified).unwrap_or_default()
    }

    /// Returns the current target number of replicas of each stage, in the order of the stages.
    pub fn replica_counts(&self) -> Vec<u32> {
        self.stages()
            .map(|(index, _)| self.replica_count(index))
            .collect()
    }

    /// Returns the stages, in order.
    pub fn stages(&self) -> impl Iterator<Item = (StageIndex, &StageSpec)> {
        (0u16..).map(StageIndex).zip(&self.spec.stages)
    }

    /// Returns the nodes that take the requests of `stage`, sorted and without duplicates.
    pub fn nodes_of(&self, stage: StageIndex) -> Vec<&NodeId> {
        let mut nodes: Vec<_> = self
            .request_targets()
            .filter(|p| p.stage == stage)
            .map(|p| &p.node)
            .collect();
        nodes.sort();
        nodes.dedup();
        nodes
    }

    /// Returns whether the stage has any placement other than that of `replica` on `node`.
    pub fn has_other_placement(&self, stage: StageIndex, replica: ReplicaId, node: &NodeId) -> bool {
        let is_other = |p: &Placement| p.stage == stage && !(p.replica == replica && &p.node == node);
        self.request_targets().any(is_other)
    }

    /// Returns the placement of a replica on `node`.
    pub fn placement(&self, stage: StageIndex, replica: ReplicaId, node: &NodeId) -> Option<&Placement> {
        let matches = |p: &&Placement| p.stage == stage && p.replica == replica && &p.node == node;
        self.placements.iter().find(matches)
    }
}
