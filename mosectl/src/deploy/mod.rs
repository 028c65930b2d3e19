//! Turns a script or manifest into a revision, and follows its rollout.

pub(crate) mod bundle;
pub(crate) mod difference;
pub(crate) mod features;
pub(crate) mod follow;
pub(crate) mod requirements;
pub(crate) mod resets;
pub(crate) mod rollout_deadline;
pub(crate) mod routes;
pub(crate) mod script;
