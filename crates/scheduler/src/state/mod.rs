//! The replicated state and the commands that change it.
//!
//! This module is pure: it uses no clock, randomness or I/O. Every member applies the same commands in the
//! same order and must reach the same state. A change of behaviour here also changes the effect of entries
//! that are already in the log.
//!
//! Each module uses only those before it: `limits`, `format`, `reply`, `model` (the state), `command`, `apply`.

mod apply;
mod command;
pub mod format;
pub mod limits;
pub mod model;
mod reply;
#[cfg(test)]
mod stored_fields;
#[cfg(test)]
mod stored_settings;

pub use apply::adopt::commands_to_adopt;
pub use apply::apply;
pub use apply::identities::member_account;
pub use apply::revisions::{check_routes, restart_target, rollback_target};
pub use apply::secrets::check_secrets;
pub use command::{Command, Dedup, PlacementsByNode, Proposal, Rekeyed, ScopeChange, SecretChange, Step};
pub use format::{Format, FormatError, Formats};
pub use model::audit::{AuditEntry, Origin};
pub use model::identities::CertificateRecord;
pub use model::revision_log::{Outcome, RevisionLog, RevisionRecord};
pub use model::scaling::ScalingDecision;
pub use model::tokens::{NewToken, TokenUse};
pub use model::{Model, Rollout};
pub use reply::{Peer, Refusal, Reply, SecretProblem, TokenProblem};
