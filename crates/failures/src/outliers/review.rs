//! Combines the rules into the access of each replica. Pure.
//!
//! The first of these that applies decides: a diverted repeat, an ejection from probation, a quarantine, a rest on probation, the speed.

use mosec_types::ReplicaId;
use mosec_types::peers::{Speed, Tally};
use tokio::time::Instant;

use super::attempt::Access;
use super::flakiness::StageResults;
use super::quarantine::Quarantine;
use super::replica::{Diagnosis, ReplicaHealth};
use super::{Outliers, TRIAL_GAP};

/// Slow replicas rest while the fast ones would be less busy than this. With random arrivals and times, a request then
/// waits for fewer than four batches on average, which is the difference from which a replica is slow.
/// The utilization stands in for the wait, because an agent cannot see the queues of its upstreams.
const MAX_UTILIZATION: f64 = 0.8;

/// The result of [`Outliers::review`] for one replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Review {
    pub access: Access,
    pub diagnosis: Diagnosis,
    /// The end of its rest, which needs another review.
    pub until: Option<Instant>,
}

/// The state of the stage on all nodes, on which the review of each replica depends.
struct StageHealth {
    tally: Tally,
    results: StageResults,
    last_success: Option<Instant>,
    fastest: Option<Speed>,
    /// Whether the fast, reliable replicas could carry the whole load.
    has_room: bool,
    /// Whether the stage needs the replicas on probation that mostly succeed.
    is_overloaded: bool,
    /// Whether a replica would take the requests of one that is in quarantine, on probation, or slow.
    replaces_quarantined: bool,
    replaces_flaky: bool,
    replaces_slow: bool,
}

impl Outliers {
    /// Reviews each replica in `ready`, which also has the number of batches that it runs at the same time.
    pub fn review(&mut self, ready: &[(ReplicaId, u32)], now: Instant) -> Vec<Review> {
        self.update(ready, now);
        let stage = self.stage_health(now);
        self.is_calm = true;
        let mut reviews = Vec::with_capacity(ready.len());
        for &(replica, _) in ready {
            let health = self.replicas.entry(replica).or_default();
            if let Some(review) = review_probation(health, &stage, now) {
                self.is_calm = false;
                reviews.push(review);
                continue;
            }
            let is_slow = is_slow(health, stage.fastest);
            health.is_spare = is_slow && stage.has_room;
            if is_slow || health.quarantine.is_some() {
                self.is_calm = false;
            }
            reviews.push(review_other_rules(health, is_slow, &stage, now));
        }
        reviews
    }

    fn update(&mut self, ready: &[(ReplicaId, u32)], now: Instant) {
        for health in self.replicas.values_mut() {
            health.places = 0;
            // The share of bad inputs may have grown since the quarantine began.
            if !health.fails_unusually(self.input_failure_rate.get()) {
                health.quarantine.take_if(|it| it.ejection.is_none());
            }
        }
        for &(replica, places) in ready {
            self.replicas.entry(replica).or_default().places = places;
        }
        self.success_rate.update(now);
        self.other_nodes.expire(now);
    }

    fn stage_health(&self, now: Instant) -> StageHealth {
        let fastest = self.fastest_of_stage(now);
        let has_room = fastest.is_some_and(|it| self.rate_of_stage() < MAX_UTILIZATION * it.capacity);
        let has_offer = self.other_nodes.latest().can_take_over;
        let steady = || self.replicas.values().filter(|it| it.is_steady());
        StageHealth {
            tally: self.tally,
            results: self.stage_results(now),
            last_success: self.last_success,
            fastest,
            has_room,
            is_overloaded: self.overloads.needs_help(has_room, now),
            replaces_quarantined: self.has_alternative(),
            replaces_flaky: (has_offer && self.other_nodes.can_help_probations(now))
                || steady().next().is_some(),
            // If all become slow together, each is slow compared with the earlier speed of the others.
            replaces_slow: has_offer || steady().any(|it| !is_slow(it, fastest)),
        }
    }
}

fn is_slow(health: &ReplicaHealth, fastest: Option<Speed>) -> bool {
    fastest.is_some_and(|fastest| health.latency.is_slow(fastest))
}

/// Returns `None` unless a probation keeps requests from the replica.
fn review_probation(health: &mut ReplicaHealth, stage: &StageHealth, now: Instant) -> Option<Review> {
    let is_needed = stage.is_overloaded && health.flakiness.is_useful();
    let may_rest = stage.replaces_flaky && !is_needed;
    health.flakiness.review(stage.results, may_rest, now);
    let probation = health.flakiness.probation.as_ref()?;
    if !may_rest || !probation.steps_aside() {
        return None;
    }
    let is_ejected = probation.ejection.is_some();
    // A quarantine needs fewer requests for an ejection.
    if health.quarantine.is_some() && !is_ejected {
        return None;
    }
    health.repeats.set_avoided(is_ejected, now);
    let (access, until) = match health.repeats.closed_until(now) {
        Some(until) => (Access::Closed, Some(until)),
        None => probation.access(health.has_trial, now),
    };
    Some(Review {
        access,
        diagnosis: health.diagnosis(),
        until,
    })
}

fn review_other_rules(
    health: &mut ReplicaHealth,
    is_slow: bool,
    stage: &StageHealth,
    now: Instant,
) -> Review {
    // Otherwise it keeps its state, so the last replica to get into quarantine takes the repeats.
    if stage.replaces_quarantined {
        health.repeats.set_avoided(health.quarantine.is_some(), now);
    }
    let (access, until) = if let Some(until) = health.repeats.closed_until(now) {
        (Access::Closed, Some(until))
    } else if let Some(quarantine) = &health.quarantine {
        let rest_end = quarantine.rests_until(stage.last_success);
        let is_resting = now < rest_end;
        let access = access_in_quarantine(health, quarantine, is_resting, stage, now);
        (access, is_resting.then_some(rest_end))
    } else if is_slow {
        (access_while_slow(health, stage), None)
    } else {
        (Access::Full, None)
    };
    Review {
        access,
        diagnosis: health.diagnosis(),
        until,
    }
}

fn access_in_quarantine(
    health: &ReplicaHealth,
    quarantine: &Quarantine,
    is_resting: bool,
    stage: &StageHealth,
    now: Instant,
) -> Access {
    let others = stage.tally.since(health.tally_at_last_try);
    let is_trial_due = quarantine.is_trial_due(others, now)
        || (!stage.has_room && quarantine.is_early_trial_due(others, now));
    if is_trial_due && !health.has_trial {
        Access::Trial
    } else if !stage.replaces_quarantined {
        Access::Full
    } else if is_resting {
        Access::Closed
    } else {
        Access::LastChoice
    }
}

fn access_while_slow(health: &ReplicaHealth, stage: &StageHealth) -> Access {
    // A failed trial measures nothing, so the next request is a trial too, until the failures begin a quarantine.
    let others = stage.tally.since(health.tally_at_last_try);
    if !stage.has_room || !stage.replaces_slow {
        Access::LastChoice
    } else if others.successes >= TRIAL_GAP && !health.has_trial {
        Access::Trial
    } else {
        Access::Closed
    }
}
