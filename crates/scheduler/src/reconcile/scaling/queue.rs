//! Serves the revisions that wait for resources, by priority and then by their waiting time (ADR 51).
//!
//! Each of them reserves the places that it will get. Later ones cannot take these, so large pipelines do not starve.
//! Each round chooses the places and the replicas that give way again, from the present state.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mosec_types::Revision;
use mosec_types::text::list_some;
use mosec_types::topology::{Activity, Deployment, Placement};

use super::cluster::{Cluster, change_activity};
use super::evict::Eviction;
use super::need::{Need, has_service};
use super::observed::Observed;
use super::outlook::{Outlook, spare_free_gpus};
use super::prepare::Unprepared;
use super::round::{MAX_RESERVATIONS, Round, Wait};
use crate::planner::occupied::SLOW_STOP;
use crate::reconcile::WaitReason;
use crate::reconcile::placement::Reservation;
use crate::reconcile::placement::room::Candidate;
use crate::state::{Rollout, ScalingDecision};

/// Time between plans for the revisions further back in the queue. With [`MAX_RESERVATIONS`], it keeps a long queue cheap.
const LATE_PLAN_INTERVAL: Duration = Duration::from_secs(2);
/// Time for which held requests wait for the start of an update, before the stopped revision starts as well.
const UPDATE_WAIT: Duration = Duration::from_secs(30);
const PREVIOUS_WORKERS: &str = "its previous workers to end";

impl Wait {
    /// Waits for the nodes. Returns the decision if this ends the start of a stopped revision.
    fn await_preparation(&mut self, rollout: &Rollout, state: Unprepared) -> Option<ScalingDecision> {
        match self.unprepared.insert(state) {
            Unprepared::Pending { node, download } => {
                self.reason = match download.as_str() {
                    "" => format!("its packages and model files on node {node}"),
                    progress => format!("its model files on node {node} ({progress})"),
                };
                None
            }
            Unprepared::Failed(error) => (rollout.deployment.activity == Activity::Stopped)
                .then(|| change_activity(rollout, Activity::Failed, error)),
        }
    }
}

