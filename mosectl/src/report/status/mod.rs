//! The cluster status for `mosectl status`: the JSON object that `docs/reference/mosectl.md` describes, and its tables.
//!
//! Scripts parse this as JSON, so do not remove or rename fields.

pub(crate) mod balance;
pub(crate) mod health;
pub(crate) mod hosts;
pub(crate) mod jobs;
pub(crate) mod load;
pub(crate) mod load_table;
pub(crate) mod node_list;
pub(crate) mod scaling;
mod start;
pub(crate) mod table;
pub(crate) mod templates;
pub(crate) mod warnings;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mosec_api::{ConvertError, proto};
use mosec_cli::format::{dash, format_size, summarize_error};
use mosec_cli::terminal::sanitize;
use mosec_client_tools::advice::{Advice, StageLoad};
use mosec_types::resources::{UnusableGpu, WHOLE_CPU};
use mosec_types::topology::{
    Activity, Deployment, MAX_PAUSE, Node, NodeHealth, Phase, Placement, unreserved_gpu_users,
};
use mosec_types::{PipelineName, RolloutSpec, StageIndex, StageSpec, WorkerState, WorkerStatus};
use serde::Serialize;

use self::hosts::{HostReport, Warning};
use self::jobs::BacklogReport;
use self::load::{EarlierLoad, GpuUseReport, RevisionLoad};
use self::start::StartReport;
use self::templates::TemplateReport;
use super::Watchable;
use super::former_history::{self, FormerHistoryReport};
use super::images::ImageReport;

/// State of a replica that its node has not reported yet, although the node is up.
const PLACED: &str = "placed";
/// The state of a replica whose node is not up.
const UNKNOWN: &str = "unknown";

/// State of the whole cluster.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Report {
    pub(crate) cluster: String,
    /// Increases with every change of the desired state.
    pub(crate) version: u64,
    pub(crate) leader: Option<u64>,
    pub(crate) term: u64,
    pub(crate) members: Vec<MemberReport>,
    pub nodes: Vec<NodeReport>,
    pub gateways: Vec<GatewayReport>,
    /// The clocks and disks of the processes that report them.
    pub(crate) hosts: Vec<HostReport>,
    /// Wrong clocks, disks that fill, and identities that expire.
    pub(crate) warnings: Vec<Warning>,
    /// Id of the control plane's log. `None` until the log has started.
    pub(crate) history: Option<String>,
    /// Former histories that some processes still follow.
    pub(crate) former: Vec<FormerHistoryReport>,
    /// All revisions of all pipelines.
    pub pipelines: Vec<RevisionReport>,
    /// The advice to spread the replicas, if the leader would move some. Only `mosectl status` asks.
    #[serde(skip)]
    pub(crate) balance_advice: Option<String>,
}

/// Member of the control plane.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct MemberReport {
    pub(crate) id: u64,
    pub(crate) address: String,
    pub(crate) leader: bool,
    /// Last log entry that the member has, as far as the leader knows.
    pub(crate) matched: Option<u64>,
    /// Milliseconds since it last responded to the leader; null for the leader.
    pub(crate) last_contact_ms: Option<u64>,
    /// `up`, or `unreachable` if the leader's last message did not reach it.
    pub(crate) health: &'static str,
}

/// Gateway that has reported to this leader and has not shut down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct GatewayReport {
    pub(crate) name: String,
    /// `up`, or `unreachable` if it has not reported for 3 s.
    pub health: &'static str,
    /// Milliseconds since its last report to this leader.
    pub(crate) last_contact_ms: u64,
    /// Version of its build.
    pub(crate) build: String,
    /// Settings of pipelines that its build does not support.
    pub(crate) missing_features: Vec<String>,
}

