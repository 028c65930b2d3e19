//! Commands that change the state, and their replies. Both are stored in the log, so the meaning of a field
//! must never change.

use std::collections::BTreeMap;
use std::sync::Arc;

use mosec_types::topology::{NodeHealth, Phase, Placement};
use mosec_types::{
    ApiKey, Capacity, HistoryId, Incarnation, KeyName, NodeId, PipelineName, PipelineSpec, ReplicaId,
    Revision, StageIndex,
};
use serde::{Deserialize, Serialize};

use super::format::Format;
use crate::state::model::tokens::{NewToken, Peer, TokenProblem, TokenUse};

/// A command as it is proposed and logged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    pub command: Command,
    /// Set for writes that a client may repeat.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dedup: Option<Dedup>,
}

impl From<Command> for Proposal {
    fn from(command: Command) -> Self {
        Self { command, dedup: None }
    }
}

/// A client's sequence number for one of its writes, used to detect repeated writes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dedup {
    pub client: String,
    pub seq: u64,
}

/// The user who requested a change, and the time. Commands for join tokens use the time to check expiry.
/// Otherwise, this information is only displayed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Origin {
    /// Name in the caller's certificate. Empty if the connection was plain text.
    pub by: String,
    /// Milliseconds since 1970, from the clock of the leader that proposed the command.
    pub at_unix_ms: u64,
}

/// One change of the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
    /// Registers a node that has started or restarted, and marks it as up.
    RegisterNode {
        id: NodeId,
        incarnation: Incarnation,
        address: String,
        labels: BTreeMap<String, String>,
        #[serde(default)]
        capacity: Capacity,
        /// Build version of the node's agent.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        build: Option<String>,
    },
    /// Changes a node's health after its lease expired or was renewed. Has no effect if another incarnation
    /// has registered since.
    MarkNode {
        node: NodeId,
        incarnation: Incarnation,
        health: NodeHealth,
    },
    /// Deploys a new revision. Its number is the version that this command creates. If another revision of
    /// the pipeline is still rolling out, that rollout ends.
    Deploy {
        spec: Arc<PipelineSpec>,
        healthy_deadline_ms: u64,
        #[serde(default)]
        origin: Origin,
    },
    /// Deploys the specification of revision `to` again. If `to` is `None`, uses the revision that served
    /// before the current one.
    Rollback {
        pipeline: PipelineName,
        to: Option<Revision>,
        healthy_deadline_ms: u64,
        origin: Origin,
        /// Skips the canary and all waiting times, and only waits for replicas to become ready. If false, the
        /// rollout follows the specification, including its canary.
        #[serde(default, alias = "at_once", skip_serializing_if = "is_false")]
        skip_canary: bool,
    },
    /// Places a revision's replicas. Has no effect if anything changed since version `based_on`.
    SetPlacement {
        revision: Revision,
        places: PlacementsByNode,
        /// If set, `places` replaces only these placements, and the revision keeps its others.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        instead_of: Option<PlacementsByNode>,
        based_on: u64,
    },
    /// Advances a rollout by one step: sets the phase, replicas and traffic share of the new revision, and
    /// the replicas that the serving revision keeps. Has no effect if anything changed since version
    /// `based_on`.
    Advance {
        revision: Revision,
        step: Step,
        based_on: u64,
    },
    /// Ends a rollout: the revision either serves and replaces its predecessor, or has failed.
    SetPhase { revision: Revision, phase: Phase },
    /// Promotes a pipeline's canary. Rejected if `revision` is not the one that is rolling out.
    Promote {
        pipeline: PipelineName,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        revision: Option<Revision>,
        origin: Origin,
    },
    /// Aborts a pipeline's rollout: the serving revision receives all requests again. Rejected if `revision`
    /// is not the one that is rolling out.
    Abort {
        pipeline: PipelineName,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        revision: Option<Revision>,
        origin: Origin,
    },
    /// Sets the number of replicas of a pipeline's stages, by stage name.
    Scale {
        pipeline: PipelineName,
        replicas: BTreeMap<String, u32>,
        origin: Origin,
    },
    /// Sets the traffic share of a pipeline's canary, in percent. Rejected if `revision` is not the one that
    /// is rolling out.
    SetTraffic {
        pipeline: PipelineName,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        revision: Option<Revision>,
        weight: u32,
        origin: Origin,
    },
    /// Moves all replicas off a node, or allows replicas on it again.
    DrainNode {
        node: NodeId,
        draining: bool,
        origin: Origin,
    },
    /// Removes a node that has stopped.
    RemoveNode { node: NodeId, origin: Origin },
    /// Removes a node that has been down for a long time. Has no effect if the node has registered again or
    /// has replicas.
    ForgetNode { node: NodeId, incarnation: Incarnation },
    /// Removes every revision of a pipeline.
    Delete {
        pipeline: PipelineName,
        #[serde(default)]
        origin: Origin,
    },
    /// Creates a join token. Only a hash of its secret is stored.
    CreateToken { token: Box<NewToken>, origin: Origin },
    /// Joins the cluster with a token. If the same key joins again, this does not count as another use and
    /// returns the same reply.
    UseToken { usage: Box<TokenUse>, origin: Origin },
    /// Extends the reservation of a name, because its certificate was renewed.
    ReserveName { peer: Peer, until_unix_ms: u64 },
    /// Revokes a join token.
    RevokeToken { id: String, origin: Origin },
    /// Creates an API key.
    CreateKey { key: Box<ApiKey>, origin: Origin },
    /// Deletes an API key.
    DeleteKey { name: KeyName, origin: Origin },
    /// Sets the number of gateways that share the limits of API keys.
    CountGateways { count: u32 },
    /// Records a new member in the audit trail. Raft's own entries change the membership.
    AddMember {
        member: u64,
        address: String,
        origin: Origin,
    },
    /// Records a removed member in the audit trail, and prevents its number from being reused.
    RemoveMember { member: u64, origin: Origin },
    /// Allows commands and state to use this format. The leader proposes it after every member has reported
    /// that it supports the format.
    RaiseFormat { to: Format },
    /// Sets the ID of this log. Has no effect if the log already has one.
    BeginHistory { id: HistoryId },
    /// Adopts a revision of a lost control plane, whose workers are still running. A revision with many
    /// placements takes several commands: the first one adds the revision, and the others add placements.
    Adopt {
        revision: Revision,
        spec: Arc<PipelineSpec>,
        phase: Phase,
        weight: u32,
        /// Current number of replicas of each stage.
        replicas: Vec<u32>,
        /// Number of replicas of each scaled stage. It overrides the number in the specification.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        scale: BTreeMap<StageIndex, u32>,
        places: PlacementsByNode,
        healthy_deadline_ms: u64,
        origin: Origin,
    },
    /// Replaces the history of a lost control plane. Gateways and agents that still follow that history then
    /// follow this control plane.
    AcceptHistory {
        replaces: HistoryId,
        /// Last known version of the replaced history.
        last_version: u64,
        origin: Origin,
    },
}

