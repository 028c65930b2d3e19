//! Decides which replicas of a stage get no requests, because they fail or are slow (ADR 77). Pure.
//!
//! A broken replica and bad inputs cause the same failures. A replica in [`doubt`] therefore leaves its requests to the
//! others, and gets single ones as trials. Bad inputs then fail elsewhere, and a broken replica fails its trials. One success
//! ends the doubt, so [`flakiness`] finds the replicas that fail only some of their requests. [`pace`] finds slow replicas.
//! [`detour`] keeps the repeats of jobs from replicas that fail.

mod contrast;
mod detour;
mod doubt;
mod failing_keys;
mod flakiness;
mod overloads;
mod pace;
mod probation;
mod reference;
mod suspicion;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

use mosec_dispatch::AffinityKey;
use mosec_types::peers::{Peers, Pressure, Speed, StrictTally, Tally};
use mosec_types::{ReplicaId, RequestId};
use tokio::time::Instant;

use self::detour::Detour;
pub(crate) use self::detour::Repeat;
use self::doubt::Doubt;
use self::failing_keys::FailingKeys;
use self::flakiness::{Flakiness, StageResults};
pub(crate) use self::overloads::QueueLimits;
use self::overloads::{Overloads, Replicas};
use self::pace::Pace;

/// A replica is in doubt if bad inputs would cause its failures in a row with less than this probability.
const DOUBT_CHANCE: f64 = 1e-3;
const MIN_FAILURES: u32 = 3;
/// Successes of other replicas between two trials of one that is ejected or slow. It then gets at most 0.5 % of the requests.
const TRIAL_GAP: u32 = 200;
/// The weight that the share of bad inputs keeps with each batch.
const KEPT: f64 = 63.0 / 64.0;
/// Slow replicas rest while the fast ones would be less busy than this. With random arrivals and times, a request then
/// waits for fewer than four batches on average, which is the difference from which a replica is slow.
const MAX_UTILIZATION: f64 = 0.8;
/// Three missed heartbeats.
const PEERS_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between the reports of a node that has begun to fail, until another offers to take over.
const URGENT_INTERVAL: Duration = Duration::from_millis(100);
/// A key that keeps failing its trials works on other nodes if these have had this many successes, and no failure, in between.
const CLEAN_RUN: u32 = 16;
/// Time for which replicas on probation do not rely on other nodes, if none could take over.
const ALONE_TIME: Duration = Duration::from_secs(5);
const REFUSAL: Fault = Fault::Status(429);

/// The requests that a replica gets, in the order in which replicas are picked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Access {
    /// The next request, in a batch of its own.
    Trial = 0,
    Full = 1,
    /// Those for which no other replica of the node is free.
    LastChoice = 2,
    Closed = 3,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    Timeout,
    BrokenStream,
    Status(u16),
    Crash,
}

/// The meaning of a response for its replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict {
    /// For example an error of the client or of a callee.
    Neutral,
    /// The job has failed before. It raises no doubt, because one bad input would count several times.
    FailedRepeat(RequestId),
    /// An engine has responded with 429. It raises no doubt, because the engine may only be busy.
    Refusal,
    Failure(Fault),
    Success,
    /// Some requests of a batch have succeeded, and others have failed.
    Mixed(Fault),
}

impl Verdict {
    /// Returns the verdict of a batch that has requests with both.
    pub(crate) fn and(self, other: Self) -> Self {
        match (self.min(other), self.max(other)) {
            (Self::Failure(fault), Self::Success) => Self::Mixed(fault),
            (_, greater) => greater,
        }
    }
}

/// A batch or a connection that has ended.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Attempt {
    pub(crate) verdict: Verdict,
    /// That of the replica when it got the batch.
    pub(crate) access: Access,
    /// Zero if it says nothing about the speed of the replica.
    pub(crate) time: Duration,
    pub(crate) affinity: Option<AffinityKey>,
}

/// The state of a replica that has failed its trials while others succeeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ejection {
    pub(crate) fault: Fault,
    /// Grows each time that the replica should be restarted.
    pub(crate) restarts: u32,
}

