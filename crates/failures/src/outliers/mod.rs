//! Decides which replicas of a stage get no requests, because they fail or are slow (ADR 77). Pure.
//!
//! A broken replica and bad inputs cause the same failures. The policy therefore experiments: it lets a replica *rest*, so that
//! its requests go to the others. Bad inputs then fail there too, and a broken replica is the only one that fails.
//!
//! The pool [records](results) the end of each batch, and asks for a [`review`], which gives each replica its [`Access`].
//! Nodes exchange their results through the leader ([`peers`]). There are four rules, each with an example in `scenarios/`:
//!
//! 1. **A replica that fails all requests** gets into [`quarantine`] after more failures in a row than bad inputs explain. It rests,
//!    and gets single requests as *trials*. One success ends the quarantine. Too many failed trials [eject](ejection) it.
//! 2. **A replica that fails some requests** gets on [`probation`] if it fails more than twice as often as the others. It rests
//!    after each further failure. If its failures do not move to the others, it is ejected. [`flakiness`] has the steps.
//! 3. **A slow replica** rests while the fast ones have room for the whole load ([`batch_latency`]).
//! 4. **The repeat of a failed job** avoids a replica that is in quarantine, or has failed other repeats ([`repeat_avoidance`]).
//!
//! A replica rests only if another one would take its requests. Mainly the results of the others decide when a trial is due, so trials
//! cost the same share of the requests at any rate. Each rest also has a time limit, because the others may be busy or unreachable.
//! After it, the replica is the *last choice*: it gets the requests for which no other replica of its node is free.
//!
//! An ejected replica is restarted if its trials keep failing. A 429 of an engine begins only a probation, and causes no restart. A stage
//! with an [overload](overloads) skips the rests of probations. With `affinity`, [`failing_keys`] keeps a bad key from ejecting a replica.

mod attempt;
mod batch_latency;
mod ejection;
mod failing_keys;
mod failure_ratio;
mod failure_score;
mod flakiness;
mod overloads;
mod peers;
mod probation;
mod quarantine;
mod reference;
mod repeat_avoidance;
mod replica;
mod results;
mod review;
#[cfg(test)]
mod tests;
mod weighted_counts;

use std::collections::BTreeMap;

use crate::input_failures::InputFailureRate;
use mosec_types::ReplicaId;
use mosec_types::peers::{Pressure, Speed, StrictTally, Tally};
use tokio::time::Instant;

pub use self::attempt::{Access, Attempt, FailureKind, ResultKind};
pub use self::ejection::Ejection;
use self::failing_keys::FailingKeys;
use self::flakiness::StageResults;
pub use self::overloads::QueueLimits;
use self::overloads::{Overloads, StageCapacity};
use self::peers::OtherNodes;
pub use self::repeat_avoidance::Repeat;
use self::repeat_avoidance::RepeatAvoidance;
pub use self::replica::Diagnosis;
use self::replica::ReplicaHealth;

/// Successes of other replicas between two trials of one that is ejected or slow. It then gets at most 0.5 % of the requests.
const TRIAL_GAP: u32 = 200;
/// Fewer failures in a row are never unusual.
const MIN_FAILURES: u32 = 3;

/// The replicas of one stage on this node. Their health outlasts their processes.
#[derive(Default)]
pub struct Outliers {
    replicas: BTreeMap<ReplicaId, ReplicaHealth>,
    /// The results on all nodes, without the failures of replicas in quarantine.
    tally: Tally,
    /// The results on all nodes for probations. Here, a batch has failed if any of its requests has failed or was refused.
    strict_tally: StrictTally,
    /// When a replica on any node has last succeeded.
    last_success: Option<Instant>,
    /// The replica of that success, if it is on this node.
    last_working: Option<ReplicaId>,
    /// The recent share of batches with bad inputs. Failures on this node count once their replica has succeeded again.
    input_failure_rate: InputFailureRate<64>,
    success_rate: SuccessRate,
    other_nodes: OtherNodes,
    overloads: Overloads,
    /// Whether the last review has found no replica that is slow, in quarantine or resting on probation.
    is_calm: bool,
    /// Only for workers with `affinity`.
    failing_keys: Option<FailingKeys>,
}

/// Measures the successful batches per second on this node.
#[derive(Default)]
struct SuccessRate {
    per_second: f64,
    /// The start of the next measurement, which is `None` before the first success.
    started: Option<Instant>,
    count: u32,
}

