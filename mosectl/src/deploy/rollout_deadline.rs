//! Decides how long mosectl waits for a rollout. Callers pass in the current time, so tests need no real clock.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::report::status::{Report, RevisionReport};

/// Extra time after the control plane's own deadline, so that mosectl can show why the control plane failed the
/// rollout.
const MARGIN: Duration = Duration::from_secs(3);
/// Time without new requests after which mosectl stops waiting for a canary to receive enough of them. Gateways report
/// their request counts every second.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether to keep waiting for a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitDecision {
    Wait,
    /// Stop waiting. The rollout may still be in progress.
    Stop,
}

/// Identifies a step of a rollout: the phase, then the number of replicas of each stage, first for the new revision and
/// then for the serving one.
type Step = (&'static str, Vec<u32>, Vec<u32>);

/// Deadline for the current step of a rollout.
///
/// The time limit is the rollout's `progress_deadline`, or `timeout` if it has none. The deadline moves as follows:
///
/// - A new step restarts the time limit. A step that was seen before does not, so that the wait always ends.
/// - It does not start while stopping replicas use GPUs that the step needs.
/// - Each additional ready replica also restarts it, but only if the rollout has a `progress_deadline`.
/// - When all replicas of a step are ready, the next step must start within `min_healthy_time` plus the time limit.
#[derive(Debug)]
pub(crate) struct RolloutDeadline {
    timeout: Duration,
    deadline: Instant,
    /// All steps seen so far.
    steps: BTreeSet<Step>,
    /// Maximum number of replicas that were ready at the same time in this step.
    ready: u32,
    /// Whether all replicas have been ready in this step.
    was_healthy: bool,
    /// Number of requests to the canary, and when it last changed.
    requests: Option<(u64, Instant)>,
}

impl RolloutDeadline {
    pub(crate) fn new(timeout: Duration, now: Instant) -> Self {
        Self {
            timeout,
            deadline: now + timeout + MARGIN,
            steps: BTreeSet::new(),
            ready: 0,
            was_healthy: false,
            requests: None,
        }
    }

    /// Returns whether the deadline is in the future. Use this instead of [`check`](Self::check) if the control plane
    /// does not respond.
    pub(crate) fn is_before_deadline(&self, now: Instant) -> bool {
        now < self.deadline
    }

    /// Decides whether to keep waiting for `revision`, which must be in `report` and be neither serving nor failed.
    pub(crate) fn check(&mut self, report: &Report, revision: &RevisionReport, now: Instant) -> WaitDecision {
        self.observe_step(report, revision, now);
        let since = self.observe_requests(revision, now);
        let is_idle = revision.waits_for_requests && now.saturating_duration_since(since) >= IDLE_TIMEOUT;
        if is_idle || !self.is_before_deadline(now) {
            WaitDecision::Stop
        } else {
            WaitDecision::Wait
        }
    }

    /// Moves the deadline if the revision has made progress.
    fn observe_step(&mut self, report: &Report, revision: &RevisionReport, now: Instant) {
        let spec = &revision.rollout;
        let limit = spec.progress_deadline.unwrap_or(self.timeout);
        if self.steps.insert(current_step(report, revision)) || revision.waits_for_gpus {
            (self.ready, self.was_healthy) = (0, false);
            self.deadline = now + limit + MARGIN;
        }
        let ready = revision.stages.iter().map(|stage| stage.ready).sum();
        if ready > self.ready {
            self.ready = ready;
            if spec.progress_deadline.is_some() {
                self.deadline = self.deadline.max(now + limit + MARGIN);
            }
        }
        let is_healthy = revision.stages.iter().all(|stage| stage.ready >= stage.replicas);
        if is_healthy && !self.was_healthy {
            self.was_healthy = true;
            // Adds `limit` because a leader change causes delays: the new leader restarts `min_healthy_time`, and may
            // not know all ready replicas at first.
            let healthy = now + spec.min_healthy_time + limit + MARGIN;
            self.deadline = self.deadline.max(healthy);
        }
    }

    /// Returns when the number of requests to the canary last changed.
    fn observe_requests(&mut self, revision: &RevisionReport, now: Instant) -> Instant {
        let requests = revision.traffic.requests;
        let is_canary = revision.phase == "canary";
        let (_, since) = match self.requests {
            // Any difference counts as a change, because the count can decrease when the leader changes.
            Some(known) if is_canary && known.0 == requests => known,
            _ => *self.requests.insert((requests, now)),
        };
        since
    }
}

/// Returns the current step of the rollout of `revision`.
fn current_step(report: &Report, revision: &RevisionReport) -> Step {
    let counts = |revision: &RevisionReport| revision.stages.iter().map(|stage| stage.replicas).collect();
    let serving = report.serving(&revision.name);
    (
        revision.phase,
        counts(revision),
        serving.map(counts).unwrap_or_default(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::status::tests::response;

    const TIMEOUT: Duration = Duration::from_secs(120);

    /// A rollout that is observed once per second.
    struct ObservedRollout {
        report: Report,
        revision: RevisionReport,
        deadline: RolloutDeadline,
        start: Instant,
    }

    impl ObservedRollout {
        fn new() -> Self {
            let report = Report::try_from(response()).unwrap();
            let mut revision = report.revision(9).unwrap().clone();
            revision.rollout.min_healthy_time = Duration::from_secs(10);
            let start = Instant::now();
            let deadline = RolloutDeadline::new(TIMEOUT, start);
            Self {
                report,
                revision,
                deadline,
                start,
            }
        }

        fn set_ready(&mut self, count: u32) {
            self.revision.stages[1].ready = count;
        }

        fn check(&mut self, second: u64) -> WaitDecision {
            let now = self.start + Duration::from_secs(second);
            self.deadline.check(&self.report, &self.revision, now)
        }

        /// Returns the second in which the wait ends. Calls `change` and `check` for each second, starting at `from`.
        fn find_end(&mut self, from: u64, mut change: impl FnMut(&mut Self, u64)) -> u64 {
            (from..100_000)
                .find(|&second| {
                    change(self, second);
                    self.check(second) == WaitDecision::Stop
                })
                .expect("the wait ends")
        }
    }

    #[test]
    fn each_new_step_gets_the_full_timeout() {
        assert_eq!(ObservedRollout::new().find_end(0, |_, _| {}), 123);
        // Without progress_deadline, further replicas do not extend the deadline.
        assert_eq!(
            ObservedRollout::new().find_end(0, |rollout, second| rollout.set_ready((second / 100) as u32)),
            123
        );
        // The next step has the full timeout again.
        let mut rollout = ObservedRollout::new();
        let next = |rollout: &mut ObservedRollout, second| {
            rollout.revision.stages[1].replicas = if second < 50 { 2 } else { 4 };
        };
        assert_eq!(rollout.find_end(0, next), 50 + 123);
    }

    #[test]
    fn the_timeout_starts_when_the_gpus_are_free() {
        let drain = |rollout: &mut ObservedRollout, second| rollout.revision.waits_for_gpus = second <= 600;
        assert_eq!(ObservedRollout::new().find_end(0, drain), 600 + 123);
    }

    #[test]
    fn each_ready_replica_restarts_the_progress_deadline() {
        let mut rollout = ObservedRollout::new();
        rollout.revision.rollout.progress_deadline = Some(Duration::from_secs(600));
        rollout.revision.stages[1].replicas = 9;
        let one_ready_at_500 =
            |rollout: &mut ObservedRollout, second| rollout.set_ready(u32::from(second >= 500));
        assert_eq!(rollout.find_end(0, one_ready_at_500), 500 + 603);
    }

    #[test]
    fn the_wait_for_a_ready_revision_includes_min_healthy_time() {
        let ready_at_100 =
            |rollout: &mut ObservedRollout, second| rollout.set_ready(if second < 100 { 0 } else { 2 });
        assert_eq!(ObservedRollout::new().find_end(0, ready_at_100), 100 + 10 + 123);
        let mut rollout = ObservedRollout::new();
        rollout.revision.rollout.min_healthy_time = Duration::from_secs(3600);
        assert_eq!(rollout.find_end(0, ready_at_100), 100 + 3600 + 123);
    }

    #[test]
    fn repeated_steps_get_no_extra_time() {
        let ready_count_alternates = |rollout: &mut ObservedRollout, second: u64| {
            rollout.set_ready(if second % 8 < 4 { 2 } else { 1 })
        };
        assert_eq!(
            ObservedRollout::new().find_end(0, ready_count_alternates),
            10 + 123
        );
        let replica_count_alternates = |rollout: &mut ObservedRollout, second: u64| {
            rollout.set_ready(0);
            rollout.revision.stages[1].replicas = if second % 8 < 4 { 2 } else { 1 };
        };
        assert_eq!(
            ObservedRollout::new().find_end(0, replica_count_alternates),
            4 + 123
        );
    }

    #[test]
    fn the_wait_for_a_canary_without_requests_ends_early() {
        let canary = |rollout: &mut ObservedRollout, second: u64| {
            rollout.set_ready(2);
            rollout.revision.phase = "canary";
            rollout.revision.waits_for_requests = second >= 10;
        };
        assert_eq!(ObservedRollout::new().find_end(0, canary), 10);
        // While requests arrive, the wait continues, but not longer than the timeout.
        let requests_until_40 = |rollout: &mut ObservedRollout, second: u64| {
            canary(rollout, second);
            rollout.revision.traffic.requests = second.min(40);
        };
        assert_eq!(ObservedRollout::new().find_end(0, requests_until_40), 50);
        let one_request_per_second = |rollout: &mut ObservedRollout, second: u64| {
            canary(rollout, second);
            rollout.revision.traffic.requests = second;
        };
        assert_eq!(
            ObservedRollout::new().find_end(0, one_request_per_second),
            10 + 123
        );
    }
}