/// The replicas of one stage on this node. Their records outlast their processes.
#[derive(Default)]
pub(crate) struct Outliers {
    replicas: BTreeMap<ReplicaId, Record>,
    /// The results on all nodes, without the failures of replicas in doubt.
    tally: Tally,
    /// The part of this node since its last report.
    unreported: Tally,
    /// The same two for [`Peers::strict_tally`].
    strict_tally: StrictTally,
    strict_unreported: StrictTally,
    /// The part of other nodes in the first.
    strict_remote: StrictTally,
    /// The time of that report, and whether it offered to take over. `None` once the next one is requested.
    reported: Option<(Instant, bool)>,
    last_success: Option<Instant>,
    /// The replica of that success, if it is on this node.
    last_working: Option<ReplicaId>,
    /// The recent share of batches with bad inputs. Failures on this node count once their replica has succeeded again.
    usual: f64,
    /// Successes per second on this node, and the start and the count of the next measurement.
    rate: f64,
    measurement: Option<(Instant, u32)>,
    peers: Option<(Instant, Peers)>,
    /// The end of [`ALONE_TIME`].
    alone_until: Option<Instant>,
    overloads: Overloads,
    /// Whether each replica had full access and no doubt at the last review.
    is_calm: bool,
    /// Only for workers with `affinity`.
    failing_keys: Option<FailingKeys>,
}

#[derive(Default)]
struct Record {
    /// The number of batches that it can run at the same time. Zero if it is not ready.
    places: u32,
    failures_in_a_row: u32,
    last_success: Option<Instant>,
    /// Its failures while it was in doubt. They enter the tally if a success shows that inputs have caused them.
    withheld: u32,
    doubt: Option<Doubt>,
    flakiness: Flakiness,
    detour: Detour,
    pace: Pace,
    /// [`Outliers::tally`] after its last success or trial, or at the start of the doubt.
    tried_at: Tally,
    has_trial: bool,
    /// Whether it was slow and not needed at the last review.
    is_spare: bool,
}

impl Record {
    fn is_trusted(&self) -> bool {
        self.places > 0 && self.doubt.is_none()
    }

    /// Returns whether it would take the requests of a replica that is slow or on probation.
    fn is_steady(&self) -> bool {
        self.is_trusted() && !self.flakiness.steps_aside()
    }

    fn ejection(&self) -> Option<Ejection> {
        self.flakiness
            .ejection()
            .or_else(|| self.doubt.as_ref()?.ejection)
    }

    /// Returns `None` unless a probation keeps requests from the replica.
    fn standing_on_probation(&mut self, now: Instant) -> Option<Standing> {
        let probation = self.flakiness.probation.as_ref().filter(|it| it.steps_aside())?;
        // A doubt needs fewer requests for an ejection.
        if self.doubt.is_some() && probation.ejection.is_none() {
            return None;
        }
        let detour = self.detour.review(probation.ejection.is_some(), true, now);
        let (access, until) = probation.access(self.has_trial, now);
        Some(Standing {
            access: detour.map_or(access, |_| Access::Closed),
            diagnosis: self.diagnosis(),
            until: detour.or(until),
        })
    }

    fn diagnosis(&self) -> Diagnosis {
        Diagnosis {
            ejection: self.ejection(),
            flaky: self.flakiness.notable_fault(),
        }
    }

    fn fails_unusually(&self, usual: f64) -> bool {
        self.failures_in_a_row >= MIN_FAILURES && usual.powf(self.failures_in_a_row.into()) < DOUBT_CHANCE
    }
}

/// The findings about a replica that its status shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Diagnosis {
    pub(crate) ejection: Option<Ejection>,
    /// Its last fault, if it fails far more often than the others. An ejection needs rests, which a busy stage cannot afford.
    pub(crate) flaky: Option<Fault>,
}

