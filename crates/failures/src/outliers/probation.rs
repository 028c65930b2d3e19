//! Lets a replica that fails or refuses some of its requests rest after each of them, up to its ejection. Pure.
//!
//! A rest lasts for a number of results of the other replicas, so the failures are a small share at any rate. It is also an
//! experiment: bad inputs move to the others, and their failures end the probation. A replica that stops failing loses nothing.

use std::time::Duration;

use mosec_types::AffinityKey;
use mosec_types::peers::Tally;
use tokio::time::Instant;

use super::TRIAL_GAP;
use super::attempt::{Access, Attempt, FailureKind};
use super::ejection::{EJECTION_CHANCE, Ejection, MIN_TRIALS};
use super::failure_score::MARGIN;
use super::weighted_counts::WeightedCounts;

/// Results of the others in the first rest. The number doubles with each rest that adds evidence, up to [`TRIAL_GAP`].
const FIRST_GAP: u32 = 16;
/// The first rest is interrupted if the others have no result for this long, because they may be busy or unreachable.
/// The time doubles with each rest.
const FIRST_SILENCE: Duration = Duration::from_secs(1);
const MAX_DOUBLINGS: u32 = 4;
/// Minimum time until an ejection. The failures on other nodes take up to two heartbeats to arrive.
const MIN_TIME: Duration = Duration::from_secs(3);
/// Minimum length of a rest after the ejection. It is also the time in which another node has to offer to take over.
const MIN_REST: Duration = Duration::from_secs(1);
/// The status shows a replica if bad inputs would cause its failures with less than this probability.
const NOTABLE_CHANCE: f64 = 1e-4;
/// The failures on other nodes arrive late, so the first short rests say little.
const MIN_NOTABLE_RESTS: u32 = 8;
/// An engine that refuses requests is only busy, unless it has had no success for this long.
const MAX_BUSY_TIME: Duration = Duration::from_secs(60);
/// The weight that results keep with each rest after the ejection, so that new bad inputs can still end it.
const KEPT: f64 = 0.75;
/// An ejected replica has recovered after this many times its usual successes in a row, within the next two limits.
const RECOVERY_FACTOR: f64 = 12.0;
const MIN_RECOVERY: f64 = 64.0;
const MAX_RECOVERY: f64 = 400.0;

/// All results of the other replicas so far.
#[derive(Clone, Copy)]
pub(super) struct Others {
    pub(super) everywhere: Tally,
    pub(super) on_other_nodes: Tally,
}

pub(super) struct Probation {
    /// The start of the probation, the ejection or the last restart.
    since: Instant,
    /// The results of this replica during the probation.
    own: WeightedCounts,
    /// The results of all other replicas in the same time.
    others: WeightedCounts,
    /// The part of other nodes in `others`.
    other_nodes: WeightedCounts,
    /// The results of the others that are counted.
    seen: Others,
    rest: Option<RestPeriod>,
    /// The number of completed rests.
    rests: u32,
    /// The number of completed rests in which the replica has failed no request. Only these are evidence.
    clean_rests: u32,
    /// The end of the last rest.
    opened: Instant,
    /// The total time between the completed rests.
    open_time: Duration,
    /// The total time in the completed rests.
    rest_time: Duration,
    /// Whether a failed request had an affinity key.
    has_keys: bool,
    fault: FailureKind,
    last_success: Instant,
    /// The further successes in a row that end an ejection.
    missing_successes: u32,
    pub(super) ejection: Option<Ejection>,
}

struct RestPeriod {
    start: Instant,
    /// The further results of the others that end it.
    missing_results: u32,
    /// Their last result, or the start.
    last_result: Instant,
    /// False if the replica has got a request during an interruption, and failed it.
    is_clean: bool,
}

impl Probation {
    pub(super) fn new(fault: FailureKind, others: Others, now: Instant) -> Self {
        Self {
            since: now,
            own: WeightedCounts::default(),
            others: WeightedCounts::default(),
            seen: others,
            rest: None,
            rests: 0,
            clean_rests: 0,
            opened: now,
            open_time: Duration::ZERO,
            rest_time: Duration::ZERO,
            has_keys: false,
            other_nodes: WeightedCounts::default(),
            fault,
            last_success: now,
            missing_successes: 0,
            ejection: None,
        }
    }

