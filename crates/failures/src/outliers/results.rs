//! Passes the result of each batch to the rules. Pure.

use std::mem::take;

use mosec_types::AffinityKey;
use mosec_types::ReplicaId;
use mosec_types::peers::{StrictTally, Tally};
use tokio::time::Instant;

use super::Outliers;
use super::attempt::{Access, Attempt, FailureKind, ResultKind};
use super::quarantine::Quarantine;
use super::repeat_avoidance::RepeatAvoidance;

/// This many successes on other nodes between two trials, without a failure, show that a key works there.
const CLEAN_RUN: u32 = 16;

impl Outliers {
    /// Records the end of a batch. Returns whether a review is needed. Otherwise, one each second is enough.
    pub fn record(&mut self, replica: ReplicaId, attempt: Attempt, now: Instant) -> bool {
        match attempt.result_kind {
            ResultKind::Neutral => return false,
            ResultKind::FailedRepeat(job) => {
                if let Some(health) = self.replicas.get_mut(&replica) {
                    health
                        .repeats
                        .record_failed_repeat(job, health.failures_in_a_row, now);
                }
            }
            ResultKind::Refusal => self.record_refusal(replica, attempt, now),
            ResultKind::Failure(fault) => self.record_failure(replica, attempt, fault, now),
            ResultKind::Success => {
                self.record_success(replica, attempt, now);
                self.record_for_probation(replica, &attempt, None, now);
            }
            ResultKind::Mixed(fault) => {
                self.record_success(replica, attempt, now);
                self.record_for_probation(replica, &attempt, Some(fault), now);
            }
        }
        !self.is_calm
    }

    fn record_success(&mut self, replica: ReplicaId, attempt: Attempt, now: Instant) {
        let Some(health) = self.replicas.get_mut(&replica) else {
            return;
        };
        if let Some(keys) = &mut self.failing_keys {
            health.last_success = Some(now);
            if let Some(key) = attempt.affinity {
                keys.record_success(key);
            }
        }
        let failures_in_a_row = take(&mut health.failures_in_a_row);
        let withheld_failures = take(&mut health.withheld_failures);
        let mut results = Tally::SUCCESS;
        // The replica works, so inputs have caused its earlier failures, unless it was proven to be broken.
        if health.ejection().is_none() {
            results.failures = withheld_failures;
            self.input_failure_rate.record(Tally {
                successes: 1,
                failures: failures_in_a_row,
            });
        }
        health.quarantine = None;
        health.repeats = RepeatAvoidance::default();
        self.tally += results;
        self.other_nodes.unreported += results;
        health.tally_at_last_try = self.tally;
        self.last_success = Some(now);
        self.last_working = Some(replica);
        self.success_rate.record(now);
        // With affinity, the replicas have different work.
        if !attempt.time.is_zero() && attempt.affinity.is_none() {
            health.latency.record(attempt.time, now);
        }
    }

    fn record_failure(&mut self, replica: ReplicaId, attempt: Attempt, fault: FailureKind, now: Instant) {
        if let Some(key) = attempt.affinity
            && self.record_failure_of_key(replica, key, attempt.access, now)
        {
            return;
        }
        self.record_for_probation(replica, &attempt, Some(fault), now);
        self.record_for_quarantine(replica, attempt, fault, now);
    }

    fn record_refusal(&mut self, replica: ReplicaId, attempt: Attempt, now: Instant) {
        self.record_for_probation(replica, &attempt, Some(FailureKind::REFUSAL), now);
        // It begins no quarantine, but has to end a trial. Otherwise, each request would be the next trial.
        if self
            .replicas
            .get(&replica)
            .is_some_and(|it| it.quarantine.is_some())
        {
            self.record_for_quarantine(replica, attempt, FailureKind::REFUSAL, now);
        }
    }

