//! Backs up the control plane's state and its revisions' code to one file, and restores them.
//!
//! The leader streams the file (`api/cluster/backup.rs`). `mosectl backup` checks and saves it ([`mod@file`]).
//! `mosectl restore` creates the data directories of a new control plane from it ([`mod@restore`]).

mod file;
mod missing;
mod restore;
mod running_members;
#[cfg(test)]
mod tests;

pub use file::{BackupError, Contents, check};
pub use missing::MissingBundle;
pub use restore::{RestoreError, RestoreOptions, RestorePlan, UNFINISHED_MARKER, restore};
pub use running_members::{RunningMemberError, ensure_members_stopped};

pub(crate) use file::{Encoder, Header, MAX_REASON_BYTES, SectionKind};
