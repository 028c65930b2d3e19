//! Changes the size of an active revision, as far as its replicas and the free resources allow.

use std::fmt::Write as _;

use mosec_types::topology::Phase;

use super::cluster::{Cluster, change_size};
use super::observed::Observed;
use super::queue::Round;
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
    // The steps of a rollout set the numbers themselves.
    let is_in_steps = |update: &Rollout| update.deployment.phase != Phase::Canary || update.promoted;
    if !deployment.activity.is_active()
        || cluster.now < observed.next_resize
        || cluster.update_of(rollout).is_some_and(is_in_steps)
    {
        return None;
    }
    let (current, mut next): (_, Vec<_>) = (deployment.replica_counts(), wanted().collect());
    let (view, may_shrink) = (
        cluster.view(rollout),
        !cluster.loads.has_silent_gateway(cluster.now),
    );
    for (at, count) in next
        .iter_mut()
        .enumerate()
        .filter(|(at, count)| **count < current[*at])
    {
        // The highest numbers go, and may be the only replicas that work.
        let lacks_replicas = |&size: &u32| view.ready_among(&vec![size; current.len()])[at] < *count;
        let sizes = Vec::from_iter(*count..current[at]);
        let smallest = sizes
            .get(sizes.partition_point(lacks_replicas))
            .filter(|_| may_shrink);
        *count = smallest.copied().unwrap_or(current[at]);
    }
    if next.iter().zip(&current).any(|(next, current)| next > current) {
        let unplaced = cluster
            .plan(rollout, &next, &round.usage_beside(cluster, rollout))
            .unplaced;
        observed.obstacle = unplaced.first().map(ToString::to_string);
        for replica in unplaced {
            let at = usize::from(replica.stage.0);
            next[at] = next[at].min(current[at].max(replica.replica.0 - 1));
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
        || cluster.update_of(rollout).is_some()
    {
        return None;
    }
    let mut placed = rollout.minimum();
    for at in &deployment.placements {
        let count = placed.get_mut(usize::from(at.stage.0))?;
        *count = at.replica.0.max(*count);
    }
    (placed != deployment.replica_counts())
        .then(|| change_size(rollout, placed, "further replicas fit nowhere"))
}