    /// Returns true if the failure of a worker with `affinity` is the fault of its key, and not of the replica.
    fn record_failure_of_key(
        &mut self,
        replica: ReplicaId,
        key: AffinityKey,
        access: Access,
        now: Instant,
    ) -> bool {
        let stage = self.stage_results(now);
        let has_neighbor = self.has_neighbor(replica);
        let Some(keys) = &mut self.failing_keys else {
            return false;
        };
        let Some(health) = self.replicas.get_mut(&replica) else {
            return false;
        };
        let key = keys.record_failure(key, now);
        if key.is_to_blame(health.last_success, now) {
            // One is enough to show other nodes that a key fails here too.
            let unreported = &mut self.other_nodes.unreported;
            unreported.failures = unreported.failures.max(1);
            let result = health.flakiness.record_bad_input(stage);
            self.add_to_strict_tally(result);
            return true;
        }
        if access == Access::Trial
            && let Some(quarantine) = &mut health.quarantine
        {
            let others = self.tally.since(health.tally_at_last_try);
            let works_elsewhere = !has_neighbor && others.failures == 0 && others.successes >= CLEAN_RUN;
            if key.was_tried && !works_elsewhere {
                quarantine.trials_with_failed_key += 1;
            }
            key.was_tried = true;
        }
        false
    }

    fn record_for_quarantine(
        &mut self,
        replica: ReplicaId,
        mut attempt: Attempt,
        fault: FailureKind,
        now: Instant,
    ) {
        // A quarantine ignores trials that repeat a key. That happens only to the single engine of a node, because a trial ignores
        // affinity within the node. For workers, `record_failure_of_key` has counted such trials.
        if self.failing_keys.is_some() || self.has_neighbor(replica) {
            attempt.affinity = None;
        }
        let has_alternative = self.has_alternative();
        let input_failure_rate = self.input_failure_rate.get();
        let Some(health) = self.replicas.get_mut(&replica) else {
            return;
        };
        health.failures_in_a_row = health.failures_in_a_row.saturating_add(1);
        if let Some(quarantine) = &mut health.quarantine {
            health.withheld_failures = health.withheld_failures.saturating_add(1);
            // Without an alternative, all replicas may fail by now, because the successes of other nodes arrive late.
            let assumed_rate = if has_alternative { input_failure_rate } else { 1.0 };
            quarantine.record_failure(&attempt, fault, self.tally, assumed_rate, now);
            if attempt.access == Access::Trial {
                health.tally_at_last_try = self.tally;
            }
            return;
        }
        self.tally += Tally::FAILURE;
        self.other_nodes.unreported += Tally::FAILURE;
        if health.fails_unusually(input_failure_rate) {
            health.quarantine = Some(Quarantine::new(&attempt, self.tally, now));
            health.tally_at_last_try = self.tally;
            self.is_calm = false;
        }
    }

    /// `fault`: `None` for a success.
    fn record_for_probation(
        &mut self,
        replica: ReplicaId,
        attempt: &Attempt,
        fault: Option<FailureKind>,
        now: Instant,
    ) {
        let stage = self.stage_results(now);
        let Some(health) = self.replicas.get_mut(&replica) else {
            return;
        };
        let flakiness = &mut health.flakiness;
        let Some(fault) = fault else {
            let result = flakiness.record_success(stage, now);
            self.add_to_strict_tally(result);
            return;
        };
        // Failures in quarantine are left out, so that a replica is not on probation after an outage.
        if let Some(quarantine) = &health.quarantine
            && flakiness.ejection().is_none()
        {
            if quarantine.ejection.is_some() {
                flakiness.clear();
            }
            return;
        }
        let result = flakiness.record_failure(attempt, fault, stage, now);
        if flakiness.probation.is_some() {
            self.is_calm = false;
        }
        self.add_to_strict_tally(result);
    }

    fn add_to_strict_tally(&mut self, result: StrictTally) {
        self.strict_tally += result;
        self.other_nodes.strict_unreported += result;
    }

    /// Returns whether another replica on this node would take the requests of `replica`.
    fn has_neighbor(&self, replica: ReplicaId) -> bool {
        self.replicas
            .iter()
            .any(|(id, health)| *id != replica && health.is_available())
    }
}
