//! The replicated state and the commands that change it.
//!
//! This module is pure: it uses no clock, randomness or I/O. Every member applies the same commands in the
//! same order and must reach the same state. A change of behaviour here also changes the effect of entries
//! that are already in the log.

pub mod apply;
pub mod command;
pub mod format;
pub mod model;
#[cfg(test)]
mod stored_fields;

pub use apply::adopt::commands_to_adopt;
pub use apply::apply;
pub(crate) use apply::revisions::{check_routes, rollback_target};
pub use command::{Command, Dedup, Origin, PlacementsByNode, Proposal, Refusal, Reply, Step};
pub use format::{Format, FormatError, Formats};
pub use model::audit::{Audit, AuditEntry};
pub use model::revision_log::{DeploymentHistory, Outcome, RevisionRecord};
pub use model::tokens::{NewToken, Peer, TokenProblem, TokenUse, Tokens};
pub use model::{Model, Rollout};
