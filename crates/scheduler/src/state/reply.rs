//! Replies to commands. The state stores them, so the meaning of a field must never change.

use mosec_tls::{PeerIdentity, TlsError};
use mosec_types::{Incarnation, KeyName, NodeId, PipelineName, Revision, Scope, SecretName};
use serde::{Deserialize, Serialize};

use super::limits::{MAX_NAMES, MAX_SECRETS, MAX_TOKENS};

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
    #[error("model {model:?} is already served by pipeline {pipeline}: choose another name in `models`")]
    ModelTaken { model: String, pipeline: PipelineName },
    #[error("there is no pipeline {0}")]
    UnknownPipeline(PipelineName),
    #[error("there is no revision {0}")]
    UnknownRevision(Revision),
    #[error("revision {revision} of pipeline {pipeline} is not in its history: choose one of {known}")]
    #[serde(rename = "forgotten_revision")]
    NotInRevisionLog {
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
    #[error(
        "node {node} is {health} and has {replicas} replicas: drain it and stop its agent first, which the cluster may take a few seconds to notice"
    )]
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
    #[error("this identity of {} was revoked", .0.0.account())]
    Revoked(Peer),
    #[error(
        "a newer key of {} exists, and only the newest one can renew: if it is not yours, run `mosectl revoke {}`; in \
         both cases, join again with a token",
        .0.0, .0.0.account()
    )]
    KeyReplaced(Peer),
    #[error(
        "member {member} uses the identity {account}: run `mosectl cluster remove {member}`, which also revokes it"
    )]
    MemberIdentity { account: String, member: u64 },
    #[error(
        "the cluster already has the maximum of {0} revoked names: lock others out with `mosectl ca rotate`"
    )]
    TooManyRevocations(usize),
    #[error("write {seq} of this client is older than its last write {last}")]
    StaleWrite { seq: u64, last: u64 },
    #[error("secret {name} {problem}")]
    Secret {
        name: SecretName,
        problem: SecretProblem,
    },
    #[error("pipeline {0} has no serving revision to restart: deploy it")]
    NotServing(PipelineName),
    #[error(
        "revision {revision} of pipeline {pipeline} is rolling out: wait until it serves, or run `mosectl rollout abort {pipeline}`"
    )]
    RolloutInProgress {
        pipeline: PipelineName,
        revision: Revision,
    },
}

/// Reason for rejecting a token. In error messages, the text follows `token <ID>`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum TokenProblem {
    #[error("is not known to this cluster")]
    Unknown,
    #[error("has a different secret")]
    WrongSecret,
    #[error("was revoked by {by:?}")]
    Revoked { by: String },
    #[error("expired {} ago", mosec_types::text::describe_time(ago_s.saturating_mul(1000)))]
    Expired {
        // The stored state uses this name, although the unit is seconds.
        #[serde(rename = "ago_ms", alias = "ago_s")]
        ago_s: u64,
    },
    #[error("is used up (uses: {uses}, last used by: {last})")]
    UsedUp { uses: u32, last: String },
    #[error("has the role {role}, expected {expected}")]
    WrongRole { role: String, expected: String },
    #[error("is for the name {name}, not for {found}")]
    WrongName { name: NodeId, found: NodeId },
    #[error("is for the names {prefix}*, not for {found}: set such a --name")]
    WrongPrefix { prefix: String, found: NodeId },
    #[error("does not set a name: choose one to join with")]
    NoName,
    #[error("cannot be used because the name {0} is taken: to rejoin, create a token with --name {0}")]
    NameTaken(String),
    #[error("cannot be used: all {MAX_NAMES} names are taken until the first of their certificates expires")]
    TooManyNames,
    #[error("cannot be created: the cluster already has the maximum of {MAX_TOKENS} tokens")]
    TooMany,
    #[error("already exists")]
    Exists,
    #[error("has the unknown role {0:?}")]
    #[serde(rename = "no_role")]
    UnknownRole(String),
}

/// Reason for rejecting a change or a use of a secret. In error messages, the text follows `secret <name>`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum SecretProblem {
    #[error("does not exist: `mosectl secret list` shows the names")]
    Unknown,
    #[error("does not exist: create it with `mosectl secret set`")]
    Missing,
    #[error("cannot be created: the cluster already has the maximum of {MAX_SECRETS} secrets")]
    TooMany,
    #[error(
        "is used by {pipelines}: delete these pipelines or deploy them without it, and wait until their old workers have stopped"
    )]
    InUse { pipelines: String },
    #[error("is used by {pipelines}: include them in --pipelines")]
    ScopeTooNarrow { pipelines: String },
    #[error("cannot be given to pipelines outside your scope {limit}: set --pipelines to a part of it")]
    ScopeTooWide { limit: Scope },
    #[error("belongs to pipelines outside your scope {limit}: choose another name, or ask an admin")]
    OutsideLimit { limit: Scope },
    #[error(
        "is only for the pipelines {scope}, not for {pipeline}: its owner can add the pipeline with `mosectl secret set \
         --keep-value --pipelines`"
    )]
    OtherPipelines { pipeline: PipelineName, scope: Scope },
    #[error(
        "names no pipelines, so a limited deployer may not use it: an admin can allow {0} with `mosectl secret set \
         --keep-value --pipelines`"
    )]
    NoScope(PipelineName),
}

impl SecretProblem {
    pub(super) fn of(self, name: &SecretName) -> Refusal {
        Refusal::Secret {
            name: name.clone(),
            problem: self,
        }
    }
}

/// Role and name in a certificate, serialized as one string.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Peer(pub PeerIdentity);

impl From<Peer> for String {
    fn from(Peer(peer): Peer) -> Self {
        peer.to_string()
    }
}

impl TryFrom<String> for Peer {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
            .map(Self)
            .map_err(|error: TlsError| error.to_string())
    }
}