/// The result of [`Outliers::review`] for one replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Standing {
    pub(crate) access: Access,
    pub(crate) diagnosis: Diagnosis,
    /// The end of its rest, which needs another review.
    pub(crate) until: Option<Instant>,
}

impl Outliers {
    /// `has_homes`: whether the replicas are workers with `affinity`.
    pub(crate) fn new(has_homes: bool) -> Self {
        Self {
            failing_keys: has_homes.then(FailingKeys::default),
            ..Self::default()
        }
    }

    /// Records the end of a batch. Returns whether a review is needed. Otherwise, one each second is enough.
    pub(crate) fn record(&mut self, replica: ReplicaId, attempt: Attempt, now: Instant) -> bool {
        match attempt.verdict {
            Verdict::Neutral => return false,
            Verdict::FailedRepeat(job) => {
                if let Some(record) = self.replicas.get_mut(&replica) {
                    record
                        .detour
                        .record_failed_repeat(job, record.failures_in_a_row, now);
                }
            }
            Verdict::Refusal => self.record_strictly(replica, &attempt, Some(REFUSAL), now),
            Verdict::Failure(fault) => self.record_failure(replica, attempt, fault, now),
            Verdict::Success => {
                self.record_success(replica, attempt, now);
                self.record_strictly(replica, &attempt, None, now);
            }
            Verdict::Mixed(fault) => {
                self.record_success(replica, attempt, now);
                self.record_strictly(replica, &attempt, Some(fault), now);
            }
        }
        !self.is_calm
    }

    /// Records a result for [`flakiness`]. Failures in doubt are left out, so that one success ends an outage.
    fn record_strictly(&mut self, replica: ReplicaId, attempt: &Attempt, fault: Option<Fault>, now: Instant) {
        let stage = self.stage_results(now);
        let Some(Record { flakiness, doubt, .. }) = self.replicas.get_mut(&replica) else {
            return;
        };
        let result = match (fault, doubt) {
            (None, _) => flakiness.record_success(stage, now),
            (Some(_), Some(doubt)) if flakiness.ejection().is_none() => {
                if doubt.ejection.is_some() {
                    flakiness.clear();
                }
                return;
            }
            (Some(fault), _) => flakiness.record_failure(attempt, fault, stage, now),
        };
        self.is_calm &= fault.is_none() || flakiness.probation.is_none();
        self.strict_tally += result;
        self.strict_unreported += result;
    }

    fn stage_results(&self, now: Instant) -> StageResults {
        let has_other_offer = self.peers.is_some_and(|(_, it)| it.has_other_offer) && !self.is_alone(now);
        StageResults {
            everywhere: self.strict_tally,
            other_nodes: self.strict_remote,
            has_other_offer,
        }
    }

    fn record_success(&mut self, replica: ReplicaId, attempt: Attempt, now: Instant) {
        let Some(record) = self.replicas.get_mut(&replica) else {
            return;
        };
        if let Some(keys) = &mut self.failing_keys {
            record.last_success = Some(now);
            if let Some(key) = attempt.affinity {
                keys.record_success(key);
            }
        }
        let was_ejected = record.ejection().is_some();
        let (failures, withheld) = (take(&mut record.failures_in_a_row), take(&mut record.withheld));
        let results = Tally {
            successes: 1,
            failures: if was_ejected { 0 } else { withheld },
        };
        (record.doubt, record.detour) = (None, Detour::default());
        self.tally += results;
        self.unreported += results;
        (self.last_success, self.last_working) = (Some(now), Some(replica));
        self.measurement.get_or_insert((now, 0)).1 += 1;
        record.tried_at = self.tally;
        // With affinity, the replicas have different work.
        if !attempt.time.is_zero() && attempt.affinity.is_none() {
            record.pace.record(attempt.time, now);
        }
        if !was_ejected {
            self.learn_inputs(Tally { failures, ..results });
        }
    }