/// Node with an agent.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct NodeReport {
    pub name: String,
    /// `up`, `suspect` or `down`.
    pub health: &'static str,
    pub(crate) address: String,
    /// Increases each time its agent starts.
    pub(crate) incarnation: u64,
    pub(crate) labels: BTreeMap<String, String>,
    /// Milliseconds since its last heartbeat to this leader.
    pub last_contact_ms: Option<u64>,
    /// Whether its replicas are being moved to other nodes.
    pub(crate) draining: bool,
    /// Number of replicas placed on the node.
    pub(crate) replicas: u32,
    /// Number of workers that are no longer placed there and are finishing their requests.
    pub(crate) leaving: u32,
    /// The workers that `leaving` counts.
    #[serde(skip)]
    pub(crate) leaving_workers: Vec<LeavingWorker>,
    /// Models of the GPUs that it offers, in the order of their numbers.
    pub(crate) gpus: Vec<String>,
    /// The number of each GPU in `gpus`.
    pub(crate) gpu_numbers: Vec<u32>,
    /// Its GPUs that are lost or cannot run replicas for another reason.
    pub(crate) unusable_gpus: Vec<UnusableGpu>,
    /// The latest readings of its GPUs.
    pub(crate) gpu_use: Vec<GpuUseReport>,
    /// Number of CPUs; zero if unknown.
    pub(crate) cpus: f64,
    /// Memory in bytes; zero if unknown.
    pub(crate) memory: u64,
    /// Version of its agent's build, if known.
    pub(crate) build: Option<String>,
    /// Settings of pipelines that its build does not support.
    pub(crate) missing_features: Vec<String>,
    /// Some of the processes that cannot reach its address at the moment.
    pub(crate) unreachable: Vec<UnreachableReport>,
    /// Number of all processes that cannot reach its address.
    pub(crate) unreachable_from: u32,
    /// Number of gateways and agents that reach it over QUIC, and only over TCP.
    pub(crate) quic_links: u32,
    pub(crate) tcp_links: u32,
}

/// Worker that finishes its requests. The names are `None` if its revision has been removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LeavingWorker {
    pub(crate) pipeline: Option<PipelineName>,
    pub(crate) revision: u64,
    stage: Option<String>,
    stage_index: usize,
    replica: u32,
    pid: Option<u32>,
}

impl LeavingWorker {
    /// Names a worker whose revision was removed.
    pub(crate) fn set_names(&mut self, pipeline: &PipelineName, stages: &[String]) {
        self.pipeline = Some(pipeline.clone());
        self.stage = stages.get(self.stage_index).cloned();
    }

    fn new(worker: &WorkerStatus, deployments: &[Deployment]) -> Self {
        let deployment = deployments.iter().find(|it| it.revision == worker.stage.revision);
        let stage = deployment.and_then(|it| it.spec.stage(worker.stage.stage));
        Self {
            pipeline: deployment.map(|it| it.spec.name.clone()),
            revision: worker.stage.revision.0,
            stage: stage.map(|it| it.name.clone()),
            stage_index: worker.stage.stage.0.into(),
            replica: worker.replica.0,
            pid: worker.pid,
        }
    }
}

/// Report of a process that cannot reach a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct UnreachableReport {
    pub(crate) node: String,
    /// Role and name of the process, such as `gateway/edge-1`.
    pub(crate) from: String,
    pub(crate) address: String,
    pub(crate) cause: String,
}