/// Returns whether `flag` is false. Such fields are not serialized, because earlier builds do not know them.
pub(super) fn is_false(flag: &bool) -> bool {
    !flag
}

/// The changes that one step of a rollout makes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// `Starting`, `Canary` or `Rolling`.
    pub phase: Phase,
    /// Percentage of requests that the new revision receives.
    pub weight: u32,
    /// Replicas of each stage of the new revision, in stage order.
    pub replicas: Vec<u32>,
    /// Replicas of each stage of the serving revision, which receives the remaining requests.
    pub predecessor: Vec<u32>,
}

/// Placements, grouped by node and stage so that hundreds of them fit into one log entry.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PlacementsByNode(BTreeMap<NodeId, BTreeMap<StageIndex, Vec<PlacedReplica>>>);

/// A replica on a node, and the GPUs that it may use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
enum PlacedReplica {
    Plain(ReplicaId),
    OnGpus(ReplicaId, Vec<u32>),
}

impl FromIterator<Placement> for PlacementsByNode {
    fn from_iter<I: IntoIterator<Item = Placement>>(placements: I) -> Self {
        let mut places = Self::default();
        for placement in placements {
            let Placement {
                stage,
                replica,
                node,
                gpus,
            } = placement;
            let place = if gpus.is_empty() {
                PlacedReplica::Plain(replica)
            } else {
                PlacedReplica::OnGpus(replica, gpus)
            };
            places
                .0
                .entry(node)
                .or_default()
                .entry(stage)
                .or_default()
                .push(place);
        }
        places
    }
}

impl PlacementsByNode {
    /// Returns the placements, sorted by stage and replica.
    pub fn to_placements(&self) -> Vec<Placement> {
        let mut placements = Vec::new();
        for (node, stages) in &self.0 {
            for (&stage, replicas) in stages {
                placements.extend(replicas.iter().map(|place| {
                    let (replica, gpus) = match place {
                        PlacedReplica::Plain(replica) => (*replica, Vec::new()),
                        PlacedReplica::OnGpus(replica, gpus) => (*replica, gpus.clone()),
                    };
                    Placement {
                        stage,
                        replica,
                        node: node.clone(),
                        gpus,
                    }
                }));
            }
        }
        placements.sort();
        placements
    }