    fn record_failure(&mut self, replica: ReplicaId, mut attempt: Attempt, fault: Fault, now: Instant) {
        let original = attempt;
        let stage = self.stage_results(now);
        let has_neighbor = self
            .replicas
            .iter()
            .any(|(id, it)| *id != replica && it.is_trusted());
        if let Some(keys) = &mut self.failing_keys
            && let Some(key) = attempt.affinity.take()
            && let Some(record) = self.replicas.get_mut(&replica)
        {
            let key = keys.record_failure(key, now);
            if key.is_to_blame(record.last_success, now) {
                // One is enough to show other nodes that a key fails here too.
                self.unreported.failures = self.unreported.failures.max(1);
                let result = record.flakiness.record_bad_input(stage);
                self.strict_tally += result;
                self.strict_unreported += result;
                return;
            }
            if let Some(doubt) = record.doubt.as_mut().filter(|_| attempt.access == Access::Trial) {
                let others = self.tally.since(record.tried_at);
                let works_elsewhere = !has_neighbor && others.failures == 0 && others.successes >= CLEAN_RUN;
                doubt.repeated += u32::from(std::mem::replace(&mut key.was_tried, true) && !works_elsewhere);
            }
        }
        self.record_strictly(replica, &original, Some(fault), now);
        // The successes of other nodes arrive late, and all replicas may fail by now.
        let usual = if self.has_alternative() { self.usual } else { 1.0 };
        // The trial of an engine ignores affinity within the node, but not between nodes.
        attempt.affinity.take_if(|_| has_neighbor);
        let Some(record) = self.replicas.get_mut(&replica) else {
            return;
        };
        record.failures_in_a_row = record.failures_in_a_row.saturating_add(1);
        if let Some(doubt) = &mut record.doubt {
            record.withheld = record.withheld.saturating_add(1);
            doubt.record_failure(&attempt, fault, self.tally, usual, now);
            if attempt.access == Access::Trial {
                record.tried_at = self.tally;
            }
            return;
        }
        self.tally += Tally::FAILURE;
        self.unreported += Tally::FAILURE;
        if record.fails_unusually(self.usual) {
            record.doubt = Some(Doubt::new(&attempt, self.tally, now));
            record.tried_at = self.tally;
            self.is_calm = false;
        }
    }

    fn learn_inputs(&mut self, results: Tally) {
        let total = f64::from(results.total());
        let kept = if results.total() == 1 {
            KEPT
        } else {
            KEPT.powf(total)
        };
        // The lower limit avoids subnormal numbers, which are slow.
        self.usual =
            (self.usual * kept + (1.0 - kept) * f64::from(results.failures) / total).max(f64::EPSILON);
    }

    /// Returns whether a replica leaves the repeat of a job to the others. The next review then closes it for a moment.
    pub(crate) fn divert_repeat(&mut self, replica: ReplicaId, repeat: Repeat, now: Instant) -> bool {
        let has_better = self.peers.is_some_and(|(_, it)| it.can_take_over)
            || self
                .replicas
                .values()
                .any(|it| it.is_trusted() && !it.detour.is_suspected(now));
        let awaits_restart = self.is_restarting() || self.peers.is_some_and(|(_, it)| it.is_restarting);
        // Bad jobs can bring all replicas into doubt, and each would then wait for the others.
        let is_best = self.last_working == Some(replica) && !has_better && !awaits_restart;
        self.replicas
            .get_mut(&replica)
            .filter(|_| !is_best)
            .is_some_and(|it| it.detour.begin(repeat, has_better, awaits_restart, now))
    }

    fn is_restarting(&self) -> bool {
        self.replicas
            .values()
            .any(|it| it.places == 0 && !it.detour.is_avoided())
    }

    /// Sets whether a trial of the replica is running.
    pub(crate) fn set_trial(&mut self, replica: ReplicaId, is_running: bool) {
        if let Some(record) = self.replicas.get_mut(&replica) {
            record.has_trial = is_running;
        }
    }

    pub(crate) fn remove(&mut self, replica: ReplicaId) {
        self.replicas.remove(&replica);
        // It may have been the alternative for which repeats wait.
        self.replicas
            .values_mut()
            .for_each(|it| it.detour = Detour::default());
    }