/// Revision of a pipeline.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct RevisionReport {
    pub name: String,
    pub revision: u64,
    /// `starting`, `canary`, `rolling`, `serving`, `retiring` or `failed`.
    pub phase: &'static str,
    /// Only for a serving revision with `idle_timeout`, and for a canary that has stopped with it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) activity: Option<Activity>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) activity_reason: Option<String>,
    /// Why its requests fail, or would fail.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) outage: Option<String>,
    /// Percentage of the pipeline's requests.
    pub(crate) weight: u32,
    /// Reason for the failure.
    pub reason: Option<String>,
    pub routes: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) models: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) images: Vec<ImageReport>,
    pub(crate) stages: Vec<StageReport>,
    pub(crate) replicas: Vec<ReplicaReport>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) templates: Vec<TemplateReport>,
    /// One for each route with jobs of a serving revision, while a gateway can read the store.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) jobs: Vec<BacklogReport>,
    /// Why its jobs are rejected, are not found or do not run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) job_problem: Option<String>,
    /// Replicas that cannot be placed, with the reasons.
    pub(crate) unplaced: Vec<String>,
    /// Warnings about its stages that can use the reserved GPUs of others.
    #[serde(skip)]
    pub(crate) gpu_warnings: BTreeSet<String>,
    /// Condition for which its rollout waits.
    pub(crate) waits_for: Option<String>,
    /// Whether its rollout waits for a manual promotion.
    pub(crate) waits_for_promotion: bool,
    /// Whether its rollout waits for enough requests for an automatic promotion.
    pub(crate) waits_for_requests: bool,
    /// Whether stopping replicas still use GPUs that it needs.
    #[serde(skip)]
    pub(crate) waits_for_gpus: bool,
    /// Rules for replacing the serving revision.
    #[serde(skip)]
    pub(crate) rollout: RolloutSpec,
    /// Time limit of each step, unless the user sets one.
    #[serde(skip)]
    pub(crate) step_timeout: Duration,
    /// Nodes of its replicas that are unreachable for a process that sends its requests to them.
    pub(crate) unreachable: Vec<UnreachableReport>,
    pub(crate) traffic: TrafficReport,
    /// Only for a serving revision: the part of `traffic` since its successor has started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) traffic_in_rollout: Option<TrafficReport>,
    /// Null if a gateway does not report it.
    pub(crate) load: Option<RevisionLoad>,
    /// Null unless a stage or a setting limits the revision.
    pub(crate) advice: Option<Advice>,
}

/// Requests of a revision that gateways have reported to this leader.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub(crate) struct TrafficReport {
    pub(crate) requests: u64,
    pub(crate) errors: u64,
    /// Requests that took longer than `max_p99` of its rollout.
    pub(crate) slow: u64,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct StageReport {
    pub(crate) name: String,
    /// Desired number of replicas now.
    pub(crate) replicas: u32,
    /// Desired number of replicas after the rollout. If the pipeline scales, the minimum while it runs.
    pub(crate) goal: u32,
    pub(crate) ready: u32,
    /// Why a stage with `max_replicas` has its size.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) size_reason: Option<String>,
    /// Null if a gateway or a node of the revision does not report it.
    pub(crate) load: Option<StageLoad>,
    /// Only if it finishes no requests now, but has done so since the last change of leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) earlier_load: Option<EarlierLoad>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct ReplicaReport {
    pub(crate) stage: String,
    pub(crate) replica: u32,
    /// Only for a stage with `nodes`, whose replicas have an entry for each rank.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rank: Option<u32>,
    pub(crate) node: String,
    /// Numbers of the node's GPUs that the replica uses.
    pub(crate) gpus: Vec<u32>,
    /// State of its worker, `placed` until its node has reported it, or `unknown` while the node is not up.
    pub(crate) state: &'static str,
    pub(crate) pid: Option<u32>,
    pub(crate) restarts: u32,
    /// Number of failed starts since the last successful one.
    pub(crate) failed_starts: u32,
    /// Whether it fails its requests while others succeed, and therefore gets only occasional ones.
    pub(crate) failing: bool,
    /// Whether it fails far more of its requests than the other replicas.
    pub(crate) flaky: bool,
    /// Faults of its process that its responses do not show.
    pub(crate) warnings: Vec<String>,
    /// Those of `gpus` that it has not used, although it has served requests.
    pub(crate) unused_gpus: Vec<u32>,
    pub(crate) last_error: Option<String>,
    /// Null unless it is starting.
    pub(crate) start: Option<StartReport>,
    /// Private memory of its processes, in bytes.
    pub(crate) memory: Option<u64>,
    /// Memory that its stage requests, in bytes; zero if none.
    #[serde(skip)]
    pub(crate) declared_memory: u64,
    /// CPU usage of its processes; 100 is one CPU.
    pub(crate) cpu_percent: Option<u32>,
    /// Whether its node is up and reports an available worker.
    #[serde(skip)]
    is_available: bool,
}

