//! The settings that a gateway sends to `mosectl bench` for its advice. The format is private to both.

use serde::{Deserialize, Serialize};

use crate::id::PipelineName;
use crate::spec::Batching;

/// The settings that limit the throughput of a route.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RouteSettings {
    /// `None` in a script.
    pub pipeline: Option<PipelineName>,
    pub has_rollout: bool,
    pub stages: Vec<StageSettings>,
}

impl RouteSettings {
    /// The value of `mosec-trace` that asks for the settings.
    pub const TRACE_VALUE: &str = "bench";
    /// The header of the response that has them as JSON.
    pub const HEADER: &str = "mosec-bench";
}

/// The part of a `StageSpec` that reveals neither its code nor its environment.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StageSettings {
    pub name: String,
    /// The desired number now, which may differ from the specification.
    pub replicas: u32,
    pub max_replicas: Option<u32>,
    pub max_batch_size: u32,
    pub max_concurrency: Option<u32>,
    pub max_wait_ms: u64,
    pub batching: Batching,
    pub timeout_ms: u64,
    pub is_engine: bool,
    pub has_calls: bool,
    pub has_one_env: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_async_mark: bool,
}
