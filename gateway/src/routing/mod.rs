//! Finds the route of a request in the current topology.

pub(crate) mod readiness;
pub(crate) mod table;
pub(crate) mod topology;