impl ReplicaReport {
    /// Returns whether its node has not reported it yet. After a leader change, this can also be the case for a ready
    /// replica.
    pub(crate) fn is_unreported(&self) -> bool {
        self.state == PLACED
    }

    pub(crate) fn is_on_silent_node(&self) -> bool {
        self.state == UNKNOWN
    }
}

impl TryFrom<proto::StatusResponse> for Report {
    type Error = ConvertError;

    fn try_from(response: proto::StatusResponse) -> Result<Self, ConvertError> {
        let leader = (response.leader > 0).then_some(response.leader);
        let nodes = response
            .nodes
            .into_iter()
            .filter_map(reported_node)
            .collect::<Result<Vec<_>, _>>()?;
        let (mut deployments, mut pipelines, mut loads) = (Vec::new(), Vec::new(), Vec::new());
        for mut status in response.deployments {
            if let Some(deployment) = status.deployment.take().map(Deployment::try_from).transpose()? {
                loads.push(status.load.take());
                pipelines.push(revision_report(&deployment, status, &nodes));
                deployments.push(deployment);
            }
        }
        let rollouts = BTreeSet::from_iter(
            deployments
                .iter()
                .filter(|it| it.phase.is_rollout())
                .map(|it| &it.spec.name),
        );
        for ((report, Deployment { spec, .. }), load) in pipelines.iter_mut().zip(&deployments).zip(loads) {
            if let Some(load) = load {
                report.set_load(spec, &load, rollouts.contains(&spec.name));
            }
        }
        load::mention_weights(&mut pipelines);
        for user in unreserved_gpu_users(&deployments) {
            if let Some(report) = pipelines
                .iter_mut()
                .find(|it| it.revision == user.deployment.revision.0)
            {
                report.gpu_warnings.insert(sanitize(&user.to_string()));
            }
        }
        pipelines.sort_by(|a, b| (&a.name, a.revision).cmp(&(&b.name, b.revision)));
        let member = |member: proto::MemberStatus| MemberReport {
            id: member.id,
            address: member.address,
            leader: leader == Some(member.id),
            matched: member.matched,
            last_contact_ms: member.last_contact_ms,
            health: health_name(member.is_unreachable),
        };
        let gateway = |gateway: proto::GatewayStatus| GatewayReport {
            name: gateway.name,
            health: health_name(gateway.is_unreachable),
            last_contact_ms: gateway.last_contact_ms,
            build: gateway.build,
            missing_features: gateway.missing_features,
        };
        Ok(Self {
            cluster: response.cluster_id,
            version: response.version,
            leader,
            term: response.term,
            members: response.members.into_iter().map(member).collect(),
            nodes: with_replica_counts(nodes, &deployments),
            gateways: response.gateways.into_iter().map(gateway).collect(),
            hosts: response.hosts.iter().map(Into::into).collect(),
            warnings: hosts::warnings(&response.hosts, &response.expiries),
            history: (response.history > 0).then(|| former_history::format_history_id(response.history)),
            balance_advice: None,
            former: response
                .former
                .into_iter()
                .map(FormerHistoryReport::from)
                .collect(),
            pipelines,
        })
    }
}

fn health_name(is_unreachable: bool) -> &'static str {
    if is_unreachable { "unreachable" } else { "up" }
}

impl Watchable for Report {
    fn without_volatile_fields(&self) -> Self {
        Self {
            members: self.members.without_volatile_fields(),
            nodes: self.nodes.without_volatile_fields(),
            gateways: self.gateways.without_volatile_fields(),
            hosts: Vec::new(),
            warnings: self.warnings.without_volatile_fields(),
            pipelines: self.pipelines.without_volatile_fields(),
            ..self.clone()
        }
    }
}

