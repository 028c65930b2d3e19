//! API calls about the cluster as a whole: its status, members, backups, history and audit trail.

pub(crate) mod audit;
pub(crate) mod backup;
pub(crate) mod history;
pub(crate) mod members;
pub(crate) mod status;
