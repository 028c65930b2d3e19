//! Follows one replica from a [suspicion](super::suspicion) to the end of its [probation](super::probation). Pure.

use mosec_types::peers::Tally;
use tokio::time::Instant;

use super::probation::Probation;
use super::suspicion::Suspicion;
use super::{Attempt, Ejection, Fault};

/// In its methods, `all` is the [strict tally](mosec_types::peers::Peers::strict_tally) of all replicas.
#[derive(Default)]
pub(super) struct Flakiness {
    /// The part of this replica in `all`.
    counted: Tally,
    suspicion: Suspicion,
    pub(super) probation: Option<Probation>,
}

impl Flakiness {
    /// Returns the result to add to `all`, like the next two methods.
    pub(super) fn record_success(&mut self, all: Tally, now: Instant) -> Tally {
        self.suspicion.record(false, all.since(self.counted));
        if let Some(probation) = &mut self.probation {
            probation.record_success(now);
        }
        self.counted += Tally::SUCCESS;
        Tally::SUCCESS
    }

    pub(super) fn record_failure(
        &mut self,
        attempt: &Attempt,
        fault: Fault,
        all: Tally,
        now: Instant,
    ) -> Tally {
        let others = all.since(self.counted);
        self.suspicion.record(true, others);
        match &mut self.probation {
            Some(probation) => probation.record_failure(attempt, fault, others, now),
            None if self.suspicion.is_raised() => self.probation = Some(Probation::new(fault, others, now)),
            None => {}
        }
        match self.ejection() {
            Some(_) => Tally::default(),
            None => self.record_bad_input(),
        }
    }

    /// Records a failure that is no evidence against this replica.
    pub(super) fn record_bad_input(&mut self) -> Tally {
        self.counted += Tally::FAILURE;
        Tally::FAILURE
    }

    /// `may_rest`: whether others can take the requests of the replica.
    pub(super) fn review(&mut self, all: Tally, may_rest: bool, now: Instant) {
        let Some(probation) = &mut self.probation else {
            return;
        };
        probation.review(all.since(self.counted), may_rest, now);
        if probation.is_refuted() || probation.ejection.is_none() && self.suspicion.is_cleared() {
            self.clear();
        }
    }

    pub(super) fn clear(&mut self) {
        self.suspicion.clear();
        self.probation = None;
    }

    pub(super) fn ejection(&self) -> Option<Ejection> {
        self.probation.as_ref()?.ejection
    }

    pub(super) fn is_useful(&self) -> bool {
        self.probation.as_ref().is_some_and(Probation::is_useful)
    }

    pub(super) fn steps_aside(&self) -> bool {
        self.probation.as_ref().is_some_and(Probation::steps_aside)
    }
}
