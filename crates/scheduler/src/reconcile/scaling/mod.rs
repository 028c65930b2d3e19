//! Decides which pipelines run, and with how many replicas. Does not read the clock: the caller passes `now`.
//!
//! [`Scaler`] keeps what the leader has [`observed`] of each revision. Revisions with a [`need`] are in a [`queue`],
//! which asks for their [`outlook`]. [`evict`] makes room for them after the nodes [`prepare`] them. [`activity`] ends
//! starts and stops, and [`resize`] follows the [`size`] that the [`demand`] of each stage needs.

mod activity;
mod cluster;
mod demand;
mod evict;
mod explain;
mod need;
mod observed;
mod outlook;
mod prepare;
mod queue;
mod resize;
mod round;
mod size;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mosec_types::topology::{Activity, Phase};
use mosec_types::{NodeId, Revision, StageKey};

pub(super) use self::cluster::Cluster;
use self::observed::Observed;
use self::prepare::Unprepared;
use self::round::Round;
use crate::planner::partitions::Partitions;
use crate::reconcile::placement::fit::StartRoom;
use crate::reconcile::placement::{PlacementTracker, Reservations};
use crate::reports::load::{Loads, Requests};
use crate::state::{Command, Model, Rollout, ScalingDecision};

/// Gateways and agents report at this interval.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which sizes are checked and the same queue is planned again, because turns may have ended.
const ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// Time in which all gateways find a new leader. Until then, it does not know their open requests, and stops nothing.
const TAKEOVER_TIME: Duration = Duration::from_secs(5);
/// The same time while a known gateway is missing. It may still wait for a previous leader that has paused.
const LONG_TAKEOVER_TIME: Duration = Duration::from_secs(15);
/// Maximum number of stopped revisions whose room is checked in each [`SAMPLE_INTERVAL`]. Each check takes a plan.
const MAX_ROOM_CHECKS: usize = 100;

/// The leader's memory for scaling.
pub struct Scaler {
    /// Whether any revision scales or may roll out in place. Otherwise, there is nothing to decide.
    is_used: bool,
    observed: BTreeMap<Revision, Observed>,
    next_sample: Instant,
    /// The rest of [`MAX_ROOM_CHECKS`].
    room_checks: usize,
    /// The broken links at the last check for room.
    partitions: Partitions,
    /// Until this time, only a wait needs a decision. `None` during starts and stops, and after a decision.
    next_check: Option<Instant>,
    leads_since: Instant,
    /// Whether a known gateway has not reported to this leader.
    pub(super) lacks_gateway: bool,
    round: Round,
    /// Version of the state and time of `round`. `None` if it ended early, with a decision.
    round_made: Option<(u64, Instant)>,
}

