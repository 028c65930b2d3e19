//! The calls of [`ControlClient`](crate::client::ControlClient), named like their handlers in the control plane's `api`.

pub(super) mod backup;
pub(super) mod bundles;
mod cluster;
pub(super) mod credentials;
mod identities;
mod jobs;
pub(super) mod logs;
mod pipelines;
pub(super) mod reports;
pub(super) mod secrets;
