//! The time limit of each route, which follows from the timeouts of the route, its pipeline and its last stage.

use std::time::Duration;

use super::{PipelineSpec, RouteIndex, RouteSpec, StageSpec};
use crate::id::StageIndex;

impl PipelineSpec {
    /// Returns the maximum time from the arrival of a request to its response. If the last stage has connections and the
    /// route sets no timeout, the time ends with the connection, and the stage then applies its own timeout.
    pub fn timeout_of(&self, route: &RouteSpec) -> Duration {
        let default = match route.last().and_then(|stage| self.stage(stage)) {
            Some(last) if last.engine.is_some() => last.timeout,
            // A request may have to wait for the end of another response.
            Some(last) if last.max_concurrency.is_some() => self.timeout.max(last.timeout),
            _ => self.timeout,
        };
        route.timeout.unwrap_or(default)
    }

    /// Returns the timeout that a route sets, or else that of the pipeline. Each event of a stream renews it.
    pub fn declared_timeout(&self, route: RouteIndex) -> Duration {
        let own = self.route(route).and_then(|route| route.timeout);
        own.unwrap_or(self.timeout)
    }

    /// Returns how long a request may wait for a start.
    pub fn start_wait_limit(&self) -> Duration {
        self.max_start_wait.unwrap_or(super::DEFAULT_MAX_START_WAIT)
    }

    /// Returns the longest timeout that the pipeline or one of its routes sets.
    pub fn longest_timeout(&self) -> Duration {
        let own = self.routes.iter().filter_map(|route| route.timeout);
        own.fold(self.timeout, Duration::max)
    }

    /// Returns the stages whose own timeout has no effect, because the timeout of the pipeline expires first.
    ///
    /// Leaves out stages that only get calls, because a call has the deadline of its caller, stages that get jobs, and
    /// those of routes with their own timeout.
    pub fn stages_with_unused_timeout(&self) -> impl Iterator<Item = &StageSpec> {
        let mut exempt = self.job_stages();
        let with_timeout = self.routes.iter().filter(|route| route.timeout.is_some());
        exempt.extend(with_timeout.flat_map(|route| &route.stages));
        (0..=u16::MAX)
            .map(StageIndex)
            .zip(&self.stages)
            .filter(|&(index, _)| self.has_route(index) || !self.is_called(index))
            .filter(move |(index, _)| !exempt.contains(index))
            .map(|(_, stage)| stage)
            .filter(|stage| stage.exceeds_request_timeout(self.timeout))
    }

    /// Describes each stage whose `queue_timeout` is so long that all requests expire before it.
    pub fn describe_unused_queue_timeouts(&self) -> impl Iterator<Item = String> {
        let routes = self.routes.iter().map(|route| self.timeout_of(route));
        // A call may have the whole timeout of its caller.
        let callers = self.stages.iter().filter(|stage| !stage.calls.is_empty());
        let longest = routes
            .chain(callers.map(|caller| caller.timeout))
            .max()
            .unwrap_or_default();
        self.stages.iter().filter_map(move |stage| {
            let time = stage.queue_timeout.filter(|&time| time >= longest)?;
            Some(format!(
                "stage {:?}: queue_timeout {time:?} has no effect, because requests end after {longest:?}: lower it",
                stage.name
            ))
        })
    }

    /// Describes each route that has more time than its pipeline, if calls or jobs may be the reason.
    pub fn describe_raised_timeouts(&self) -> impl Iterator<Item = String> {
        let job_stages = self.job_stages();
        self.routes.iter().filter_map(move |route| {
            let (index, limit) = (route.last()?, self.timeout_of(route));
            let last = self.stage(index)?;
            if route.timeout.is_some() || last.engine.is_some() || limit <= self.timeout {
                return None;
            }
            // The timeout of such a route limits only the handshake.
            if last.is_websocket_worker() {
                return None;
            }
            let reason = match self.with_callees(&[index]).intersection(&job_stages).next() {
                Some(&shared) => format!("jobs use stage {:?}", self.stage(shared)?.name),
                None if last.calls.is_empty() => return None,
                None => "it makes calls".into(),
            };
            Some(format!(
                "route {:?} has the timeout {limit:?} of stage {:?} ({reason}), not the pipeline's {:?}: it applies \
                 to the queue and again to `forward`. If that suits you, change nothing. To limit the whole request, set \
                 `timeout` of the route or of `append_route`, and for more time, that of the stage",
                route.path, last.name, self.timeout
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::feature::Feature;
    use crate::spec::JobSpec;
    use crate::spec::tests::spec;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn a_queue_timeout_is_unused_only_if_no_route_allows_such_a_wait() {
        let mut spec = spec();
        spec.stages[0].queue_timeout = Some(HOUR);
        let texts = Vec::from_iter(spec.describe_unused_queue_timeouts());
        assert!(
            matches!(&texts[..], [text] if text.contains("queue_timeout 3600s has no effect")),
            "{texts:?}"
        );
        spec.routes[0].timeout = Some(2 * HOUR);
        assert_eq!(spec.describe_unused_queue_timeouts().count(), 0);
    }

    #[test]
    fn a_timeout_that_jobs_of_another_route_have_raised_is_shown_until_the_route_sets_one() {
        let mut spec = spec();
        spec.routes[0].stages = vec![StageIndex(0)];
        spec.routes.push(RouteSpec {
            path: "/bulk".into(),
            stages: vec![StageIndex(1)],
            jobs: Some(JobSpec::default()),
            ..RouteSpec::default()
        });
        spec.stages[0].calls.insert("model".into(), StageIndex(1));
        (spec.stages[0].max_concurrency, spec.stages[0].timeout) = (Some(1), HOUR);
        let notes = Vec::from_iter(spec.describe_raised_timeouts());
        assert!(
            notes.len() == 1 && notes[0].contains("3600s") && notes[0].contains("jobs use stage \"B_2\"")
        );
        let mut with_websocket = spec.clone();
        with_websocket.stages[0].mime = StageSpec::WEBSOCKET_MIME.into();
        assert_eq!(with_websocket.describe_raised_timeouts().count(), 0);
        spec.routes[0].timeout = Some(HOUR / 60);
        assert_eq!(spec.timeout_of(&spec.routes[0]), HOUR / 60);
        assert_eq!(spec.timeout_of(&spec.routes[1]), spec.timeout);
        assert_eq!(spec.describe_raised_timeouts().count(), 0);
    }

    #[test]
    fn the_timeout_of_a_route_is_checked_and_delays_a_stop() {
        let mut spec = spec();
        (spec.routes[0].timeout, spec.stages[0].timeout) = (Some(HOUR), HOUR);
        assert_eq!((spec.validate(), spec.longest_request()), (Ok(()), HOUR));
        assert_eq!(spec.stages_with_unused_timeout().count(), 0);
        assert_eq!(Feature::needed_by(&spec), [Feature::RouteTimeout].into());
        for invalid in [Duration::ZERO, Duration::MAX] {
            spec.routes[0].timeout = Some(invalid);
            assert_eq!(spec.validate().unwrap_err().path, "routes[0].timeout");
        }
    }
}