impl Watchable for MemberReport {
    fn without_volatile_fields(&self) -> Self {
        Self {
            last_contact_ms: self.last_contact_ms.map(|_| 0),
            ..self.clone()
        }
    }
}

impl Watchable for GatewayReport {
    fn without_volatile_fields(&self) -> Self {
        Self {
            last_contact_ms: 0,
            ..self.clone()
        }
    }
}

impl Watchable for NodeReport {
    fn without_volatile_fields(&self) -> Self {
        Self {
            gpu_use: Vec::new(),
            quic_links: 0,
            last_contact_ms: self.last_contact_ms.map(|_| 0),
            ..self.clone()
        }
    }
}

impl Watchable for RevisionReport {
    fn without_volatile_fields(&self) -> Self {
        Self {
            replicas: self.replicas.without_volatile_fields(),
            stages: self.stages.iter().map(StageReport::without_load).collect(),
            load: None,
            advice: None,
            ..self.clone()
        }
    }
}

impl Watchable for ReplicaReport {
    fn without_volatile_fields(&self) -> Self {
        Self {
            memory: None,
            cpu_percent: None,
            start: self.start.as_ref().map(StartReport::without_volatile_fields),
            ..self.clone()
        }
    }
}

impl Report {
    /// Returns the revisions of a pipeline, oldest first.
    pub(crate) fn revisions_of(&self, pipeline: &PipelineName) -> Vec<&RevisionReport> {
        let of_pipeline = |report: &&RevisionReport| report.name == pipeline.as_str();
        self.pipelines.iter().filter(of_pipeline).collect()
    }

    /// Returns the revision of a pipeline that has the phase `serving`.
    pub(crate) fn serving(&self, pipeline: &str) -> Option<&RevisionReport> {
        self.pipelines
            .iter()
            .find(|it| it.name == pipeline && it.phase == "serving")
    }

    pub(crate) fn revision(&self, revision: u64) -> Option<&RevisionReport> {
        self.pipelines.iter().find(|report| report.revision == revision)
    }
}

/// Returns the number of a replica for users, such as `2`, or `2 rank 1`.
pub(crate) fn replica_label(replica: u32, rank: Option<u32>) -> String {
    rank.map_or_else(|| replica.to_string(), |rank| format!("{replica} rank {rank}"))
}

impl ReplicaReport {
    pub(crate) fn label(&self) -> String {
        replica_label(self.replica, self.rank)
    }

    /// Returns its state as a table cell, such as `starting (loading)`.
    pub(crate) fn state_cell(&self) -> String {
        match &self.start {
            Some(start) => format!("{} ({})", self.state, start.phase),
            None if self.failing && self.is_available => "failing".to_owned(),
            None => self.state.to_owned(),
        }
    }

    /// Returns its CPU and memory usage as table cells.
    pub(crate) fn usage(&self) -> [String; 2] {
        let cpu = self.cpu_percent.map(|percent| format!("{percent}%"));
        let memory = self.memory.map(|bytes| match self.declared_memory {
            0 => format_size(bytes),
            declared => format!("{}/{}", format_size(bytes), format_size(declared)),
        });
        [cpu, memory].map(|cell| cell.unwrap_or_else(dash))
    }
}

impl RevisionReport {
    /// Returns whether each stage has a ready replica, or gets one when a request needs it.
    pub(crate) fn is_serving(&self) -> bool {
        (self.awaits_start() && self.outage.is_none()) || self.stages.iter().all(|stage| stage.ready > 0)
    }

    /// Returns whether a rollout in place has stopped it.
    pub(crate) fn is_stopped(&self) -> bool {
        !self.awaits_start() && self.stages.iter().any(|stage| stage.replicas == 0)
    }

    /// Returns whether it has stopped because of its `idle_timeout`, and is not active again yet.
    pub(crate) fn awaits_start(&self) -> bool {
        self.activity.is_some_and(Activity::awaits_start)
    }

    /// Returns why its requests fail, if they wait for a start.
    fn start_problem(&self) -> Option<&str> {
        self.outage
            .as_deref()
            .filter(|_| self.activity.is_some_and(|it| !it.is_active()))
    }

