//! Finds the places that a waiting revision can get if others give way (ADR 57).

use std::time::Instant;

use mosec_types::topology::Placement;

use super::evict::Eviction;
use super::need::Need;
use super::round::{MAX_RESERVATIONS, Round};
use crate::planner::{Plan, Usage};
use crate::reconcile::placement::room::{self, Candidate};
use crate::state::Rollout;

/// The room that a revision can get beyond the free resources.
pub(super) enum Outlook<'a> {
    /// This plan, after these replicas have given way.
    Room(Vec<Candidate<'a>>, Plan),
    /// It has to wait for the revisions before it in the queue.
    AfterOthers,
    NoBetter,
}

impl<'a> Outlook<'a> {
    /// `free` is the plan with only the free resources.
    pub(super) fn of(round: &Round, eviction: &Eviction<'a>, need: Need, free: &Plan) -> Self {
        let cluster = eviction.cluster;
        let rollout = eviction.waiting;
        let deficit = need.deficit(rollout, free);
        if deficit == 0 {
            return Self::NoBetter;
        }
        if round.reserved.places.len() >= MAX_RESERVATIONS {
            return Self::AfterOthers;
        }
        let (selected, plan) = find_room(round, eviction, need);
        let remaining = need.deficit(rollout, &plan);
        // It waits for the revisions before it instead of starting on a node with an earlier failure.
        let alone = || find_room(&Round::default(), eviction, need).1;
        if (remaining >= deficit || (need == Need::Service && remaining > 0))
            && !round.reserved.places.is_empty()
            && need.deficit(rollout, &alone()) < remaining.min(deficit)
        {
            return Self::AfterOthers;
        }
        // A rollout may take much longer than another attempt on such a node.
        let is_too_slow = need == Need::Service
            && need.accepts(free)
            && selected.iter().any(|it| cluster.is_in_steps(it.rollout));
        if remaining >= deficit || is_too_slow {
            return Self::NoBetter;
        }
        if is_harm_avoidable(round, eviction, need, &selected) {
            return Self::AfterOthers;
        }
        Self::Room(selected, plan)
    }
}

/// Returns whether less busy pipelines than the `selected` ones could give way after the earlier revisions in the queue.
fn is_harm_avoidable<'a>(
    round: &Round,
    eviction: &Eviction<'a>,
    need: Need,
    selected: &[Candidate<'a>],
) -> bool {
    let harm = |all: &[Candidate<'a>]| all.iter().map(|it| eviction.harm(it)).max().unwrap_or(0);
    !round.reserved.places.is_empty()
        && harm(selected) > 0
        && harm(&find_room(&Round::default(), eviction, need).0) < harm(selected)
}

/// Returns the replicas that have to give way for the best plan, and this plan.
fn find_room<'a>(round: &Round, eviction: &Eviction<'a>, need: Need) -> (Vec<Candidate<'a>>, Plan) {
    let cluster = eviction.cluster;
    let rollout = eviction.waiting;
    let spec = &rollout.deployment.spec;
    // Two pipelines that can both serve would otherwise stop each other in turns.
    let spares_equals =
        need == Need::Minimum && spec.idle_timeout.is_some() && !cluster.blocks_drain(rollout);
    let mut candidates = eviction.candidates(spares_equals);
    if matches!(need, Need::StepInPlace | Need::Files) {
        candidates.extend(
            cluster
                .model
                .serving(&spec.name)
                .map(|it| Candidate::whole(&[it])),
        );
    }
    candidates.retain_mut(|candidate| {
        candidate
            .replicas
            .retain(|(deployment, at)| !round.is_leaving(deployment, at));
        !candidate.replicas.is_empty()
    });
    let mut usage = round.usage_beside(cluster, rollout);
    for Rollout { deployment, .. } in cluster.model.rollouts.values() {
        for at in deployment
            .placements
            .iter()
            .filter(|at| round.is_leaving(deployment, at))
        {
            usage.remove_all(&deployment.spec, std::slice::from_ref(at));
        }
    }
    let planner = cluster.planner(rollout, &need.size(rollout));
    let (selected, plan) = room::select(&candidates, &usage, planner, |plan| need.deficit(rollout, plan));
    (selected.into_iter().cloned().collect(), plan)
}

/// Returns the places to reserve. If a lower priority waits, they are on the GPUs of the `selected` replicas if possible.
/// Otherwise, pipelines that take turns would keep a free GPU reserved for each other forever.
pub(super) fn spare_free_gpus(
    eviction: &Eviction<'_>,
    need: Need,
    later: &[(&Rollout, Instant)],
    usage: &Usage,
    selected: &[Candidate<'_>],
    plan: Plan,
) -> Vec<Placement> {
    let cluster = eviction.cluster;
    let rollout = eviction.waiting;
    let own = &rollout.deployment;
    if selected.is_empty()
        || later
            .iter()
            .all(|(it, _)| it.deployment.spec.priority >= own.spec.priority)
    {
        return plan.placements;
    }
    let mut usage = usage.clone();
    cluster
        .model
        .nodes
        .values()
        .for_each(|node| usage.fill_unused_gpus(node));
    let usage = room::usage_without(&usage, &Vec::from_iter(selected));
    let tight = cluster.planner(rollout, &need.size(rollout))(&usage);
    let cost = |plan: &Plan| (need.deficit(rollout, plan), plan.unplaced.len());
    std::cmp::min_by_key(tight, plan, cost).placements
}