    /// Returns the size as JSON, the encoding used in the log.
    pub(crate) fn json_len(&self) -> usize {
        serde_json::to_vec(self).map_or(usize::MAX, |json| json.len())
    }
}

/// The result of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// The command was applied. `version` includes the change.
    Done {
        version: u64,
    },
    /// The command created a revision.
    Deployed {
        revision: Revision,
    },
    /// A join token was used. Its user gets a certificate with this identity.
    Joined {
        peer: Peer,
    },
    /// The command's condition no longer held, or it changed nothing.
    #[serde(alias = "void")]
    Unchanged,
    Refused(Refusal),
}

/// Reason for rejecting a command. It is the same on every member. The stored state contains the
/// serialized names, so they must not change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Refusal {
    #[error("incarnation {offered} of node {node} is older than the registered incarnation {current}")]
    StaleIncarnation {
        node: NodeId,
        offered: Incarnation,
        current: Incarnation,
    },
    #[error("the cluster already has the maximum of {0} nodes")]
    TooManyNodes(usize),
    #[error("path {path:?} is already used by pipeline {pipeline}")]
    RouteTaken { path: String, pipeline: PipelineName },
    #[error("there is no pipeline {0}")]
    UnknownPipeline(PipelineName),
    #[error("there is no revision {0}")]
    UnknownRevision(Revision),
    #[error("revision {revision} of pipeline {pipeline} is not in its history: choose one of {known}")]
    #[serde(rename = "forgotten_revision")]
    NotInHistory {
        pipeline: PipelineName,
        revision: Revision,
        known: String,
    },
    #[error("pipeline {0} has no earlier revision that served: choose a revision by number")]
    #[serde(rename = "nothing_before")]
    NoPreviousRevision(PipelineName),
    #[error("revision {revision} of pipeline {pipeline} is already {outcome}")]
    #[serde(rename = "already_there")]
    AlreadyActive {
        pipeline: PipelineName,
        revision: Revision,
        outcome: String,
    },
    #[error("revision {revision} is {phase}, not rolling out")]
    #[serde(rename = "not_starting")]
    RevisionNotRollingOut { revision: Revision, phase: String },
    #[error("pipeline {0} has no rollout in progress")]
    NoRollout(PipelineName),
    #[error("revision {revision} of pipeline {pipeline} is not rolling out: revision {current} is")]
    OtherRollout {
        pipeline: PipelineName,
        revision: Revision,
        current: Revision,
    },
    #[error(
        "cannot {what} revision {revision} of pipeline {pipeline}: it is not a canary or is already promoted (phase: {phase})"
    )]
    NoCanary {
        pipeline: PipelineName,
        revision: Revision,
        phase: String,
        what: String,
    },
    #[error("pipeline {pipeline} has no stage {stage}: choose one of {known}")]
    UnknownStage {
        pipeline: PipelineName,
        stage: String,
        known: String,
    },
    #[error(
        "stage {stage} has {most} sets of environment variables, too few for {wanted} replicas: add sets to env"
    )]
    TooFewEnvironments { stage: String, most: usize, wanted: u32 },
    #[error("expected at most {most} replicas in total, found {found}")]
    TooManyReplicas { found: u64, most: u64 },
    #[error("there is no node {0}")]
    UnknownNode(NodeId),
    #[error("node {node} is {health} and has {replicas} replicas: drain it and stop its agent first")]
    NodeInUse {
        node: NodeId,
        health: String,
        replicas: usize,
    },
    #[error("token {id} {problem}")]
    Token { id: String, problem: TokenProblem },
    #[error("key {0} already exists: choose another name, or run `mosectl key delete {0}` first")]
    KeyExists(KeyName),
    #[error("there is no key {0}: `mosectl key list` shows the names")]
    UnknownKey(KeyName),
    #[error("the cluster already has the maximum of {0} keys: delete unused or expired ones")]
    TooManyKeys(usize),
    #[error(
        "revision {revision} of pipeline {pipeline} has the same number as a revision of the former history: \
         run `mosectl delete {pipeline}` first"
    )]
    NumberTaken {
        revision: Revision,
        pipeline: PipelineName,
    },
    #[error("write {seq} of this client is older than its last write {last}")]
    StaleWrite { seq: u64, last: u64 },
}
