//! The calls of [`ControlClient`](super::ControlClient), in files with the names of their handlers in the control plane.

pub(crate) mod backup;
pub(crate) mod bundles;
pub(crate) mod changes;
pub(crate) mod keys;
pub(crate) mod logs;
pub(crate) mod members;
pub(crate) mod operators;
pub(crate) mod reports;
