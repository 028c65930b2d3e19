//! The state of each rule for one replica. Pure.

use crate::input_failures::is_unusual_streak;
use mosec_types::peers::Tally;
use tokio::time::Instant;

use super::MIN_FAILURES;
use super::attempt::FailureKind;
use super::batch_latency::BatchLatency;
use super::ejection::Ejection;
use super::flakiness::Flakiness;
use super::quarantine::Quarantine;
use super::repeat_avoidance::RepeatAvoidance;

#[derive(Default)]
pub(super) struct ReplicaHealth {
    /// The number of batches that it can run at the same time. Zero if it is not ready.
    pub(super) places: u32,
    pub(super) failures_in_a_row: u32,
    /// Only recorded for workers with `affinity`.
    pub(super) last_success: Option<Instant>,
    /// Its failures in quarantine. They enter the tally of the stage if a success shows that inputs have caused them.
    pub(super) withheld_failures: u32,
    pub(super) quarantine: Option<Quarantine>,
    pub(super) flakiness: Flakiness,
    pub(super) repeats: RepeatAvoidance,
    pub(super) latency: BatchLatency,
    /// The tally of the stage after its last success or trial, or at the start of its quarantine.
    pub(super) tally_at_last_try: Tally,
    /// Whether a trial is running.
    pub(super) has_trial: bool,
    /// Whether it was slow and not needed at the last review.
    pub(super) is_spare: bool,
}

/// The findings about a replica that its status shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Diagnosis {
    pub ejection: Option<Ejection>,
    /// Its last failure, if it fails far more often than the others. An ejection needs rests, which a busy stage cannot afford.
    pub flaky: Option<FailureKind>,
}

impl ReplicaHealth {
    pub(super) fn is_ready(&self) -> bool {
        self.places > 0
    }

    /// Returns whether it would take the requests of a replica in quarantine.
    pub(super) fn is_available(&self) -> bool {
        self.is_ready() && self.quarantine.is_none()
    }

    /// Returns whether it would take the requests of a replica that is slow or on probation.
    pub(super) fn is_steady(&self) -> bool {
        self.is_available() && !self.flakiness.steps_aside()
    }

    pub(super) fn ejection(&self) -> Option<Ejection> {
        self.flakiness
            .ejection()
            .or_else(|| self.quarantine.as_ref()?.ejection)
    }

    pub(super) fn diagnosis(&self) -> Diagnosis {
        Diagnosis {
            ejection: self.ejection(),
            flaky: self.flakiness.notable_fault(),
        }
    }

    /// Returns whether it has more failures in a row than bad inputs explain.
    pub(super) fn fails_unusually(&self, input_failure_rate: f64) -> bool {
        self.failures_in_a_row >= MIN_FAILURES
            && is_unusual_streak(self.failures_in_a_row, input_failure_rate)
    }
}
