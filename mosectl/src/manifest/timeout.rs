//! Derives the timeout of requests from the timeouts of stages.

use std::time::Duration;

use mosec_types::spec::DEFAULT_TIMEOUT;
use mosec_types::{PipelineSpec, RouteSpec, StageIndex};

use super::Manifest;

impl Manifest {
    /// Returns the timeout of the pipeline. `spec`: its specification with the properties of the worker classes.
    ///
    /// If the manifest sets none, and the timeouts that the stages of a route set exceed the default, the default is
    /// added to them as time for the queues. Same as `request_timeout` in python-worker/python/mosec/runtime.py.
    pub(crate) fn request_timeout(&self, spec: &PipelineSpec) -> Duration {
        if self.tree.has_key("", "timeout") {
            return spec.timeout;
        }
        let own_timeout = |index: &StageIndex| {
            // Gateways already extend the deadline for stages with connections.
            let stage = spec
                .stage(*index)
                .filter(|stage| stage.max_concurrency.is_none())?;
            self.tree
                .has_key(&format!("stages[{index}]"), "timeout")
                .then_some(stage.timeout)
        };
        let sum = |route: &RouteSpec| {
            let timeouts = route.stages.iter().filter_map(own_timeout);
            timeouts.fold(Duration::ZERO, Duration::saturating_add)
        };
        let longest = spec.routes.iter().map(sum).max();
        DEFAULT_TIMEOUT.saturating_add(longest.filter(|sum| *sum > DEFAULT_TIMEOUT).unwrap_or_default())
    }
}
