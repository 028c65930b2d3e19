//! Names of earlier releases. They keep working, but help and documentation do not show them.

/// The old name of `MOSEC_MEMBER_ID`, which is also in the settings files of members.
pub const MEMBER_ID_VARIABLE: &str = "MOSEC_NODE_ID";
