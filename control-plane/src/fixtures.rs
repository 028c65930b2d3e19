//! Values shared by the tests of this crate.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use mosec_types::rollout::CanarySpec;
use mosec_types::spec::PythonSource;
use mosec_types::topology::{Deployment, Node, NodeHealth, Phase, Placement};
use mosec_types::{
    ApiKey, Gpu, Incarnation, NodeId, PipelineName, PipelineSpec, ReplicaId, Revision, StageIndex, StageKey,
    StageSpec, WorkerState, WorkerStatus,
};

use crate::raft::LogId;
use crate::reports::lease::{LeaseTiming, Leases};
use crate::state::{Command, Model, Origin, Rollout};

pub(crate) fn node_id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

/// Returns a node with incarnation 1.
pub(crate) fn node(name: &str, health: NodeHealth, labels: &[(&str, &str)]) -> Node {
    Node {
        id: node_id(name),
        incarnation: Incarnation(1),
        address: format!("{name}:7443"),
        health,
        labels: labels
            .iter()
            .map(|&(key, value)| (key.to_owned(), value.to_owned()))
            .collect(),
        draining: false,
        capacity: Default::default(),
        build: None,
    }
}

/// Returns a node that is up and has no labels.
pub(crate) fn up_node(name: &str) -> Node {
    node(name, NodeHealth::Up, &[])
}

pub(crate) fn nodes(nodes: impl IntoIterator<Item = Node>) -> BTreeMap<NodeId, Node> {
    nodes.into_iter().map(|node| (node.id.clone(), node)).collect()
}

pub(crate) fn stage(name: &str, replicas: u32) -> StageSpec {
    StageSpec {
        replicas,
        ..StageSpec::new(name, "__main__", "Echo")
    }
}

/// Returns a pipeline with one route through all stages. The route has the name of the pipeline.
pub(crate) fn pipeline(name: &str, stages: Vec<StageSpec>) -> PipelineSpec {
    let source = PythonSource {
        dir: "/srv".into(),
        ..Default::default()
    };
    let mut spec = PipelineSpec::new(PipelineName::new(name).unwrap(), source, stages);
    spec.routes[0].path = format!("/{name}");
    spec
}

pub(crate) fn placement(stage: u16, replica: u32, node: &str) -> Placement {
    Placement {
        stage: StageIndex(stage),
        replica: ReplicaId(replica),
        node: node_id(node),
        gpus: Vec::new(),
    }
}

pub(crate) fn rollout(
    revision: u64,
    spec: &PipelineSpec,
    phase: Phase,
    placements: Vec<Placement>,
) -> Rollout {
    let deployment = Deployment::new(Revision(revision), Arc::new(spec.clone()), phase, placements);
    Rollout {
        promoted: true,
        ..Rollout::new(deployment, 120_000)
    }
}

pub(crate) fn model(
    version: u64,
    node_list: impl IntoIterator<Item = Node>,
    rollouts: Vec<Rollout>,
) -> Model {
    let rollouts = rollouts
        .into_iter()
        .map(|rollout| (rollout.deployment.revision, rollout))
        .collect();
    Model {
        version,
        nodes: nodes(node_list),
        rollouts,
        revision_logs: BTreeMap::new(),
        clients: BTreeMap::new(),
        ..Model::default()
    }
}

/// Returns a key with a rate of 10/s. Keys with the same `secret` have the same hash.
pub(crate) fn api_key(name: &str, secret: usize) -> ApiKey {
    ApiKey {
        rate: Some("10/s".parse().unwrap()),
        ..ApiKey::new(
            name.parse().unwrap(),
            mosec_wire::tls::hash_api_key(&secret.to_le_bytes()),
        )
    }
}

pub(crate) fn worker(revision: u64, stage: u16, replica: u32, state: WorkerState) -> WorkerStatus {
    WorkerStatus {
        stage: StageKey {
            revision: Revision(revision),
            stage: StageIndex(stage),
        },
        replica: ReplicaId(replica),
        state,
        pid: Some(1),
        restarts: 0,
        failed_starts: 0,
        last_error: None,
        usage: None,
        start: None,
    }
}

pub(crate) fn node_with_gpus(name: &str, gpus: usize) -> Node {
    let mut node = up_node(name);
    node.capacity.gpus = vec![Gpu::default(); gpus];
    node
}

/// Returns a stage whose replicas each need a whole GPU.
pub(crate) fn gpu_stage(name: &str, replicas: u32) -> StageSpec {
    let mut stage = stage(name, replicas);
    stage.needs.gpus = 100;
    stage
}

/// Adds a canary of one replica, which gets 10% of the requests until a user promotes it.
pub(crate) fn with_canary(mut spec: PipelineSpec) -> PipelineSpec {
    spec.rollout.canary = Some(CanarySpec {
        replicas: 1,
        weight: 10,
        header: None,
        auto_promote: false,
    });
    spec
}

pub(crate) fn failed(reason: &str) -> Phase {
    let reason = reason.into();
    Phase::Failed { reason }
}

/// Returns the leases of a leader that has taken over at `now`, and has no reports yet.
pub(crate) fn new_leases(model: &Model, now: Instant) -> Leases {
    Leases::take_over(LeaseTiming::default(), &model.nodes, now)
}

pub(crate) fn origin() -> Origin {
    Origin {
        by: "someone".into(),
        at_unix_ms: 1,
    }
}

pub(crate) fn deploy(spec: &PipelineSpec, healthy_deadline_ms: u64) -> Command {
    Command::Deploy {
        spec: Arc::new(spec.clone()),
        healthy_deadline_ms,
        origin: origin(),
        is_limited: false,
    }
}

pub(crate) fn set_phase(revision: u64, phase: Phase) -> Command {
    let revision = Revision(revision);
    Command::SetPhase { revision, phase }
}

/// Returns the command that promotes the canary of pipeline `p`.
pub(crate) fn promote() -> Command {
    Command::Promote {
        pipeline: PipelineName::new("p").unwrap(),
        revision: None,
        origin: origin(),
    }
}

pub(crate) fn register(node: Node) -> Command {
    Command::RegisterNode {
        id: node.id,
        incarnation: node.incarnation,
        address: node.address,
        labels: node.labels,
        capacity: node.capacity,
        build: node.build,
    }
}

/// Returns the id of an entry that member 1 has written in term 1.
pub(crate) fn log_id(index: u64) -> LogId {
    LogId::new(openraft::CommittedLeaderId::new(1, 1), index)
}
