//! Follows a replica that fails only some of its requests. Pure.
//!
//! 1. Its [failure score](super::failure_score) grows while it fails more than twice as often as the [reference](super::reference).
//! 2. A high score begins a [probation](super::probation), in which it rests after each failure.
//! 3. If the others then fail as often, inputs were the cause, and the probation ends. If not, the replica is ejected.
//!
//! A rest costs capacity, so an [overloaded](super::overloads) stage skips them, and has no proof for an ejection. The
//! [failure ratio](super::failure_ratio) then lets the status show the replica as `flaky`, which has no effect on it.

use mosec_types::peers::{StrictTally, Tally};
use tokio::time::Instant;

use super::attempt::{Attempt, FailureKind};
use super::ejection::Ejection;
use super::failure_ratio::FailureRatio;
use super::failure_score::FailureScore;
use super::probation::{Others, Probation};
use super::reference::ReferenceMembership;

/// The results of the replicas of a stage so far.
#[derive(Clone, Copy)]
pub(super) struct StageResults {
    pub(super) everywhere: StrictTally,
    /// The part that other nodes have reported.
    pub(super) other_nodes: StrictTally,
    /// Whether one of those could take requests.
    pub(super) has_other_offer: bool,
}

impl StageResults {
    fn remote_reference(self) -> Option<Tally> {
        self.has_other_offer.then_some(self.other_nodes.reference)
    }
}

#[derive(Default)]
pub(super) struct Flakiness {
    /// The part of this replica in [`StageResults::everywhere`].
    counted: StrictTally,
    membership: ReferenceMembership,
    failure_score: FailureScore,
    last_fault: Option<FailureKind>,
    failure_ratio: FailureRatio,
    pub(super) probation: Option<Probation>,
}

impl Flakiness {
    /// Returns the result to add to the tally of the stage, as the other methods that record one do.
    pub(super) fn record_success(&mut self, stage: StageResults, now: Instant) -> StrictTally {
        self.failure_score.record(
            false,
            stage.everywhere.since(self.counted).reference,
            stage.remote_reference(),
        );
        if let Some(probation) = &mut self.probation {
            probation.record_success(now);
        }
        self.count(Tally::SUCCESS, stage)
    }

    pub(super) fn record_failure(
        &mut self,
        attempt: &Attempt,
        fault: FailureKind,
        stage: StageResults,
        now: Instant,
    ) -> StrictTally {
        let reference = stage.everywhere.since(self.counted).reference;
        self.failure_score
            .record(true, reference, stage.remote_reference());
        self.last_fault = Some(fault);
        // A probation has to see each bad input that moves to another replica.
        let others = self.others(stage);
        match &mut self.probation {
            Some(probation) => probation.record_failure(attempt, fault, others, now),
            None if self.failure_score.is_raised() => {
                self.probation = Some(Probation::new(fault, others, now));
            }
            None => {}
        }
        match self.ejection() {
            Some(_) => StrictTally::default(),
            None => self.count(Tally::FAILURE, stage),
        }
    }

    /// Records a failure that is no evidence against this replica.
    pub(super) fn record_bad_input(&mut self, stage: StageResults) -> StrictTally {
        self.count(Tally::FAILURE, stage)
    }

    fn others(&self, stage: StageResults) -> Others {
        Others {
            everywhere: stage.everywhere.since(self.counted).all,
            on_other_nodes: stage.other_nodes.all,
        }
    }

    fn count(&mut self, result: Tally, stage: StageResults) -> StrictTally {
        let is_reference = self
            .membership
            .record(result, stage.everywhere.since(self.counted).all);
        let result = StrictTally {
            all: result,
            reference: if is_reference { result } else { Tally::default() },
        };
        self.counted += result;
        result
    }

    /// `may_rest`: whether others can take the requests of the replica.
    pub(super) fn review(&mut self, stage: StageResults, may_rest: bool, now: Instant) {
        if self.failure_score.is_cleared() {
            self.failure_ratio = FailureRatio::default();
        } else {
            let reference = stage.everywhere.since(self.counted).reference;
            self.failure_ratio.update(self.counted.all, reference, now);
        }
        let others = self.others(stage);
        let Some(probation) = &mut self.probation else {
            return;
        };
        probation.review(others, may_rest, now);
        let is_refuted = probation.is_refuted(stage.has_other_offer);
        let has_recovered = match probation.ejection {
            Some(_) => is_refuted,
            None => self.failure_score.is_cleared(),
        };
        if has_recovered {
            self.clear();
        } else if is_refuted {
            self.failure_score.lower();
            self.probation = None;
        }
    }

    pub(super) fn clear(&mut self) {
        self.failure_score.clear();
        self.probation = None;
    }

    pub(super) fn ejection(&self) -> Option<Ejection> {
        self.probation.as_ref()?.ejection
    }

    /// As in [`Diagnosis::flaky`](super::Diagnosis::flaky). An engine that refuses requests is only busy.
    pub(super) fn notable_fault(&self) -> Option<FailureKind> {
        let is_notable =
            self.failure_ratio.is_evident() || self.probation.as_ref().is_some_and(Probation::is_notable);
        self.last_fault
            .filter(|&fault| is_notable && fault != FailureKind::REFUSAL)
    }

    pub(super) fn is_useful(&self) -> bool {
        self.probation.as_ref().is_some_and(Probation::is_useful)
    }

    pub(super) fn steps_aside(&self) -> bool {
        self.probation.as_ref().is_some_and(Probation::steps_aside)
    }
}
