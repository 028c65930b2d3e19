//! The configuration of a dispatcher.

use std::time::Duration;

use mosec_types::{PipelineName, PipelineSpec, StageIndex, StageKey};

use crate::policy::batch::BatchLimits;
use crate::policy::queue::QueueTimeout;
use crate::policy::retry::RetryPolicy;

/// A stage, as far as its dispatcher needs it.
#[derive(Debug, Clone)]
pub struct StageConfig {
    pub key: StageKey,
    /// Used with `name` for metrics and logs.
    pub pipeline: PipelineName,
    pub name: String,
    pub limits: BatchLimits,
    /// Maximum number of requests in the queue.
    pub capacity: usize,
    pub queue_timeout: Option<QueueTimeout>,
    pub retry_policy: RetryPolicy,
    /// Time without a ready replica after which requests are rejected, unless one starts. It covers the end of a worker and
    /// the detection of a broken link, so that clients do not notice them.
    pub grace: Duration,
    /// Time for which requests wait if no node has the stage. With `idle_timeout`, calls wait for the next start.
    pub max_node_wait: Duration,
    /// Maximum time from the arrival of a request to the end of its response, including all stages.
    pub longest: Duration,
    /// Whether the control plane needs the load of the stage, for its own size or that of a later one.
    pub is_autoscaled: bool,
    /// Whether an overload of this stage slows down the earlier ones. It must not if they also work for other stages.
    pub paces_earlier_stages: bool,
    /// Whether a later stage or a callee can be the cause of a long queue.
    pub waits_for_other_stages: bool,
    pub has_large_payloads: bool,
    /// Whether the stage has workers with `affinity`.
    pub has_homes: bool,
    pub has_prefix_affinity: bool,
    pub has_fair_keys: bool,
    /// Whether jobs pass or call the stage.
    pub has_jobs: bool,
}

impl StageConfig {
    /// Returns the configuration of one stage of a pipeline, or `None` if the pipeline has no such stage.
    pub fn of(spec: &PipelineSpec, key: StageKey, grace: Duration) -> Option<Self> {
        let stage = spec.stage(key.stage)?;
        let is_only_called = spec.routes.iter().all(|route| !route.stages.contains(&key.stage));
        Some(Self {
            key,
            pipeline: spec.name.clone(),
            name: stage.name.clone(),
            limits: BatchLimits::of(stage),
            capacity: spec.capacity as usize,
            queue_timeout: QueueTimeout::of(stage),
            retry_policy: RetryPolicy::of(spec, key.stage)?,
            grace,
            max_node_wait: match spec.idle_timeout {
                Some(_) if is_only_called => spec.start_wait_limit(),
                _ => Duration::ZERO,
            },
            has_large_payloads: spec.has_large_payloads(),
            has_homes: stage.affinity.is_some(),
            has_prefix_affinity: stage.has_prefix_affinity(),
            has_fair_keys: stage.fair_keys,
            has_jobs: spec.job_stages().contains(&key.stage),
            longest: spec.longest_request(),
            is_autoscaled: spec.stages.iter().any(|it| it.max_replicas.is_some()),
            paces_earlier_stages: gets_all_earlier_results(spec, key.stage),
            waits_for_other_stages: !stage.calls.is_empty()
                || spec.routes.iter().any(|route| route.next(key.stage).is_some()),
        })
    }
}

fn gets_all_earlier_results(spec: &PipelineSpec, stage: StageIndex) -> bool {
    let steps = spec.routes.iter().flat_map(|route| route.stages.windows(2));
    steps.filter(|step| step[1] == stage).all(|step| {
        let mut routes = spec.routes.iter().filter(|route| route.stages.contains(&step[0]));
        let mut callees = spec.stages.iter().flat_map(|caller| caller.calls.values());
        routes.all(|route| route.next(step[0]) == Some(stage)) && callees.all(|&callee| callee != step[0])
    })
}
