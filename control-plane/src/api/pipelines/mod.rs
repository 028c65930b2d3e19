//! API calls that deploy and change pipelines.

pub(crate) mod bundles;
pub(crate) mod changes;
pub(crate) mod features;
pub(crate) mod plan;
pub(crate) mod revisions;