    pub(super) fn record_success(&mut self, now: Instant) {
        self.own.total += 1.0;
        self.last_success = now;
        self.missing_successes = self.missing_successes.saturating_sub(1);
    }

    pub(super) fn record_failure(
        &mut self,
        attempt: &Attempt,
        fault: FailureKind,
        others: Others,
        now: Instant,
    ) {
        self.count_others(others, now);
        self.own.total += 1.0;
        self.own.failures += 1.0;
        self.has_keys |= attempt.affinity.is_some();
        self.fault = fault;
        self.missing_successes =
            (RECOVERY_FACTOR / self.own.share()).clamp(MIN_RECOVERY, MAX_RECOVERY) as u32;
        if let Some(ejection) = &mut self.ejection
            && attempt.access == Access::Trial
        {
            ejection.record_failed_trial(fault, &mut self.since, now);
        }
        // The gaps are irregular, so that the rests do not follow a rhythm of bad inputs.
        let random = AffinityKey::of(&self.seen.everywhere.total().to_le_bytes())
            .0
            .get();
        let gap = self.gap() * 3 / 4 + random % (self.gap() / 2);
        match &mut self.rest {
            Some(rest) if attempt.access == Access::LastChoice => rest.is_clean = false,
            // The request was already on its way.
            Some(rest) => rest.missing_results = rest.missing_results.saturating_add(gap),
            None => {
                self.rest = Some(RestPeriod {
                    start: now,
                    missing_results: gap,
                    last_result: now,
                    is_clean: true,
                });
            }
        }
    }

    /// Returns the number of results of the others for which the next rest lasts.
    fn gap(&self) -> u32 {
        // A healthy replica needs many results to show that it is like the others, so rests only grow with the evidence.
        let evidence = self.evidence_against(1.0) as u32;
        let doublings = self.rests.min(evidence).min(MAX_DOUBLINGS);
        (FIRST_GAP << doublings).min(TRIAL_GAP)
    }

    fn count_others(&mut self, others: Others, now: Instant) {
        let new = others.everywhere.since(self.seen.everywhere);
        self.others.add(new);
        self.other_nodes
            .add(others.on_other_nodes.since(self.seen.on_other_nodes));
        self.seen = others;
        // If the others refuse requests too, the stage needs whatever room this replica has.
        let is_busy = matches!(self.fault, FailureKind::REFUSAL | FailureKind::Status(503));
        let weight = if is_busy { self.gap() } else { 1 };
        if new.total() > 0
            && let Some(rest) = &mut self.rest
        {
            let results = new.successes.saturating_add(new.failures.saturating_mul(weight));
            rest.missing_results = rest.missing_results.saturating_sub(results);
            rest.last_result = now;
        }
    }

    /// Ends a rest that is due, and may then eject the replica. `may_rest`: whether others can take its requests.
    pub(super) fn review(&mut self, others: Others, may_rest: bool, now: Instant) {
        self.count_others(others, now);
        let Some(rest) = &self.rest else { return };
        let is_old = now >= rest.start + MIN_REST;
        let is_complete = rest.missing_results == 0 && (is_old || self.ejection.is_none());
        if !may_rest && (is_old || is_complete) {
            self.rest = None;
        } else if is_complete {
            self.rests = self.rests.saturating_add(1);
            self.clean_rests = self.clean_rests.saturating_add(rest.is_clean.into());
            self.open_time += rest.start - self.opened;
            self.rest_time += now - rest.start;
            self.rest = None;
            self.opened = now;
            if self.ejection.is_some() {
                self.own.scale(KEPT);
                self.others.scale(KEPT);
                self.other_nodes.scale(KEPT);
            } else if self.is_proven(now) {
                let fault = self.fault;
                self.ejection = Some(Ejection { fault, restarts: 0 });
                self.since = now;
            }
        }
    }

