//! Changes the size of an active revision, as far as its replicas and the free resources allow.

use std::fmt::Write as _;

use mosec_types::topology::{NodeHealth, Placement};

use super::cluster::{Cluster, change_size};
use super::observed::Observed;
use super::round::Round;
use crate::state::{Rollout, ScalingDecision};

pub(super) fn next_size(
    cluster: &Cluster<'_>,
    rollout: &Rollout,
    observed: &mut Observed,
    round: &Round,
) -> Option<ScalingDecision> {
    let deployment = &rollout.deployment;
    if let Some(decision) = drop_unplaced(cluster, rollout) {
        return Some(decision);
    }
    let wanted = || {
        let stages = deployment.stages().zip(&observed.stages);
        stages.map(|((index, stage), size)| {
            size.wanted(stage, rollout.minimum_of(index), deployment.replica_count(index))
        })
    };
    if wanted().eq(deployment.replicas.iter().copied()) {
        observed.obstacle = None;
        return None;
    }
    if !deployment.activity.is_active() || cluster.now < observed.next_resize || cluster.is_in_steps(rollout)
    {
        return None;
    }
    let (current, mut next): (_, Vec<_>) = (deployment.replica_counts(), wanted().collect());
    if cluster.loads.has_silent_gateway(cluster.now) {
        next = next
            .iter()
            .zip(&current)
            .map(|(&next, &current)| next.max(current))
            .collect();
    }
    if next.iter().zip(&current).any(|(next, current)| next > current) {
        let plan = cluster.planner(rollout, &next)(&round.usage_beside(cluster, rollout));
        observed.obstacle = plan.unplaced.first().map(ToString::to_string);
        for (((stage, _), next), &current) in deployment.stages().zip(&mut next).zip(&current) {
            *next = current.max(*next - plan.unplaced_of(stage)).min(*next);
        }
    }
    if next == current {
        observed.delay_resize(cluster.now);
        return None;
    }
    let mut reason = String::new();
    for (at, stage) in deployment
        .spec
        .stages
        .iter()
        .enumerate()
        .filter(|&(at, _)| next[at] != current[at])
    {
        let load = observed.stages[at].explain(stage);
        let _ = write!(reason, "{} {} -> {}: {load}; ", stage.name, current[at], next[at]);
    }
    Some(change_size(rollout, next, reason.trim_end_matches("; ")))
}

/// Gives up replicas above the minimum that fit nowhere, such as those that a larger model has taken over.
fn drop_unplaced(cluster: &Cluster<'_>, rollout: &Rollout) -> Option<ScalingDecision> {
    let deployment = &rollout.deployment;
    if !cluster.placements.is_waiting(deployment.revision)
        || !deployment.activity.is_active()
        || cluster.is_in_steps(rollout)
    {
        return None;
    }
    let view = cluster.view(rollout);
    let stuck = cluster.placements.failures().to_avoid(deployment).stuck;
    let stranded = view.stranded();
    let size = |(stage, _)| {
        let has_place = |at: &&Placement| {
            let stays = |rank: &Placement| {
                let node = cluster.model.nodes.get(&rank.node);
                node.is_some_and(|it| it.health != NodeHealth::Down && !it.draining)
            };
            at.stage == stage
                && at.gets_requests()
                && !stranded.contains(&(stage, &at.node))
                && at.group_in(&deployment.placements).all(stays)
        };
        let current = deployment.replica_count(stage);
        let minimum = rollout.minimum_of(stage);
        let ready = view.ready_placements().filter(has_place).count() as u32;
        // Replicas on drained nodes serve until the minimum is ready elsewhere.
        let is_moving = view
            .running_placements()
            .any(|at| at.stage == stage && cluster.is_drained(at));
        let arrives = |at: &&Placement| has_place(at) && !(is_moving && stuck.contains(at));
        let placed = deployment.placements.iter().filter(arrives).count() as u32;
        if is_moving && ready < placed.min(minimum) {
            current
        } else {
            placed.max(minimum).min(current)
        }
    };
    let placed = Vec::from_iter(deployment.stages().map(size));
    (placed != deployment.replica_counts())
        .then(|| change_size(rollout, placed, "further replicas fit nowhere"))
}
