//! Serves the revisions that wait for resources, by priority and then by their waiting time (ADR 51).
//!
//! Each of them reserves the places that it will get. Later ones cannot take these, so large pipelines do not starve.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mosec_types::Revision;
use mosec_types::text::list_some;
use mosec_types::topology::{Activity, Deployment, Phase, Placement};

use super::cluster::{Cluster, change_activity};
use super::evict::{self, Candidate, IDLE_AFTER};
use super::observed::Observed;
use crate::planner::{Plan, Usage};
use crate::reconcile::placement::{Reservation, in_place};
use crate::state::{Rollout, ScalingDecision};

/// Maximum number of revisions for which room is made at the same time.
const MAX_RESERVATIONS: usize = 16;
/// Time between plans for the revisions further back in the queue. With the limit above, it keeps a long queue cheap.
const LATE_PLAN_INTERVAL: Duration = Duration::from_secs(2);

/// The result of one pass through the waiting revisions.
#[derive(Default)]
pub(super) struct Round {
    pub(super) waiting: BTreeMap<Revision, Wait>,
    pub(super) reserved: Vec<Reservation>,
    /// Replicas that give way to earlier revisions.
    evicted: Vec<(Revision, Vec<Placement>)>,
}

#[derive(Clone)]
pub(super) struct Wait {
    since: Instant,
    next_plan: Instant,
    /// Completes "waits for".
    pub(super) reason: String,
    /// Whether the revision gets its resources without an action of the user.
    pub(super) is_temporary: bool,
}