impl Round {
    /// Returns the revisions that wait, each with the start of its wait, in the order in which they are served.
    pub(super) fn queue<'a>(
        &self,
        cluster: &Cluster<'a>,
        observed: &BTreeMap<Revision, Observed>,
    ) -> Vec<(&'a Rollout, Instant)> {
        let waiting = |(revision, rollout): (&Revision, &'a Rollout)| {
            let deployment = &rollout.deployment;
            let own = observed.get(revision);
            let is_idle = |it: &Observed| deployment.spec.idle_timeout.is_some() && it.is_idle(cluster.now);
            let waits = match deployment.activity {
                Activity::Stopped => self.must_start(cluster, rollout, own?),
                Activity::Active | Activity::Starting => {
                    cluster.placements.is_waiting(*revision) && !own.is_some_and(is_idle)
                }
                Activity::Stopping | Activity::Failed => false,
            };
            // The requests of a pipeline also wait for its canary or update.
            let demand = || {
                own.or_else(|| {
                    observed.get(&cluster.model.serving(&deployment.spec.name)?.deployment.revision)
                })?
                .demand
            };
            let since = || {
                demand()
                    .map(|it| it.since)
                    .into_iter()
                    .chain(self.waiting.get(revision).map(|it| it.since))
                    .min()
            };
            (waits && deployment.phase.needs_replicas()).then(|| (rollout, since().unwrap_or(cluster.now)))
        };
        let mut queue: Vec<_> = cluster.model.rollouts.iter().filter_map(waiting).collect();
        let prepares = |rollout: &Rollout| {
            let wait = self.waiting.get(&rollout.deployment.revision);
            wait.is_some_and(|it| it.preparation.is_pending(cluster))
        };
        let preparing = queue.iter().filter(|(it, _)| prepares(it));
        let highest = preparing
            .map(|(it, _)| it.deployment.spec.priority)
            .max()
            .unwrap_or(0);
        queue.sort_by_cached_key(|&(rollout, since)| {
            let deployment = &rollout.deployment;
            (
                // Otherwise, it would take a GPU between two turns, and keep it for the whole download.
                prepares(rollout) || would_displace(rollout, highest),
                Reverse(deployment.spec.priority),
                has_service(cluster, rollout),
                since,
            )
        });
        queue
    }

    /// Returns whether a stopped revision is needed.
    fn must_start(&self, cluster: &Cluster<'_>, rollout: &Rollout, observed: &Observed) -> bool {
        // While workers remain, the open requests are streams that have outlasted the stop. Otherwise, they are from an update.
        let has_requests = observed.demand.is_some()
            || observed.requests.queued_jobs > 0
            || (observed.requests.open > 0 && !cluster.has_workers(rollout.deployment.revision));
        let Some(update) = cluster
            .update_of(rollout)
            .filter(|it| it.deployment.activity.is_active())
        else {
            return has_requests;
        };
        let has_places = !cluster.placements.is_waiting(update.deployment.revision);
        if !update.promoted {
            return has_requests || has_places || cluster.view(update).can_serve();
        }
        // An update takes over the held requests, unless it does not fit or is slow.
        let is_slow = observed
            .demand
            .is_some_and(|it| cluster.now >= it.since + UPDATE_WAIT);
        let is_late = match self.waiting.get(&update.deployment.revision) {
            _ if has_places => is_slow,
            wait => wait.is_some_and(|it| !it.is_temporary || (is_slow && it.unprepared.is_some())),
        };
        has_requests && is_late && !cluster.view(update).can_serve()
    }

    /// Passes through the queue. Returns the next round, and its first decision.
    pub(super) fn next(
        &self,
        cluster: &Cluster<'_>,
        observed: &BTreeMap<Revision, Observed>,
        queue: &[(&Rollout, Instant)],
    ) -> (Self, Option<ScalingDecision>) {
        let mut round = Self::default();
        let mut decision = None;
        for (position, &(rollout, since)) in queue.iter().enumerate() {
            let revision = rollout.deployment.revision;
            let now = cluster.now;
            let reason = "pipelines that are earlier in the queue".into();
            let preparation = self
                .waiting
                .get(&revision)
                .map(|it| it.preparation.clone())
                .unwrap_or_default();
            let mut wait = Wait {
                since,
                next_plan: now,
                reason,
                is_temporary: true,
                preparation: preparation.clone(),
                unprepared: None,
            };
            match self.waiting.get(&revision) {
                Some(known)
                    if decision.is_some() || (position >= MAX_RESERVATIONS && now < known.next_plan) =>
                {
                    wait = known.clone()
                }
                None if decision.is_some() => {}
                _ => {
                    let reservations = round.reserved.places.len();
                    let eviction = Eviction {
                        cluster,
                        observed,
                        waiting: rollout,
                        since,
                        preparation: &preparation,
                    };
                    decision = round.serve(&eviction, &queue[position + 1..], &mut wait);
                    if round.reserved.places.len() == reservations {
                        wait.next_plan += LATE_PLAN_INTERVAL;
                    }
                }
            }
            round.waiting.insert(revision, wait);
        }
        (round, decision)
    }

    /// Reserves places for one revision. Returns the decision that starts it, or that makes room for it.
    fn serve(
        &mut self,
        eviction: &Eviction<'_>,
        later: &[(&Rollout, Instant)],
        wait: &mut Wait,
    ) -> Option<ScalingDecision> {
        let cluster = eviction.cluster;
        let rollout = eviction.waiting;
        let deployment = &rollout.deployment;
        if deployment
            .placements
            .iter()
            .any(|at| self.is_leaving(deployment, at))
        {
            // It would get resources only to give them up.
            return None;
        }
        if has_lingering_workers(eviction) {
            // Others would give way long before it can start.
            wait.reason = PREVIOUS_WORKERS.into();
            return None;
        }
        let usage = self.usage_beside(cluster, rollout);
        for need in Need::of(cluster, rollout) {
            let free = cluster.planner(rollout, &need.size(rollout))(&usage);
            match Outlook::of(self, eviction, need, &free) {
                Outlook::AfterOthers => return None,
                Outlook::NoBetter => {}
                Outlook::Room(selected, plan) => {
                    let places = spare_free_gpus(eviction, need, later, &usage, &selected, plan);
                    if !selected.is_empty()
                        && let Some(state) = wait.preparation.request(cluster, rollout, &places)
                    {
                        // Others may use its places in the meantime, but only if they will return them.
                        let priority = deployment.spec.priority;
                        if eviction.preparation.is_pending(cluster)
                            && later.iter().any(|(it, _)| would_displace(it, priority))
                        {
                            self.reserve(deployment, places, &[]);
                        }
                        return wait.await_preparation(rollout, state);
                    }
                    if need == Need::Files {
                        continue;
                    }
                    wait.reason = describe(&selected);
                    self.reserve(deployment, places, &selected);
                    return eviction.next_decision(&selected);
                }
            }
            let is_new = |at| deployment.placements.binary_search(at).is_err();
            if need.accepts(&free) && free.placements.iter().any(is_new) {
                self.reserve(deployment, free.placements, &[]);
                if deployment.activity != Activity::Stopped {
                    break;
                }
                wait.reason = PREVIOUS_WORKERS.into();
                return start(cluster, rollout, eviction.observed.get(&deployment.revision));
            }
            if let Some(obstacle) = free.main_obstacle() {
                wait.reason = format!("free resources: {obstacle}");
            } else if !free.blocked.is_empty() {
                wait.reason = WaitReason::Gpus.to_string();
            }
        }
        wait.is_temporary = false;
        None
    }

    fn reserve(&mut self, deployment: &Deployment, mut planned: Vec<Placement>, evicted: &[Candidate<'_>]) {
        planned.retain(|at| deployment.placements.binary_search(at).is_err());
        self.reserved.places.push(Reservation {
            revision: deployment.revision,
            spec: deployment.spec.clone(),
            placements: planned,
        });
        for candidate in evicted {
            self.reserved.evicted.entry(candidate.revision()).or_default();
            for &(other, at) in &candidate.replicas {
                self.reserved
                    .evicted
                    .entry(other.revision)
                    .or_default()
                    .insert(at.clone());
            }
        }
    }
}