    pub(crate) fn ejected(&self) -> usize {
        self.replicas.values().filter_map(Record::ejection).count()
    }

    /// Returns the standing of each replica in `ready`, which also has the number of batches that it runs at the same time.
    pub(crate) fn review(&mut self, ready: &[(ReplicaId, u32)], now: Instant) -> Vec<Standing> {
        self.update(ready, now);
        let peers = self.peers.map(|(_, peers)| peers).unwrap_or_default();
        let has_alternative = self.has_alternative();
        let fastest = Speed::of_fastest(self.speeds(now).chain(peers.speed));
        let has_room = fastest.is_some_and(|it| self.rate + peers.rate < MAX_UTILIZATION * it.capacity);
        let is_slow = |record: &Record| fastest.is_some_and(|it| record.pace.is_slow(it));
        // If all become slow together, each is slow compared with the earlier speed of the others.
        let has_faster =
            peers.can_take_over || self.replicas.values().any(|it| it.is_steady() && !is_slow(it));
        let has_steady =
            peers.can_take_over && !self.is_alone(now) || self.replicas.values().any(Record::is_steady);
        let is_overloaded = self.overloads.needs_help(has_room, now);
        let stage = self.stage_results(now);
        self.is_calm = true;
        let standing = |&(replica, _): &(ReplicaId, u32)| {
            let record = self.replicas.entry(replica).or_default();
            let may_rest = has_steady && !(is_overloaded && record.flakiness.is_useful());
            record.flakiness.review(stage, may_rest, now);
            if may_rest && let Some(standing) = record.standing_on_probation(now) {
                self.is_calm = false;
                return standing;
            }
            let others = self.tally.since(record.tried_at);
            let is_slow = is_slow(record);
            let until = record.doubt.as_ref().map(|it| it.rests_until(self.last_success));
            let until = until.filter(|&until| now < until);
            let is_due = |doubt: &Doubt| {
                doubt.is_trial_due(others, now) || !has_room && doubt.is_early_trial_due(others, now)
            };
            let detour = record.detour.review(record.doubt.is_some(), has_alternative, now);
            let access = match &record.doubt {
                _ if detour.is_some() => Access::Closed,
                Some(doubt) if !record.has_trial && is_due(doubt) => Access::Trial,
                Some(_) if !has_alternative => Access::Full,
                Some(_) if until.is_some() => Access::Closed,
                Some(_) => Access::LastChoice,
                None if !is_slow => Access::Full,
                None if !(has_room && has_faster) => Access::LastChoice,
                None if !record.has_trial && others.successes >= TRIAL_GAP => Access::Trial,
                None => Access::Closed,
            };
            record.is_spare = is_slow && has_room;
            self.is_calm &= !is_slow && record.doubt.is_none();
            Standing {
                access,
                diagnosis: record.diagnosis(),
                until: detour.or(until),
            }
        };
        ready.iter().map(standing).collect()
    }

    fn update(&mut self, ready: &[(ReplicaId, u32)], now: Instant) {
        for record in self.replicas.values_mut() {
            record.places = 0;
            // The share of bad inputs may have grown since the doubt began.
            if !record.fails_unusually(self.usual) {
                record.doubt.take_if(|it| it.ejection.is_none());
            }
        }
        for &(replica, places) in ready {
            self.replicas.entry(replica).or_default().places = places;
        }
        if let Some((since, count)) = self.measurement
            && now >= since + Duration::from_millis(900)
        {
            self.rate = f64::from(count) / (now - since).as_secs_f64();
            self.measurement = Some((now, 0));
        }
        self.peers.take_if(|(at, _)| now >= *at + PEERS_TIMEOUT);
    }

    /// Returns whether any replica would take the requests of one that is in doubt.
    fn has_alternative(&self) -> bool {
        self.peers.is_some_and(|(_, it)| it.can_take_over) || self.replicas.values().any(Record::is_trusted)
    }

    fn is_alone(&self, now: Instant) -> bool {
        self.alone_until > Some(now)
    }

