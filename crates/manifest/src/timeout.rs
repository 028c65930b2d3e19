//! Derives the timeouts of requests and of callers from the timeouts of stages.

use std::collections::BTreeSet;
use std::time::Duration;

use mosec_types::spec::DEFAULT_TIMEOUT;
use mosec_types::{PipelineSpec, RouteSpec, StageIndex, StageSpec};

use crate::yaml::Node;

/// Default timeout of workers that get jobs. Same as in python-worker/python/mosec/_service/routes.py.
const JOB_TIMEOUT: Duration = Duration::from_secs(3600);

/// Returns the timeout of the pipeline.
///
/// If the manifest sets none, and the timeouts that the stages of a route set exceed the default, the default is
/// added to them as time for the queues. Same as `request_timeout` in python-worker/python/mosec/runtime.py.
pub(crate) fn request_timeout(spec: &PipelineSpec, tree: &Node) -> Duration {
    if tree.has_key("", "timeout") {
        return spec.timeout;
    }
    let own_timeout = |index: &StageIndex| {
        // Gateways already extend the deadline for stages with connections.
        let stage = spec
            .stage(*index)
            .filter(|stage| stage.max_concurrency.is_none())?;
        tree.has_key(&format!("stages[{index}]"), "timeout")
            .then_some(stage.timeout)
    };
    let sum = |route: &RouteSpec| {
        let timeouts = route.stages.iter().filter_map(own_timeout);
        timeouts.fold(Duration::ZERO, Duration::saturating_add)
    };
    let longest = spec.routes.iter().map(sum).max();
    DEFAULT_TIMEOUT.saturating_add(longest.filter(|sum| *sum > DEFAULT_TIMEOUT).unwrap_or_default())
}

/// Gives a longer default timeout to the workers that jobs need. Ordinary requests keep the timeout of the pipeline.
pub(super) fn extend_timeouts_for_jobs(spec: &mut PipelineSpec, tree: &Node) {
    for index in spec.job_stages() {
        if let Some(stage) = spec.stages.get_mut(usize::from(index.0))
            && stage.engine.is_none()
            && !tree.has_key(&format!("stages[{index}]"), "timeout")
        {
            stage.timeout = spec.timeout.max(JOB_TIMEOUT);
        }
    }
}

/// Adds the timeouts of its callees to each stage that sets none. Same as in python-worker/python/mosec/_service/calls.py.
pub(super) fn extend_timeouts_of_callers(stages: &mut [StageSpec], tree: &Node) {
    let has_default = |index: &usize| !tree.has_key(&format!("stages[{index}]"), "timeout");
    let mut pending = (0..stages.len()).filter(has_default).collect();
    for index in 0..stages.len() {
        final_timeout(stages, index, &mut pending);
    }
}

/// Returns the timeout of a stage, after extending it if it is `pending`. This also ends in a cycle.
fn final_timeout(stages: &mut [StageSpec], index: usize, pending: &mut BTreeSet<usize>) -> Duration {
    if pending.remove(&index) {
        for callee in stages[index].callees() {
            let added = final_timeout(stages, callee.0.into(), pending);
            stages[index].timeout = stages[index].timeout.saturating_add(added);
        }
    }
    stages[index].timeout
}