    /// Formats the number of ready replicas of each stage, such as `decode 1/1  find 0/2`.
    pub fn readiness(&self) -> String {
        let stage = |stage: &StageReport| format!("{} {}/{}", stage.name, stage.ready, stage.replicas);
        self.stages.iter().map(stage).collect::<Vec<_>>().join("  ")
    }

    /// Returns one line for each replica that is not ready or not placed, and for each unreachable node.
    pub(crate) fn problems(&self) -> Vec<String> {
        let unready = self.replicas.iter().filter(|replica| !replica.is_available);
        let mut lines: Vec<_> = unready
            .map(|replica| {
                let ReplicaReport {
                    stage,
                    node,
                    state,
                    restarts,
                    last_error,
                    start,
                    ..
                } = replica;
                let number = replica.label();
                let why = match last_error {
                    Some(error) => format!(", started {} times: {}", restarts + 1, summarize_error(error)),
                    None => String::new(),
                };
                match start {
                    // Shorter, to leave room for its output.
                    Some(start) => format!("{stage} {number} on {node} is {start}{why}"),
                    None => format!("stage {stage} replica {number} on node {node} is {state}{why}"),
                }
            })
            .collect();
        lines.extend(self.unplaced.iter().cloned());
        lines.extend(self.unreachable.iter().map(UnreachableReport::to_line));
        lines
    }
}

impl UnreachableReport {
    fn new(node: &str, found: proto::UnreachableFrom) -> Self {
        Self {
            node: node.to_owned(),
            from: found.from,
            address: found.address,
            cause: found.cause,
        }
    }

    /// Returns whether requests of a revision would use this link.
    fn affects(&self, deployment: &Deployment) -> bool {
        let spec = &deployment.spec;
        let runs = |stage, node: &str| {
            deployment
                .request_targets()
                .any(|at| at.stage == stage && at.node.as_str() == node)
        };
        let mut first_stages = spec.routes.iter().filter_map(|route| route.first());
        match self.from.strip_prefix("agent/") {
            Some(agent) => spec
                .edges()
                .any(|(from, to)| runs(from, agent) && runs(to, &self.node)),
            None => first_stages.any(|stage| runs(stage, &self.node)),
        }
    }

    pub(crate) fn to_line(&self) -> String {
        let Self {
            node,
            from,
            address,
            cause,
        } = self;
        let from = from.replacen('/', " ", 1);
        sanitize(&format!(
            "node {node} is unreachable from {from}: {address}: {cause}"
        ))
    }
}

struct ReportedNode {
    report: NodeReport,
    workers: Vec<WorkerStatus>,
    templates: Vec<proto::TemplateStatus>,
}

fn reported_node(status: proto::NodeStatus) -> Option<Result<ReportedNode, ConvertError>> {
    let node = match Node::try_from(status.node?) {
        Ok(node) => node,
        Err(error) => return Some(Err(error)),
    };
    let workers = status
        .workers
        .into_iter()
        .map(WorkerStatus::try_from)
        .collect::<Result<_, _>>();
    Some(workers.map(|workers| {
        ReportedNode {
            report: NodeReport {
                unreachable: status
                    .unreachable
                    .into_iter()
                    .map(|found| UnreachableReport::new(node.id.as_str(), found))
                    .collect(),
                unreachable_from: status.unreachable_from,
                quic_links: status.quic_links,
                tcp_links: status.tcp_links,
                missing_features: status.missing_features,
                name: node.id.into(),
                health: node.health.name(),
                address: node.address,
                incarnation: node.incarnation.0,
                labels: node.labels,
                last_contact_ms: status.last_contact_ms,
                draining: node.draining,
                replicas: 0,
                leaving: 0,
                leaving_workers: Vec::new(),
                gpus: node
                    .capacity
                    .offered_gpus()
                    .map(|(_, gpu)| gpu.model.clone())
                    .collect(),
                gpu_numbers: node.capacity.offered_gpus().map(|(number, _)| number).collect(),
                gpu_use: status.gpu_use.iter().map(Into::into).collect(),
                unusable_gpus: node.capacity.unusable_gpus,
                cpus: f64::from(node.capacity.cpus) / f64::from(WHOLE_CPU),
                memory: node.capacity.memory,
                build: node.build,
            },
            workers,
            templates: status.templates,
        }
    }))
}