    /// Returns an upper bound for this replica's share of all failures, if it failed `ratio` times as often as `others`.
    fn expected_share(&self, others: WeightedCounts, ratio: f64) -> f64 {
        // Two results are added, because a replica without any has not shown that it is worse.
        let own = self.own.total + 2.0;
        let of_results = ratio * own / (own + others.total);
        if !self.has_keys || self.rest_time.is_zero() {
            return of_results;
        }
        // It may get all requests of a key with bad inputs while it is open.
        of_results.max(self.open_time.div_duration_f64(self.open_time + self.rest_time))
    }

    fn is_proven(&self, now: Instant) -> bool {
        let is_only_busy = self.fault == FailureKind::REFUSAL && now < self.last_success + MAX_BUSY_TIME;
        if is_only_busy || self.clean_rests < MIN_TRIALS || now < self.since + MIN_TIME {
            return false;
        }
        self.is_unlikely(MARGIN, EJECTION_CHANCE)
    }

    /// Returns whether a replica that fails `ratio` times as often as the others would have these results with less than this `chance`.
    fn is_unlikely(&self, ratio: f64, chance: f64) -> bool {
        // The failures before and in one rest may have one cause, so they count once.
        self.evidence_against(ratio) * f64::from(self.clean_rests) / self.own.failures > -chance.ln()
    }

    /// Returns the negative logarithm of the chance in [`Self::is_unlikely`], if all failures are independent.
    fn evidence_against(&self, ratio: f64) -> f64 {
        let own = self.own.failures;
        let others = self.others.failures;
        let share = own / (own + others);
        let expected = self.expected_share(self.others, ratio);
        if own == 0.0 || share <= expected {
            return 0.0;
        }
        // Chernoff's bound for the binomial distribution.
        let of_others = others * ((1.0 - share).max(f64::EPSILON) / (1.0 - expected)).ln();
        own * (share / expected).ln() + of_others
    }

    /// Returns whether the others fail about as often, or the ejected replica has recovered. `has_other_nodes`: whether
    /// these could take requests.
    pub(super) fn is_refuted(&self, has_other_nodes: bool) -> bool {
        // All replicas of this node may fail for one cause, and would end each other's probations.
        let is_like_other_nodes = !has_other_nodes || self.fails_like(self.other_nodes);
        let has_recovered = self.ejection.is_some() && self.missing_successes == 0;
        (self.fails_like(self.others) && is_like_other_nodes) || has_recovered
    }

    fn fails_like(&self, others: WeightedCounts) -> bool {
        // One failure is added for those that have begun the probation.
        let own = self.own.failures + 1.0;
        others.failures >= 2.0 && own / (own + others.failures) <= self.expected_share(others, MARGIN)
    }

    /// Returns whether the replica leaves its requests to the others, if it may.
    pub(super) fn steps_aside(&self) -> bool {
        self.rest.is_some() || self.ejection.is_some()
    }

    /// Returns whether the status should show the replica. Among many bad inputs, an ejection takes far longer.
    pub(super) fn is_notable(&self) -> bool {
        self.clean_rests >= MIN_NOTABLE_RESTS && self.is_unlikely(1.0, NOTABLE_CHANCE)
    }

    /// Returns whether an overloaded stage gives more answers with the replica than without it.
    pub(super) fn is_useful(&self) -> bool {
        // Timeouts and crashes delay other requests, so they may be the cause of the overload.
        self.own.share() < 0.5 && !matches!(self.fault, FailureKind::Timeout | FailureKind::Crash)
    }

    /// Returns the access of a replica that steps aside, and when it may change without a result.
    pub(super) fn access(&self, has_trial: bool, now: Instant) -> (Access, Option<Instant>) {
        let Some(rest) = &self.rest else {
            return (if has_trial { Access::Closed } else { Access::Trial }, None);
        };
        let until = match rest.missing_results {
            0 => rest.start + MIN_REST,
            _ => rest.last_result + FIRST_SILENCE * (1 << self.rests.min(MAX_DOUBLINGS)),
        };
        if now < until {
            (Access::Closed, Some(until))
        } else {
            (Access::LastChoice, None)
        }
    }
}
