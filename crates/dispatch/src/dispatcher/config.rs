//! The configuration of a dispatcher.

use std::time::Duration;

use mosec_types::{PipelineName, PipelineSpec, StageKey};

use crate::policy::batch::Limits;
use crate::policy::retry::RetryPolicy;

/// A stage, as far as its dispatcher needs it.
#[derive(Debug, Clone)]
pub struct StageConfig {
    pub key: StageKey,
    /// Used with `name` for metrics and logs.
    pub pipeline: PipelineName,
    pub name: String,
    pub limits: Limits,
    /// Maximum number of requests in the queue.
    pub capacity: usize,
    pub retry_policy: RetryPolicy,
    /// Time without a ready replica after which requests are rejected, unless one starts. It covers the end of a worker and
    /// the detection of a broken link, so that clients do not notice them.
    pub grace: Duration,
    /// Maximum time from the arrival of a request to the end of its response, including all stages.
    pub longest: Duration,
    /// Whether the control plane needs the load of the stage.
    pub is_autoscaled: bool,
}

impl StageConfig {
    /// Returns the configuration of one stage of a pipeline, or `None` if the pipeline has no such stage.
    pub fn of(spec: &PipelineSpec, key: StageKey, grace: Duration) -> Option<Self> {
        let stage = spec.stage(key.stage)?;
        Some(Self {
            key,
            pipeline: spec.name.clone(),
            name: stage.name.clone(),
            limits: Limits::of(stage),
            capacity: spec.capacity as usize,
            retry_policy: RetryPolicy::of(spec, key.stage)?,
            grace,
            longest: spec.longest_request(),
            is_autoscaled: stage.max_replicas.is_some(),
        })
    }
}