/// Returns the reports of the nodes with their numbers of replicas.
fn with_replica_counts(nodes: Vec<ReportedNode>, deployments: &[Deployment]) -> Vec<NodeReport> {
    let mut placed: BTreeMap<&str, BTreeSet<_>> = BTreeMap::new();
    for deployment in deployments {
        for at in &deployment.placements {
            let replica = (deployment.revision, at.stage, at.replica);
            placed.entry(at.node.as_str()).or_default().insert(replica);
        }
    }
    let counted = |node: ReportedNode| {
        let here = placed.remove(node.report.name.as_str()).unwrap_or_default();
        // A node that pauses keeps its requests, but cannot report that its workers are draining.
        let silence = node.report.last_contact_ms.map(Duration::from_millis);
        let may_have_requests = silence.is_some_and(|silence| silence <= MAX_PAUSE);
        let is_leaving = |worker: &&WorkerStatus| match worker.state {
            WorkerState::Draining => true,
            WorkerState::Starting | WorkerState::BackOff => false,
            WorkerState::Ready | WorkerState::Overdue | WorkerState::Replacing => {
                may_have_requests
                    && !here.contains(&(worker.stage.revision, worker.stage.stage, worker.replica))
            }
        };
        let leaving = node.workers.iter().filter(is_leaving);
        let leaving = Vec::from_iter(leaving.map(|worker| LeavingWorker::new(worker, deployments)));
        NodeReport {
            replicas: here.len().try_into().unwrap_or(u32::MAX),
            leaving: leaving.len().try_into().unwrap_or(u32::MAX),
            leaving_workers: leaving,
            ..node.report
        }
    };
    nodes.into_iter().map(counted).collect()
}

fn revision_report(
    deployment: &Deployment,
    status: proto::DeploymentStatus,
    nodes: &[ReportedNode],
) -> RevisionReport {
    let mut placements: Vec<&Placement> = deployment.placements.iter().collect();
    placements.sort_by_key(|&at| (at.stage, at.replica, at.rank.map(|it| (it.group, it.number)), at));
    let replicas: Vec<_> = placements
        .iter()
        .map(|placement| replica_report(deployment, placement, nodes))
        .collect();
    let reported = placements.iter().zip(&replicas);
    let available = BTreeSet::from_iter(reported.filter(|(_, it)| it.is_available).map(|(&at, _)| at));
    let ready = |stage: StageIndex| {
        let is_ready = |at: &&Placement| {
            at.stage == stage
                && at
                    .group_in(&deployment.placements)
                    .all(|rank| available.contains(rank))
        };
        // A replica that is being moved may be ready on two nodes.
        let ready = BTreeSet::from_iter(deployment.request_targets().filter(is_ready).map(|at| at.replica));
        ready.len().try_into().unwrap_or(u32::MAX)
    };
    let spec = &deployment.spec;
    let stage = |(index, stage): (StageIndex, &StageSpec)| StageReport {
        name: stage.name.clone(),
        replicas: deployment.replica_count(index),
        goal: status
            .goal
            .get(usize::from(index.0))
            .copied()
            .unwrap_or(stage.replicas),
        ready: ready(index),
        load: None,
        earlier_load: None,
        size_reason: status
            .size_reasons
            .get(usize::from(index.0))
            .filter(|text| !text.is_empty())
            .cloned(),
    };
    let traffic = |counts: proto::RevisionTraffic| TrafficReport {
        requests: counts.requests,
        errors: counts.errors,
        slow: counts.slow,
    };
    let unreachable = nodes.iter().flat_map(|node| &node.report.unreachable);
    let addresses = spec.routes.iter().map(|route| route.address().into_owned());
    let mut seen = BTreeSet::new();
    let may_stop = spec.idle_timeout.is_some() && deployment.phase == Phase::Serving;
    RevisionReport {
        unreachable: unreachable.filter(|it| it.affects(deployment)).cloned().collect(),
        templates: templates::reports(deployment, nodes),
        name: spec.name.to_string(),
        revision: deployment.revision.0,
        phase: deployment.phase.name(),
        reason: match &deployment.phase {
            Phase::Failed { reason } => Some(reason.clone()),
            _ => None,
        },
        routes: addresses.filter(|it| seen.insert(it.clone())).collect(),
        models: spec.models().into_iter().map(Into::into).collect(),
        images: ImageReport::list(spec),
        stages: deployment.stages().map(stage).collect(),
        weight: deployment.weight,
        activity: (may_stop || !deployment.activity.is_active()).then_some(deployment.activity),
        activity_reason: status.activity_reason,
        outage: status.outage,
        jobs: status.backlogs.into_iter().map(Into::into).collect(),
        job_problem: status.job_problem.as_deref().map(sanitize),
        load: None,
        advice: None,
        unplaced: status.unplaced,
        gpu_warnings: BTreeSet::new(),
        waits_for: Some(status.waits_for).filter(|text| !text.is_empty()),
        waits_for_promotion: status.waits_for_promotion,
        waits_for_requests: status.waits_for_requests,
        waits_for_gpus: status.waits_for_gpus,
        rollout: spec.rollout.clone(),
        step_timeout: spec.step_timeout(),
        traffic: traffic(status.traffic.unwrap_or_default()),
        traffic_in_rollout: status.traffic_in_rollout.map(traffic),
        replicas,
    }
}

