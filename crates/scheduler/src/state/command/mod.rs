//! Commands that change the state, with their audit texts and formats. The log stores them, so the meaning of a
//! field must never change.

mod placements;
mod secrets;

use std::collections::BTreeMap;
use std::sync::Arc;

use mosec_tls::Fingerprint;
use mosec_types::topology::{NodeHealth, Phase, Placement};
use mosec_types::{
    ApiKey, Capacity, HistoryId, Incarnation, KeyName, NodeId, PipelineName, PipelineSpec, Revision,
    RotationStep, Scope, SecretName, StageIndex,
};
use serde::{Deserialize, Serialize};

pub use self::placements::PlacementsByNode;
pub use self::secrets::{Rekeyed, ScopeChange, SecretChange};
use super::format::{FIFTH, FIRST, FOURTH, Format, SECOND, SIXTH, THIRD, spec_format};
use super::model::audit::Origin;
use super::model::identities::CertificateRecord;
use super::model::is_false;
use super::model::scaling::ScalingDecision;
use super::model::tokens::{NewToken, TokenUse};
use super::reply::Peer;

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
        /// Whether the user is a limited deployer. Such users may only use secrets that have a scope.
        #[serde(default, skip_serializing_if = "is_false")]
        is_limited: bool,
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
        #[serde(default, skip_serializing_if = "is_false")]
        is_limited: bool,
    },
    /// Deploys the specification of the serving revision again, with its scale. Rejected during a rollout.
    Restart {
        pipeline: PipelineName,
        healthy_deadline_ms: u64,
        origin: Origin,
        is_limited: bool,
        /// Lets this rollout stop the serving revision first.
        #[serde(default, skip_serializing_if = "is_false")]
        in_place: bool,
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
    /// Gives replicas a second placement, which replaces their first one when it is ready. Has no effect if anything
    /// changed since version `based_on`.
    MoveReplicas {
        targets: BTreeMap<Revision, Vec<Placement>>,
        based_on: u64,
        origin: Origin,
    },
    /// Advances a rollout by one step: sets the phase, replicas and traffic share of the new revision, and
    /// the replicas that the serving revision keeps. Has no effect if anything changed since version
    /// `based_on`.
    Advance {
        revision: Revision,
        step: Step,
        based_on: u64,
    },
    /// Starts, stops or resizes a serving revision. Has no effect if anything changed since version `based_on`.
    Autoscale {
        decision: ScalingDecision,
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
    /// Records that the agent of a node leaves when it stops. Has no effect on another incarnation.
    MarkTemporary { node: NodeId, incarnation: Incarnation },
    /// Drains a node whose agent stops, or removes it if the agent has stopped. Has no effect on another incarnation.
    Leave {
        node: NodeId,
        incarnation: Incarnation,
        has_stopped: bool,
    },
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
    /// Records a certificate. With `renews`, it is about to be issued, and rejected unless that one may renew. Without,
    /// it is in use, possibly by a `member`.
    RecordCertificate {
        certificate: Box<CertificateRecord>,
        renews: Option<Box<CertificateRecord>>,
        member: Option<u64>,
        at_unix_ms: u64,
    },
    /// Revokes all identities of an account, or those that were created until a time that a former history has set.
    Revoke {
        account: String,
        until_unix_ms: Option<u64>,
        origin: Origin,
    },
    /// Revokes the identity of a removed member.
    RevokeMember { member: u64, origin: Origin },
    /// Takes a step in the replacement of the certificate authority.
    SetAuthorities {
        authorities: Vec<String>,
        step: RotationStep,
        origin: Origin,
    },
    /// Revokes a join token.
    RevokeToken { id: String, origin: Origin },
    /// Creates an API key.
    CreateKey { key: Box<ApiKey>, origin: Origin },
    /// Deletes an API key.
    DeleteKey { name: KeyName, origin: Origin },
    /// Creates or changes a secret. The version of its value is the version that this command creates.
    SetSecret {
        change: Box<SecretChange>,
        origin: Origin,
    },
    /// Deletes a secret that no revision uses. `limit` is the scope of a limited deployer.
    DeleteSecret {
        name: SecretName,
        limit: Option<Scope>,
        origin: Origin,
    },
    /// Replaces ciphertexts with those of another key.
    RekeySecrets { values: Vec<Rekeyed>, origin: Origin },
    /// Sets the number of gateways that share the limits of API keys.
    CountGateways { count: u32 },
    /// Updates the list of gateways. `builds` has the build of each new or changed gateway by name, and `None` for each
    /// one that has left.
    RecordGateways {
        builds: BTreeMap<String, Option<String>>,
    },
    /// Records in the audit trail that a gateway has changed the job store for a user.
    ChangeJobs { action: String, origin: Origin },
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

// The matches in `audit_action` and `format` name every command, so that each new one needs a decision.
impl Command {
    /// Returns the origin of this command and a one-line description for the audit trail. Returns `None` for
    /// commands that users do not request directly.
    pub fn audit_action(&self) -> Option<(&Origin, String)> {
        match self {
            Self::RegisterNode { .. }
            | Self::MarkNode { .. }
            | Self::ForgetNode { .. }
            | Self::MarkTemporary { .. }
            | Self::Leave { .. }
            | Self::ReserveName { .. }
            | Self::RecordCertificate { .. }
            | Self::CountGateways { .. }
            | Self::RecordGateways { .. }
            | Self::SetPlacement { .. }
            | Self::Autoscale { .. }
            | Self::Advance { .. }
            | Self::SetPhase { .. }
            | Self::RaiseFormat { .. }
            | Self::BeginHistory { .. }
            | Self::Adopt { .. } => None,
            Self::AcceptHistory { replaces, origin, .. } => {
                Some((origin, format!("replace history {replaces}")))
            }
            Self::Deploy { spec, origin, .. } => {
                let replicas: u64 = spec.stages.iter().map(|stage| u64::from(stage.replicas)).sum();
                let stages = spec.stages.len();
                let action = format!("deploy {} (stages: {stages}, replicas: {replicas})", spec.name);
                Some((origin, action))
            }
            Self::Rollback {
                pipeline, to, origin, ..
            } => {
                let to = to.map_or_else(
                    || "the previous revision".into(),
                    |revision| format!("revision {revision}"),
                );
                Some((origin, format!("roll {pipeline} back to {to}")))
            }
            Self::Promote { pipeline, origin, .. } => {
                Some((origin, format!("promote the canary of {pipeline}")))
            }
            Self::Abort { pipeline, origin, .. } => {
                Some((origin, format!("abort the rollout of {pipeline}")))
            }
            Self::Scale {
                pipeline,
                replicas,
                origin,
            } => {
                let stages = replicas.iter().map(|(stage, count)| format!("{stage}={count}"));
                let stages = stages.collect::<Vec<_>>().join(" ");
                Some((origin, format!("scale {pipeline} {stages}")))
            }
            Self::SetTraffic {
                pipeline,
                weight,
                origin,
                ..
            } => Some((
                origin,
                format!("send {weight} % of the requests of {pipeline} to its canary"),
            )),
            Self::DrainNode {
                node,
                draining,
                origin,
            } => {
                let what = if *draining { "drain" } else { "undrain" };
                Some((origin, format!("{what} node {node}")))
            }
            Self::MoveReplicas { targets, origin, .. } => {
                let count: usize = targets.values().map(Vec::len).sum();
                Some((origin, format!("rebalance the nodes (moves: {count})")))
            }
            Self::RemoveNode { node, origin } => Some((origin, format!("remove node {node}"))),
            Self::Delete { pipeline, origin } => Some((origin, format!("delete {pipeline}"))),
            Self::CreateToken { token, origin } => Some((origin, format!("create {token}"))),
            Self::UseToken { usage, origin } => Some((origin, format!("join with token {}", usage.id))),
            Self::Revoke { account, origin, .. } => Some((origin, format!("revoke {account}"))),
            Self::RevokeMember { member, origin } => {
                Some((origin, format!("revoke the identity of member {member}")))
            }
            Self::SetAuthorities {
                authorities,
                step,
                origin,
            } => {
                let what = match (authorities.len(), step) {
                    (1, _) => "trust only",
                    (_, RotationStep::Trust) => "also trust",
                    (_, RotationStep::Renew) => "sign with",
                    (_, RotationStep::RenewMembers) => "renew the members with",
                };
                let new = authorities.last().and_then(|pem| Fingerprint::of_pem(pem).ok());
                let new = new.map(|new| new.to_string()).unwrap_or_default();
                Some((origin, format!("{what} the CA {new:.16}")))
            }
            Self::ChangeJobs { action, origin } => Some((origin, action.clone())),
            Self::RevokeToken { id, origin } => Some((origin, format!("revoke token {id}"))),
            Self::CreateKey { key, origin } => Some((origin, format!("create {key}"))),
            Self::DeleteKey { name, origin } => Some((origin, format!("delete key {name}"))),
            Self::Restart { pipeline, origin, .. } => Some((origin, format!("restart {pipeline}"))),
            Self::SetSecret { change, origin } => Some((origin, change.to_string())),
            Self::DeleteSecret { name, origin, .. } => Some((origin, format!("delete secret {name}"))),
            Self::RekeySecrets { values, origin } => {
                let key = values.first().map_or("", |first| &first.value.key);
                Some((
                    origin,
                    format!("encrypt secrets with key {key} (values: {})", values.len()),
                ))
            }
            Self::AddMember {
                member,
                address,
                origin,
            } => Some((origin, format!("add member {member} at {address}"))),
            Self::RemoveMember { member, origin } => Some((origin, format!("remove member {member}"))),
        }
    }

    /// Returns the lowest format that can represent this command.
    pub fn format(&self) -> Format {
        match self {
            Self::MoveReplicas { .. } => SIXTH,
            Self::CreateKey { key, .. } if key.tokens.is_some() => SIXTH,
            Self::CreateKey { key, .. } if key.jobs_of.is_some() => FIFTH,
            Self::ChangeJobs { .. } => FIFTH,
            Self::Restart { in_place: true, .. } | Self::RecordGateways { .. } => FOURTH,
            Self::RegisterNode { capacity, .. } if !capacity.unusable_gpus.is_empty() => THIRD,
            Self::Deploy { is_limited: true, .. }
            | Self::Rollback { is_limited: true, .. }
            | Self::Autoscale { .. }
            | Self::Restart { .. }
            | Self::MarkTemporary { .. }
            | Self::Leave { .. }
            | Self::SetSecret { .. }
            | Self::DeleteSecret { .. }
            | Self::RekeySecrets { .. }
            | Self::RecordCertificate { .. }
            | Self::Revoke { .. }
            | Self::RevokeMember { .. }
            | Self::SetAuthorities { .. } => THIRD,
            Self::CreateToken { token, .. } if token.pipelines.is_some() => THIRD,
            Self::CreateToken { token, .. } if token.name_prefix.is_some() || token.is_unlimited() => THIRD,
            Self::UseToken { usage, .. } if usage.issuer.is_some() => THIRD,
            Self::CreateKey { key, .. } if key.pipelines.is_some() => THIRD,
            Self::RegisterNode { build: Some(_), .. }
            | Self::ForgetNode { .. }
            | Self::ReserveName { .. }
            | Self::CreateKey { .. }
            | Self::DeleteKey { .. }
            | Self::CountGateways { .. }
            | Self::AddMember { .. }
            | Self::RemoveMember { .. }
            | Self::BeginHistory { .. }
            | Self::AcceptHistory { .. } => SECOND,
            Self::Deploy { spec, .. } => spec_format(spec),
            Self::Adopt { spec, .. } => spec_format(spec).max(SECOND),
            Self::Rollback {
                skip_canary: true, ..
            } => SECOND,
            Self::UseToken { usage, .. } if usage.cert_ttl_ms.is_some() => SECOND,
            Self::SetPlacement {
                instead_of: Some(_), ..
            } => SECOND,
            Self::Promote {
                revision: Some(_), ..
            }
            | Self::Abort {
                revision: Some(_), ..
            }
            | Self::SetTraffic {
                revision: Some(_), ..
            } => SECOND,
            // Later records may use the new format, so a member without support for it must stop here.
            Self::RaiseFormat { to } => *to,
            Self::RegisterNode { build: None, .. }
            | Self::MarkNode { .. }
            | Self::Rollback {
                skip_canary: false, ..
            }
            | Self::SetPlacement { instead_of: None, .. }
            | Self::Advance { .. }
            | Self::SetPhase { .. }
            | Self::Promote { revision: None, .. }
            | Self::Abort { revision: None, .. }
            | Self::SetTraffic { revision: None, .. }
            | Self::Scale { .. }
            | Self::DrainNode { .. }
            | Self::RemoveNode { .. }
            | Self::Delete { .. }
            | Self::CreateToken { .. }
            | Self::UseToken { .. }
            | Self::RevokeToken { .. } => FIRST,
        }
    }

    /// Returns the command without fields that `current` does not contain, if the cluster can work without
    /// them.
    pub fn adapted_to(mut self, current: Format) -> Self {
        if current < THIRD
            && let Self::RegisterNode { capacity, .. } = &mut self
        {
            // The gaps remain, so the GPUs are still avoided.
            capacity.unusable_gpus.clear();
        }
        // The limit only concerns secrets, which earlier formats do not have.
        match &mut self {
            Self::Deploy { is_limited, .. } | Self::Rollback { is_limited, .. } if current < THIRD => {
                *is_limited = false
            }
            // The certificate is recorded when it is first used in a later format.
            Self::UseToken { usage, .. } if current < THIRD => usage.issuer = None,
            _ => {}
        }
        // Engines can be deployed during an upgrade. They then behave as in the earlier release.
        if current == SECOND
            && let Self::Deploy { spec, .. } | Self::Adopt { spec, .. } = &mut self
        {
            let stages = &mut Arc::make_mut(spec).stages;
            for engine in stages.iter_mut().filter_map(|stage| stage.engine.as_mut()) {
                engine.rules = Default::default();
            }
        }
        if current >= SECOND {
            return self;
        }
        match &mut self {
            Self::RegisterNode { build, .. } => *build = None,
            // Without the lifetime, the name has no expiry until its certificate is renewed under a later
            // format.
            Self::UseToken { usage, .. } => usage.cert_ttl_ms = None,
            // Earlier builds cannot skip the canary. The rollback then follows its specification, and
            // users can promote the canary.
            Self::Rollback { skip_canary, .. } => *skip_canary = false,
            // Earlier builds find the rollout by its pipeline. Without the revision, users can control
            // rollouts during an upgrade, too.
            Self::Promote { revision, .. }
            | Self::Abort { revision, .. }
            | Self::SetTraffic { revision, .. } => *revision = None,
            _ => {}
        }
        self
    }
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

#[cfg(test)]
mod tests;