/// Returns whether the waiting revision stopped long ago, and still has workers.
fn has_lingering_workers(eviction: &Eviction<'_>) -> bool {
    let cluster = eviction.cluster;
    let revision = eviction.waiting.deployment.revision;
    let is_old = |it: &Observed| it.activity == Activity::Stopped && it.age(cluster.now) >= SLOW_STOP;
    eviction.observed.get(&revision).is_some_and(is_old) && cluster.has_workers(revision)
}

/// Returns whether a revision ranks below this priority, but would never return the resources that it gets.
fn would_displace(rollout: &Rollout, priority: u32) -> bool {
    let spec = &rollout.deployment.spec;
    spec.idle_timeout.is_none() && spec.priority < priority
}

/// Starts a stopped revision, once its previous workers have ended. Their reports would be mistaken for those of the new ones.
fn start(cluster: &Cluster<'_>, rollout: &Rollout, observed: Option<&Observed>) -> Option<ScalingDecision> {
    let has_jobs = observed.is_some_and(|it| it.requests.queued_jobs > 0);
    let (reason, stopped_canary) = match cluster.update_of(rollout).filter(|it| !it.promoted) {
        Some(canary) if canary.deployment.activity.is_active() => ("a canary needs it", None),
        canary if has_jobs => ("a job waits", canary),
        canary => ("a request waits", canary),
    };
    let mut revisions = [rollout].into_iter().chain(stopped_canary);
    let have_ended = !revisions.any(|it| cluster.has_workers(it.deployment.revision));
    have_ended.then(|| change_activity(rollout, Activity::Starting, reason))
}

fn describe(selected: &[Candidate<'_>]) -> String {
    let running = selected
        .iter()
        .filter(|it| it.rollout.deployment.activity != Activity::Stopping);
    let mut revisions = Vec::from_iter(running.map(|it| format!("revision {}", it.revision())));
    revisions.dedup();
    match revisions.as_slice() {
        [] => "stopping pipelines to finish their requests".into(),
        revisions => format!("its turn after {}", list_some(revisions)),
    }
}