fn replica_report(deployment: &Deployment, placement: &Placement, nodes: &[ReportedNode]) -> ReplicaReport {
    let node = nodes
        .iter()
        .find(|node| node.report.name == placement.node.as_str());
    let worker = node.and_then(|node| {
        node.workers.iter().find(|worker| {
            worker.stage.revision == deployment.revision
                && worker.stage.stage == placement.stage
                && worker.replica == placement.replica
        })
    });
    let is_up = node.is_some_and(|node| node.report.health == NodeHealth::Up.name());
    let state = match worker {
        _ if !is_up => UNKNOWN,
        Some(worker) => worker.state.name(),
        None => PLACED,
    };
    let stage = deployment.spec.stage(placement.stage);
    let usage = worker.and_then(|worker| worker.usage);
    ReplicaReport {
        stage: stage.map_or_else(|| placement.stage.to_string(), |stage| stage.name.clone()),
        replica: placement.replica.0,
        rank: placement.rank.map(|rank| rank.number),
        node: placement.node.to_string(),
        gpus: placement.gpus.clone(),
        state,
        pid: worker.and_then(|worker| worker.pid),
        restarts: worker.map_or(0, |worker| worker.restarts),
        failed_starts: worker.map_or(0, |worker| worker.failed_starts),
        failing: is_up && worker.is_some_and(|worker| worker.failing.is_some()),
        flaky: is_up && worker.is_some_and(|worker| worker.flaky),
        warnings: worker.map(|worker| worker.warnings.clone()).unwrap_or_default(),
        unused_gpus: worker
            .map(|worker| worker.unused_gpus.clone())
            .unwrap_or_default(),
        last_error: worker.and_then(|worker| worker.last_error.clone()),
        start: worker
            .and_then(|worker| worker.start.as_ref())
            .filter(|_| is_up)
            .map(StartReport::from),
        memory: usage.map(|usage| usage.memory_bytes),
        declared_memory: stage.map_or(0, |stage| stage.needs.memory),
        cpu_percent: usage.map(|usage| usage.cpu_percent),
        is_available: is_up && worker.is_some_and(|worker| worker.state.is_available()),
    }
}

#[cfg(test)]
pub(crate) mod tests;
