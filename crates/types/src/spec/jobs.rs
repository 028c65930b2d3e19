//! Settings of routes that accept jobs: stored requests whose clients fetch the result later.

use std::collections::BTreeSet;
use std::time::Duration;

use super::route::{DEFAULT_JOB_KEEP, JobSpec};
use super::{DEFAULT_DRAIN_TIMEOUT, PipelineSpec, Problems, RouteSpec, StageSpec};
use crate::id::StageIndex;

/// Maximum of [`JobSpec::keep`], ten years. Sums with longer times could overflow.
const MAX_JOB_KEEP: Duration = Duration::from_secs(3650 * 24 * 3600);
/// Maximum of [`JobSpec::parallel`]. A gateway keeps the request of each running job in memory.
pub const MAX_PARALLEL_JOBS: u32 = 65_536;
/// Minimum default of [`PipelineSpec::drain_timeout`] if a route has jobs.
const JOB_DRAIN_TIMEOUT: Duration = Duration::from_secs(3600);

impl StageSpec {
    /// Returns how many requests one replica processes at a time.
    pub fn slots(&self) -> u32 {
        self.max_concurrency.unwrap_or(self.max_batch_size).max(1)
    }
}

impl PipelineSpec {
    /// Returns the routes that accept jobs.
    pub fn job_routes(&self) -> impl Iterator<Item = &RouteSpec> {
        self.routes.iter().filter(|route| route.jobs.is_some())
    }

    pub fn has_jobs(&self) -> bool {
        self.job_routes().next().is_some()
    }

    /// Returns the stages that jobs pass or call.
    pub fn job_stages(&self) -> BTreeSet<StageIndex> {
        self.with_callees(&Vec::from_iter(
            self.job_routes().flat_map(|route| &route.stages).copied(),
        ))
    }

    /// Returns the sum of the timeouts of a route's stages.
    pub fn stage_timeouts(&self, route: &RouteSpec) -> Duration {
        let timeouts = route
            .stages
            .iter()
            .filter_map(|&index| Some(self.stage(index)?.timeout));
        timeouts.fold(Duration::ZERO, Duration::saturating_add)
    }

    /// Returns `drain_timeout` or its default. With jobs, the default is an hour, or more if the stages may take longer.
    pub fn drain_time(&self) -> Duration {
        let of_jobs = self
            .job_routes()
            .map(|route| self.stage_timeouts(route).max(JOB_DRAIN_TIMEOUT));
        self.drain_timeout
            .or_else(|| of_jobs.max())
            .unwrap_or(DEFAULT_DRAIN_TIMEOUT)
    }

    pub(super) fn validate_jobs(&self, problems: &mut Problems) {
        for (index, route) in self.routes.iter().enumerate() {
            let Some(JobSpec { keep, parallel }) = route.jobs else {
                continue;
            };
            let at = format!("routes[{index}].jobs");
            let (keep, parallel) = (keep.unwrap_or(DEFAULT_JOB_KEEP), parallel.unwrap_or(1));
            problems.check(
                !keep.is_zero() && keep <= MAX_JOB_KEEP,
                &format!("{at}.keep"),
                || format!("expected a time above zero and up to 3650 days, found {keep:?}"),
            );
            problems.check(
                (1..=MAX_PARALLEL_JOBS).contains(&parallel),
                &format!("{at}.parallel"),
                || format!("expected 1 to {MAX_PARALLEL_JOBS} jobs, found {parallel}"),
            );
            let accepts_post =
                route.methods.is_empty() || route.methods.iter().any(|method| method == "POST");
            problems.check(accepts_post, &at, || {
                format!(
                    "jobs are POST requests, which {} does not accept: add POST to `methods`",
                    route.path
                )
            });
            if let Some(last) = route.last().and_then(|stage| self.stage(stage)) {
                problems.check(!last.streaming, &at, || {
                    format!(
                        "stage {:?} is an SSEWorker, which has no result to store: use a Worker that returns or yields its \
                         result, or remove `jobs`",
                        last.name
                    )
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::feature::Feature;
    use crate::spec::tests::spec;

    const MINUTE: Duration = Duration::from_secs(60);

    fn with_jobs(keep: Option<Duration>, parallel: Option<u32>) -> PipelineSpec {
        let mut spec = spec();
        spec.routes[0].jobs = Some(JobSpec { keep, parallel });
        spec
    }

    #[test]
    fn jobs_with_default_settings_are_stored_and_required() {
        let spec = with_jobs(None, None);
        assert_eq!(spec.validate(), Ok(()));
        assert_eq!(Feature::names_required_by(&spec), ["jobs".into()].into());
        let json = serde_json::to_string(&spec).unwrap();
        assert_eq!(serde_json::from_str::<PipelineSpec>(&json).unwrap(), spec);
    }

    #[test]
    fn invalid_settings_of_jobs_are_named() {
        let (mut streams, mut only_get) = (with_jobs(None, None), with_jobs(None, None));
        streams.stages[1].streaming = true;
        only_get.routes[0].methods = vec!["GET".into()];
        for (spec, start) in [
            (with_jobs(Some(Duration::ZERO), None), "routes[0].jobs.keep: "),
            (with_jobs(Some(Duration::MAX), None), "routes[0].jobs.keep: "),
            (with_jobs(None, Some(0)), "routes[0].jobs.parallel: "),
            (streams, "routes[0].jobs: stage \"B_2\" is an SSEWorker"),
            (only_get, "routes[0].jobs: jobs are POST requests"),
        ] {
            let error = spec.validate().unwrap_err().to_string();
            assert!(error.starts_with(start), "{error}");
        }
    }

    #[test]
    fn stopping_replicas_wait_for_jobs_unless_the_user_limits_it() {
        assert_eq!(spec().drain_time(), 10 * MINUTE);
        let mut spec = with_jobs(None, None);
        assert_eq!(spec.longest_request(), spec.timeout + 60 * MINUTE);
        (spec.stages[0].timeout, spec.stages[1].timeout) = (MINUTE, 90 * MINUTE);
        assert_eq!(spec.longest_request(), spec.timeout + 91 * MINUTE);
        assert_eq!(spec.stages_with_unused_timeout().count(), 0);
        spec.drain_timeout = Some(MINUTE);
        assert_eq!(spec.longest_request(), spec.timeout + MINUTE);
    }
}