impl Round {
    /// Returns the revisions that wait, each with the start of its wait, in the order in which they are served.
    pub(super) fn queue<'a>(
        &self,
        cluster: &Cluster<'a>,
        observed: &BTreeMap<Revision, Observed>,
    ) -> Vec<(&'a Rollout, Instant)> {
        let waiting = |(revision, rollout): (&Revision, &'a Rollout)| {
            let (deployment, observed) = (&rollout.deployment, observed.get(revision));
            let held_since = observed.and_then(|it| it.requests.held_since);
            let is_idle = |it: &Observed| {
                deployment.spec.idle_timeout.is_some() && it.idle_for(cluster.now) >= IDLE_AFTER
            };
            let waits = match deployment.activity {
                // An update takes over the held requests, unless it is a canary. If it fails, its open ones come back.
                Activity::Stopped => match cluster.update_of(rollout) {
                    Some(update) => !update.promoted,
                    // While workers remain, the open requests are streams that have outlasted the stop.
                    None => observed.is_some_and(|it| {
                        it.requests.held > 0 || (it.requests.open > 0 && !cluster.has_workers(*revision))
                    }),
                },
                Activity::Active | Activity::Starting => {
                    cluster.placements.is_waiting(*revision) && !observed.is_some_and(is_idle)
                }
                Activity::Stopping | Activity::Failed => false,
            };
            // Clients that give up and try again do not lose their place while any request waits.
            let since = || self.waiting.get(revision).map(|wait| wait.since).or(held_since);
            (waits && deployment.phase.needs_replicas()).then(|| (rollout, since().unwrap_or(cluster.now)))
        };
        let mut queue: Vec<_> = cluster.model.rollouts.iter().filter_map(waiting).collect();
        queue.sort_by_key(|&(rollout, since)| (Reverse(rollout.deployment.spec.priority), since));
        queue
    }

    /// Passes through the queue. Returns the next round, and its first decision.
    pub(super) fn next(
        &self,
        cluster: &Cluster<'_>,
        observed: &BTreeMap<Revision, Observed>,
        queue: &[(&Rollout, Instant)],
    ) -> (Self, Option<ScalingDecision>) {
        let (mut round, mut decision) = (Self::default(), None);
        for (position, &(rollout, since)) in queue.iter().enumerate() {
            let (revision, now) = (rollout.deployment.revision, cluster.now);
            let reason = "pipelines that are earlier in the queue".into();
            let mut wait = Wait {
                since,
                next_plan: now,
                reason,
                is_temporary: true,
            };
            match self.waiting.get(&revision) {
                Some(known)
                    if decision.is_some() || (position >= MAX_RESERVATIONS && now < known.next_plan) =>
                {
                    wait = known.clone()
                }
                None if decision.is_some() => {}
                _ => {
                    let reservations = round.reserved.len();
                    decision = round.serve(cluster, observed, rollout, &mut wait);
                    if round.reserved.len() == reservations {
                        wait.next_plan += LATE_PLAN_INTERVAL;
                    }
                }
            }
            round.waiting.insert(revision, wait);
        }
        (round, decision)
    }

    fn serve(
        &mut self,
        cluster: &Cluster<'_>,
        observed: &BTreeMap<Revision, Observed>,
        rollout: &Rollout,
        wait: &mut Wait,
    ) -> Option<ScalingDecision> {
        let deployment = &rollout.deployment;
        if self
            .evicted
            .iter()
            .any(|(revision, _)| *revision == deployment.revision)
        {
            // Another revision waits for this one, so they would wait for each other.
            wait.is_temporary = false;
            return None;
        }
        let (sizes, mut usage) = (
            needed_sizes(cluster, rollout),
            self.usage_beside(cluster, rollout),
        );
        let plan = cluster.plan(rollout, &sizes[0], &usage);
        if plan.unplaced.is_empty() {
            if deployment.activity != Activity::Stopped {
                // It gets places that later revisions had reserved. If it needs none, only replicas above the minimum
                // are missing, or some cannot start.
                if plan
                    .placements
                    .iter()
                    .any(|at| !deployment.placements.contains(at))
                {
                    self.reserve(deployment, plan.placements);
                }
                wait.is_temporary = false;
                return None;
            }
            self.reserve(deployment, plan.placements);
            wait.reason = "its previous workers to end".into();
            // Their reports would be mistaken for those of the new ones.
            let has_ended = !cluster.has_workers(deployment.revision);
            let reason = cluster
                .update_of(rollout)
                .map_or("a request waits", |_| "a canary needs it");
            return has_ended.then(|| change_activity(rollout, Activity::Starting, reason));
        }
        if self.reserved.len() >= MAX_RESERVATIONS {
            return None;
        }
        self.remove_leaving(cluster, &mut usage);
        let mut candidates = evict::candidates(cluster, observed, rollout);
        candidates.retain(|candidate| !self.is_evicted(candidate));
        for size in &sizes {
            match evict::select(&candidates, &usage, |usage| cluster.plan(rollout, size, usage)) {
                // The rollout already has this much, and continues in smaller steps.
                Ok((_, plan))
                    if plan
                        .placements
                        .iter()
                        .all(|at| deployment.placements.contains(at)) => {}
                Ok((selected, plan)) => {
                    wait.reason = describe(&selected);
                    self.reserve(deployment, plan.placements);
                    self.evicted.extend(
                        selected
                            .iter()
                            .map(|it| (it.rollout.deployment.revision, it.placements.clone())),
                    );
                    return evict::evict(&selected, rollout);
                }
                Err(_) if self.is_blocked_by_earlier(cluster, rollout, size) => return None,
                Err(plan) => wait.reason = format!("free resources: {}", plan.unplaced[0]),
            }
        }
        let Some((serving, plan)) = plan_in_place(cluster, rollout, &sizes[0], usage) else {
            wait.is_temporary = false;
            return None;
        };
        wait.reason = "the serving revision to stop".into();
        self.reserve(deployment, plan.placements);
        let reason = format!("makes room for revision {}", deployment.revision);
        serving
            .deployment
            .activity
            .is_active()
            .then(|| change_activity(serving, Activity::Stopping, &reason))
    }

    /// Returns whether the revision could get its resources if no others waited.
    fn is_blocked_by_earlier(&self, cluster: &Cluster<'_>, rollout: &Rollout, size: &[u32]) -> bool {
        if self.reserved.is_empty() {
            return false;
        }
        let mut usage = Self::default().usage_beside(cluster, rollout);
        evict::remove_evictable(cluster.model, &rollout.deployment.spec, &mut usage);
        cluster.plan(rollout, size, &usage).unplaced.is_empty()
    }

    /// Returns the resources that other revisions use or have reserved.
    pub(super) fn usage_beside(&self, cluster: &Cluster<'_>, rollout: &Rollout) -> Usage {
        let mut usage = cluster.placements.usage().clone();
        usage.remove_all(&rollout.deployment.spec, &rollout.deployment.placements);
        for reservation in &self.reserved {
            usage.add_all(&reservation.spec, &reservation.placements);
        }
        usage
    }

    /// Subtracts the replicas that will end in any case.
    fn remove_leaving(&self, cluster: &Cluster<'_>, usage: &mut Usage) {
        let rollouts = &cluster.model.rollouts;
        for Rollout { deployment, .. } in rollouts.values() {
            if deployment.activity == Activity::Stopping || !deployment.phase.needs_replicas() {
                usage.remove_all(&deployment.spec, &deployment.placements);
            }
        }
        for (revision, placements) in &self.evicted {
            usage.remove_all(&rollouts[revision].deployment.spec, placements);
        }
    }

    fn reserve(&mut self, deployment: &Deployment, mut planned: Vec<Placement>) {
        planned.retain(|at| deployment.placements.binary_search(at).is_err());
        self.reserved.push(Reservation {
            revision: deployment.revision,
            spec: deployment.spec.clone(),
            placements: planned,
        });
    }

    fn is_evicted(&self, candidate: &Candidate<'_>) -> bool {
        let own = candidate.rollout.deployment.revision;
        self.evicted
            .iter()
            .any(|(revision, placements)| *revision == own && *placements == candidate.placements)
    }

    /// Returns whether a waiting revision has reserved a place on a node of this one.
    pub(super) fn needs_nodes_of(&self, deployment: &Deployment) -> bool {
        let mut reserved = self.reserved.iter().flat_map(|it| &it.placements);
        reserved.any(|place| deployment.placements.iter().any(|own| own.node == place.node))
    }
}

