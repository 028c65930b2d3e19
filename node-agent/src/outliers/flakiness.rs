//! Follows one replica from a [suspicion](super::suspicion) to the end of its [probation](super::probation). Pure.

use mosec_types::peers::{StrictTally, Tally};
use tokio::time::Instant;

use super::contrast::Contrast;
use super::probation::{Others, Probation};
use super::reference::Comparison;
use super::suspicion::Suspicion;
use super::{Attempt, Ejection, Fault, REFUSAL};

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
    comparison: Comparison,
    suspicion: Suspicion,
    last_fault: Option<Fault>,
    contrast: Contrast,
    pub(super) probation: Option<Probation>,
}

impl Flakiness {
    /// Returns the result to add to `stage`, like the next two methods.
    pub(super) fn record_success(&mut self, stage: StageResults, now: Instant) -> StrictTally {
        self.suspicion.record(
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
        fault: Fault,
        stage: StageResults,
        now: Instant,
    ) -> StrictTally {
        let reference = stage.everywhere.since(self.counted).reference;
        self.suspicion.record(true, reference, stage.remote_reference());
        self.last_fault = Some(fault);
        // A probation has to see each bad input that moves to another replica.
        let others = self.others(stage);
        match &mut self.probation {
            Some(probation) => probation.record_failure(attempt, fault, others, now),
            None if self.suspicion.is_raised() => {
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
            .comparison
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
        if self.suspicion.is_cleared() {
            self.contrast = Contrast::default();
        } else {
            let reference = stage.everywhere.since(self.counted).reference;
            self.contrast.update(self.counted.all, reference, now);
        }
        let others = self.others(stage);
        let Some(probation) = &mut self.probation else {
            return;
        };
        probation.review(others, may_rest, now);
        let is_refuted = probation.is_refuted(stage.has_other_offer);
        let has_recovered = match probation.ejection {
            Some(_) => is_refuted,
            None => self.suspicion.is_cleared(),
        };
        if has_recovered {
            self.clear();
        } else if is_refuted {
            self.suspicion.lower();
            self.probation = None;
        }
    }

    pub(super) fn clear(&mut self) {
        self.suspicion.clear();
        self.probation = None;
    }

    pub(super) fn ejection(&self) -> Option<Ejection> {
        self.probation.as_ref()?.ejection
    }

    /// As in [`Diagnosis::flaky`](super::Diagnosis::flaky). An engine that refuses requests is only busy.
    pub(super) fn notable_fault(&self) -> Option<Fault> {
        let is_notable =
            self.contrast.is_evident() || self.probation.as_ref().is_some_and(Probation::is_notable);
        self.last_fault.filter(|&fault| is_notable && fault != REFUSAL)
    }

    pub(super) fn is_useful(&self) -> bool {
        self.probation.as_ref().is_some_and(Probation::is_useful)
    }

    pub(super) fn steps_aside(&self) -> bool {
        self.probation.as_ref().is_some_and(Probation::steps_aside)
    }
}