impl SuccessRate {
    /// Reviews happen at least once in a second.
    const MIN_SECONDS: f64 = 0.9;

    fn record(&mut self, now: Instant) {
        self.started.get_or_insert(now);
        self.count += 1;
    }

    fn update(&mut self, now: Instant) {
        let Some(started) = self.started else { return };
        let seconds = (now - started).as_secs_f64();
        if seconds >= Self::MIN_SECONDS {
            self.per_second = f64::from(self.count) / seconds;
            self.started = Some(now);
            self.count = 0;
        }
    }
}

impl Outliers {
    /// `has_affinity`: whether the replicas are workers with `affinity`.
    pub fn new(has_affinity: bool) -> Self {
        Self {
            failing_keys: has_affinity.then(FailingKeys::default),
            ..Self::default()
        }
    }

    /// Returns whether a replica leaves the repeat of a job to the others. The next review then closes it for a moment.
    pub fn divert_repeat(&mut self, replica: ReplicaId, repeat: Repeat, now: Instant) -> bool {
        let remote = self.other_nodes.latest();
        let is_reliable = |it: &ReplicaHealth| it.is_available() && !it.repeats.has_failed_recently(now);
        let has_better = remote.can_take_over || self.replicas.values().any(is_reliable);
        let awaits_restart = self.is_restarting() || remote.is_restarting;
        // Bad jobs can bring all replicas into quarantine, and each would then wait for the others.
        if self.last_working == Some(replica) && !has_better && !awaits_restart {
            return false;
        }
        let Some(health) = self.replicas.get_mut(&replica) else {
            return false;
        };
        health.repeats.divert(repeat, has_better, awaits_restart, now)
    }

    /// Sets whether a trial of the replica is running.
    pub fn set_trial(&mut self, replica: ReplicaId, is_running: bool) {
        if let Some(health) = self.replicas.get_mut(&replica) {
            health.has_trial = is_running;
        }
    }

    pub fn remove(&mut self, replica: ReplicaId) {
        self.replicas.remove(&replica);
        // It may have been the alternative for which repeats wait.
        for health in self.replicas.values_mut() {
            health.repeats = RepeatAvoidance::default();
        }
    }

    pub fn ejected(&self) -> usize {
        self.replicas.values().filter_map(ReplicaHealth::ejection).count()
    }

    pub fn has_probation(&self) -> bool {
        self.replicas.values().any(|it| it.flakiness.probation.is_some())
    }

    /// Records the state of some or all queues of the stage.
    pub fn record_pressure(&mut self, pressure: Pressure, limits: QueueLimits, now: Instant) {
        let capacity = StageCapacity {
            rate: self.rate_of_stage(),
            reliable_capacity: self.fastest_of_stage(now).map_or(0.0, |it| it.capacity),
            has_probation: self.has_probation(),
        };
        self.overloads.record(pressure, limits, capacity, now);
    }

    /// Returns whether a replica on this node is not ready, and would otherwise take the repeats of jobs.
    fn is_restarting(&self) -> bool {
        self.replicas
            .values()
            .any(|it| !it.is_ready() && !it.repeats.is_avoided())
    }

    /// Returns whether any replica would take the requests of one that is in quarantine.
    fn has_alternative(&self) -> bool {
        self.other_nodes.latest().can_take_over || self.replicas.values().any(ReplicaHealth::is_available)
    }

    fn stage_results(&self, now: Instant) -> StageResults {
        StageResults {
            everywhere: self.strict_tally,
            other_nodes: self.other_nodes.strict_tally,
            has_other_offer: self.other_nodes.latest().has_other_offer
                && self.other_nodes.can_help_probations(now),
        }
    }

    /// Returns the successful batches per second on all nodes.
    fn rate_of_stage(&self) -> f64 {
        self.success_rate.per_second + self.other_nodes.latest().rate
    }

    fn fastest_of_stage(&self, now: Instant) -> Option<Speed> {
        Speed::of_fastest(self.speeds(now).chain(self.other_nodes.latest().speed))
    }

    /// Returns the speeds of the reliable replicas on this node.
    fn speeds(&self, now: Instant) -> impl Iterator<Item = Speed> + Clone {
        // A replica on probation may rest at any time, so the others must not count on its room.
        let reliable = self
            .replicas
            .values()
            .filter(|it| it.is_available() && it.flakiness.probation.is_none());
        reliable.filter_map(move |it| it.latency.speed(it.places, now))
    }
}