/// Returns the numbers of replicas for which others give way, and then a smaller alternative if there is one.
fn needed_sizes(cluster: &Cluster<'_>, rollout: &Rollout) -> Vec<Vec<u32>> {
    let (deployment, minimum) = (&rollout.deployment, rollout.minimum());
    if deployment.activity == Activity::Stopped {
        return vec![minimum];
    }
    let counts = deployment.replica_counts().into_iter().zip(&minimum);
    let mut sizes = vec![counts.map(|(count, &minimum)| count.min(minimum)).collect()];
    // An update in steps needs room for one replica of each stage. The serving revision provides the rest.
    let serving = || cluster.model.serving(&deployment.spec.name);
    if deployment.phase.is_rollout() && serving().is_some_and(|it| it.deployment.activity.has_replicas()) {
        sizes.push(vec![1; minimum.len()]);
    }
    sizes
}

/// Returns the serving revision and the plan without it, if it may stop and `update` has no other way.
fn plan_in_place<'a>(
    cluster: &Cluster<'a>,
    update: &Rollout,
    size: &[u32],
    mut usage: Usage,
) -> Option<(&'a Rollout, Plan)> {
    if update.deployment.phase != Phase::Starting {
        return None;
    }
    let serving = cluster.model.serving(&update.deployment.spec.name)?;
    let old = &serving.deployment;
    if !in_place::holds_requests(update, serving)
        || !matches!(old.activity, Activity::Active | Activity::Starting)
    {
        return None;
    }
    in_place::plan_if_needed(cluster.placements.failures(), cluster.model, update)?;
    usage.remove_all(&old.spec, &old.placements);
    Some((serving, cluster.plan(update, size, &usage))).filter(|(_, plan)| plan.unplaced.is_empty())
}

fn describe(selected: &[&Candidate<'_>]) -> String {
    let mut revisions: Vec<_> = selected
        .iter()
        .map(|it| format!("revision {}", it.rollout.deployment.revision))
        .collect();
    revisions.dedup();
    match revisions.as_slice() {
        [] => "stopping pipelines to finish their requests".into(),
        revisions => format!("its turn after {}", list_some(revisions)),
    }
}
