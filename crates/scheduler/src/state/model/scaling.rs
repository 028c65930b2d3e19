//! The leader's decisions about the size of a pipeline.

use mosec_types::Revision;
use mosec_types::topology::Activity;
use serde::{Deserialize, Serialize};

/// A change of a serving revision, with its reason for `mosectl history --scaling`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScalingDecision {
    pub revision: Revision,
    pub activity: Activity,
    /// Number of replicas of each stage, in stage order.
    pub replicas: Vec<u32>,
    pub reason: String,
    pub at_unix_ms: u64,
}