impl Scaler {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            is_used: false,
            observed: BTreeMap::new(),
            next_sample: now,
            room_checks: 0,
            partitions: Partitions::default(),
            next_check: None,
            leads_since: now,
            lacks_gateway: false,
            round: Round::default(),
            round_made: None,
        }
    }

    /// Returns whether the report of a gateway may end a stop.
    pub(super) fn awaits_gateways(&self) -> bool {
        self.observed.values().any(|it| it.activity == Activity::Stopping)
    }

    /// Returns whether to look at all revisions. Loads change slowly, so most changes of the state do not need this.
    pub(super) fn is_due(&self, loads: &Loads, placements: &PlacementTracker, now: Instant) -> bool {
        self.next_check.is_none_or(|at| now >= at) || placements.has_waiting() || loads.has_held_requests()
    }

    pub(super) fn observe(&mut self, model: &Model, loads: &mut Loads, now: Instant) {
        let samples = (now >= self.next_sample).then(|| {
            self.next_sample = now + SAMPLE_INTERVAL;
            self.room_checks = MAX_ROOM_CHECKS;
            loads.forget_old(now);
            (loads.by_stage(), loads.response_rates(now))
        });
        let scaling = || model.rollouts.values().filter(|it| it.deployment.spec.scales());
        let serves = |rollout: &&Rollout| rollout.deployment.phase == Phase::Serving;
        self.is_used = scaling().next().is_some() || model.rollouts.values().any(Rollout::allows_in_place);
        // Jobs that no gateway runs need no replicas.
        let stores = loads.job_stores(|report| report.runs_jobs, now);
        let mut count = 0;
        for Rollout { deployment, .. } in scaling().filter(serves) {
            count += 1;
            let new = || Observed::new(deployment, model.version, now);
            let observed = self.observed.entry(deployment.revision).or_insert_with(new);
            let requests = Requests {
                queued_jobs: stores.backlogs(&deployment.spec).iter().map(|it| it.queued).sum(),
                ..loads.requests(&deployment.spec.name, now)
            };
            observed.observe(deployment, model.version, requests, now);
            if deployment.activity == Activity::Failed {
                observed.observe_failure(&model.nodes);
            }
            if let Some((stage_loads, rates)) = &samples {
                observed.observe_load(deployment, stage_loads, &stores, now);
                let rate = rates.get(&deployment.revision).copied().unwrap_or_default();
                observed.observe_responses(rate, SAMPLE_INTERVAL);
            }
        }
        if self.observed.len() > count {
            self.observed
                .retain(|revision, _| model.rollouts.get(revision).filter(serves).is_some());
        }
    }

    /// Returns the next decision for the state of the last [`observe`](Self::observe). If it is not logged, a later call
    /// returns it again.
    pub(super) fn next_decision(&mut self, cluster: &Cluster<'_>) -> Option<ScalingDecision> {
        let decision = self.decide(cluster);
        if decision.is_none() && self.room_checks > 0 {
            self.check_room(cluster);
        }
        let is_changing = |it: &Observed| matches!(it.activity, Activity::Starting | Activity::Stopping);
        let is_steady =
            decision.is_none() && self.round.waiting.is_empty() && !self.observed.values().any(is_changing);
        self.next_check = is_steady.then(|| cluster.now + ROUND_INTERVAL);
        decision
    }

    fn decide(&mut self, cluster: &Cluster<'_>) -> Option<ScalingDecision> {
        if !self.is_used {
            self.round = Round::default();
            return None;
        }
        if let Some(decision) = self.serve_queue(cluster) {
            if let Some(observed) = self.observed.get_mut(&decision.revision) {
                observed.failed_nodes = cluster.failed_nodes(decision.revision);
            }
            return Some(decision);
        }
        let takeover = if self.lacks_gateway {
            LONG_TAKEOVER_TIME
        } else {
            TAKEOVER_TIME
        };
        let round = &self.round;
        let may_stop = cluster.now >= self.leads_since + takeover;
        let change = self.observed.iter().find_map(|(revision, observed)| {
            let rollout = cluster.model.rollouts.get(revision)?;
            let must_stop = round.reserved.evicted.contains_key(revision);
            let stop = || {
                if may_stop {
                    activity::stop(cluster, rollout, observed, must_stop)
                } else {
                    None
                }
            };
            activity::follow_start(cluster, rollout, observed).or_else(stop)
        });
        change.or_else(|| {
            let mut revisions = self.observed.iter_mut();
            revisions.find_map(|(revision, observed)| {
                resize::next_size(cluster, cluster.model.rollouts.get(revision)?, observed, round)
            })
        })
    }

    /// Finds the stopped revisions that a request could not start, beginning with the oldest results.
    fn check_room(&mut self, cluster: &Cluster<'_>) {
        let model = cluster.model;
        let failures = cluster.placements.failures();
        if self.partitions != failures.partitions {
            self.partitions = failures.partitions.clone();
            self.observed.values_mut().for_each(|it| it.lack_of_room.1 = 0);
        }
        let is_due = |it: &Observed| it.activity == Activity::Stopped && it.lack_of_room.1 != model.version;
        let mut due = Vec::from_iter(self.observed.iter_mut().filter(|(_, it)| is_due(it)));
        due.sort_by_key(|(_, it)| it.lack_of_room.1);
        let mut room = StartRoom::new(model, failures);
        for (revision, observed) in due.into_iter().take(self.room_checks) {
            self.room_checks -= 1;
            let rollout = &model.rollouts[revision];
            let plan = room.plan(rollout);
            observed.lack_of_room = match plan.main_obstacle() {
                // The result can change without a new version.
                Some(it) if it.awaits_heartbeat() => (observed.lack_of_room.0.take(), model.version - 1),
                obstacle => (
                    obstacle.map(|it| explain::lack_of_room(rollout, it)),
                    model.version,
                ),
            };
        }
    }

    fn serve_queue(&mut self, cluster: &Cluster<'_>) -> Option<ScalingDecision> {
        let queue = self.round.queue(cluster, &self.observed);
        let known = &self.round.waiting;
        let is_same = queue.len() == known.len()
            && queue
                .iter()
                .all(|(it, _)| known.contains_key(&it.deployment.revision));
        let is_recent = |(version, at)| version == cluster.model.version && cluster.now < at + ROUND_INTERVAL;
        if is_same && self.round_made.is_some_and(is_recent) {
            return None;
        }
        let (round, decision) = self.round.next(cluster, &self.observed, &queue);
        self.round = round;
        self.round_made = decision.is_none().then_some((cluster.model.version, cluster.now));
        decision
    }

    /// Returns the reservations after the last [`next_decision`](Self::next_decision).
    pub(super) fn reservations(&self) -> &Reservations {
        &self.round.reserved
    }

    /// Returns the stages whose packages and model files a node should get now.
    pub fn stages_to_prepare(&self, node: &NodeId) -> Vec<StageKey> {
        self.round
            .waiting
            .values()
            .flat_map(|it| it.preparation.stages_on(node))
            .collect()
    }

    /// Returns the command that fails a rollout whose preparation has failed.
    pub(super) fn failed_preparation(&self, model: &Model) -> Option<Command> {
        self.round.waiting.iter().find_map(|(&revision, wait)| {
            let Some(Unprepared::Failed(reason)) = wait.unprepared.clone() else {
                return None;
            };
            let phase = Phase::Failed { reason };
            model
                .rollouts
                .get(&revision)?
                .deployment
                .phase
                .is_rollout()
                .then_some(Command::SetPhase { revision, phase })
        })
    }

    /// Returns whether other pipelines will make room for a revision, or for the stopped one that a canary needs.
    pub(super) fn makes_room_for(&self, model: &Model, revision: Revision) -> bool {
        let stopped = || {
            let canary = model.rollouts.get(&revision).filter(|it| !it.promoted)?;
            let serving = &model.serving(&canary.deployment.spec.name)?.deployment;
            if serving.activity != Activity::Stopped {
                return None;
            }
            self.awaited_room(serving.revision)
        };
        match self.round.waiting.get(&revision) {
            Some(wait) => wait.is_temporary,
            None => !self.round.waiting.is_empty() && stopped().is_some(),
        }
    }

    /// Returns what a revision waits for, if other pipelines will make room for it.
    pub(super) fn awaited_room(&self, revision: Revision) -> Option<&str> {
        let wait = self.round.waiting.get(&revision)?;
        wait.is_temporary.then_some(&wait.reason)
    }
}
