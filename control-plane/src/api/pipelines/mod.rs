//! API calls that deploy and change pipelines.

pub(crate) mod bundles;
pub(crate) mod features;
pub(crate) mod plan;
pub(crate) mod revisions;
pub(crate) mod rollouts;
pub(crate) mod weights;