    fn speeds(&self, now: Instant) -> impl Iterator<Item = Speed> + Clone {
        // A replica on probation may rest at any time, so the others must not count on its room.
        let reliable = self
            .replicas
            .values()
            .filter(|it| it.is_trusted() && it.flakiness.probation.is_none());
        reliable.filter_map(move |it| it.pace.speed(it.places, now))
    }

    fn can_take_over(&self, now: Instant) -> bool {
        // Upstreams with little load prefer one node, so a replica on another may wait for its trial forever.
        let can_take_over = |record: &Record| match &record.doubt {
            _ if record.flakiness.steps_aside() && !self.is_alone(now) => false,
            Some(_) if record.detour.needs_others(now) => false,
            Some(doubt) => doubt.is_stale(now) && doubt.is_trial_due(self.tally.since(record.tried_at), now),
            None => !record.is_spare && !record.detour.is_suspected(now),
        };
        self.replicas
            .values()
            .filter(|it| it.places > 0)
            .any(can_take_over)
    }

    /// Returns whether the next report should be sent now. A failing node may get all requests until it has the response.
    pub(crate) fn take_urgency(&mut self, now: Instant) -> bool {
        let mut doubts = self.replicas.values().filter_map(|it| it.doubt.as_ref());
        let awaits_offer = !self.has_alternative() && doubts.any(|it| it.is_new(now));
        let offers = self.can_take_over(now);
        self.reported
            .take_if(|(at, offered)| offers != *offered || awaits_offer && now >= *at + URGENT_INTERVAL)
            .is_some()
    }

    /// Returns the report for the other nodes.
    pub(crate) fn report(&mut self, now: Instant) -> Peers {
        let can_take_over = self.can_take_over(now);
        self.reported = Some((now, can_take_over));
        if let Some((_, peers)) = &mut self.peers {
            // Otherwise, two nodes could rely on each other.
            peers.can_take_over &= !can_take_over;
        }
        Peers {
            can_take_over,
            is_restarting: self.is_restarting(),
            tally: take(&mut self.unreported),
            strict_tally: take(&mut self.strict_unreported),
            has_other_offer: false,
            pressure: Pressure::default(),
            rate: self.rate,
            speed: Speed::of_fastest(self.speeds(now)),
        }
    }

    /// Records the reports of the other nodes.
    pub(crate) fn set_peers(&mut self, peers: Peers, now: Instant) {
        self.tally += peers.tally;
        if peers.tally.successes > 0 {
            (self.last_success, self.last_working) = (Some(now), None);
            self.learn_inputs(peers.tally);
        }
        self.strict_tally += peers.strict_tally;
        self.strict_remote += peers.strict_tally;
        // The node then offers to take over again, because a replica elsewhere may fail all of its requests.
        let has_asked_in_vain = self.reported.is_some_and(|(_, offered)| !offered)
            && !peers.can_take_over
            && self.replicas.values().any(|it| it.flakiness.steps_aside());
        // Nodes of release 0.4 do not report what a probation needs.
        let is_incomparable = peers.tally.successes > 0 && peers.strict_tally.all.total() == 0;
        if has_asked_in_vain || is_incomparable {
            self.alone_until = Some(now + ALONE_TIME);
        }
        self.peers = Some((now, peers));
    }

    pub(crate) fn has_probation(&self) -> bool {
        self.replicas.values().any(|it| it.flakiness.probation.is_some())
    }

    /// Records the state of some or all queues of the stage.
    pub(crate) fn record_pressure(&mut self, pressure: Pressure, limits: QueueLimits, now: Instant) {
        let peers = self.peers.map(|(_, peers)| peers).unwrap_or_default();
        let reliable = Speed::of_fastest(self.speeds(now).chain(peers.speed));
        let replicas = Replicas {
            rate: self.rate + peers.rate,
            reliable_capacity: reliable.map_or(0.0, |it| it.capacity),
            has_probation: self.has_probation(),
        };
        self.overloads.record(pressure, limits, replicas, now);
    }
}
