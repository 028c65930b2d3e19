//! Decides where the replicas of revisions go: gives the [`planner`] its input, and turns its plans into commands.

mod commands;
pub mod in_place;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use mosec_types::feature::Features;
use mosec_types::topology::{Deployment, Placement};
use mosec_types::{NodeId, ResourceRequirements};

pub(super) use self::commands::placement_command;
use super::view::view_of;
use crate::planner::failures::StartFailures;
use crate::planner::{self, Avoid, Plan, Usage};
use crate::reports::lease::Leases;
use crate::state::{Command, Model, Rollout};

/// Plans the replicas of one revision. `ready` contains its placements with ready workers, and `outdated` the
/// features that nodes lack.
pub fn plan_rollout(
    model: &Model,
    outdated: BTreeMap<NodeId, Features>,
    rollout: &Rollout,
    ready: &BTreeSet<Placement>,
) -> Plan {
    plan_with_failures(&StartFailures::with_outdated(outdated), model, rollout, ready)
}

/// Like [`plan_rollout`], but takes failed starts into account.
pub fn plan_with_failures(
    failures: &StartFailures,
    model: &Model,
    rollout: &Rollout,
    ready: &BTreeSet<Placement>,
) -> Plan {
    let mut usage = usage_of(model);
    if let Some(known) = model.rollouts.get(&rollout.deployment.revision) {
        update_usage(&mut usage, &known.deployment, Usage::remove);
    }
    plan_with_usage(
        model,
        rollout,
        ready,
        &usage,
        &failures.to_avoid(&rollout.deployment),
    )
}

/// Returns the resources that all revisions use.
fn usage_of(model: &Model) -> Usage {
    let mut usage = Usage::default();
    for rollout in model.rollouts.values() {
        update_usage(&mut usage, &rollout.deployment, Usage::add);
    }
    usage
}

/// Adds or removes the resources of all placements of a revision, depending on `update`.
fn update_usage(
    usage: &mut Usage,
    deployment: &Deployment,
    update: fn(&mut Usage, &Placement, &ResourceRequirements),
) {
    for placement in &deployment.placements {
        let needs = deployment.spec.stage(placement.stage).map(|stage| stage.needs);
        update(usage, placement, &needs.unwrap_or_default());
    }
}

/// Plans the replicas of one revision. `usage` contains the resources that all other revisions use.
fn plan_with_usage(
    model: &Model,
    rollout: &Rollout,
    ready: &BTreeSet<Placement>,
    usage: &Usage,
    avoid: &Avoid,
) -> Plan {
    planner::plan(planner::Input {
        deployment: &rollout.deployment,
        goal: &rollout.goal(),
        nodes: &model.nodes,
        usage,
        ready,
        avoid,
    })
}

/// Returns the next change of placements, if any. Placements change one at a time, because each plan depends
/// on the previous ones.
pub fn next_placement(model: &Model, leases: &Leases, now: Instant) -> Option<Command> {
    let mut usage = usage_of(model);
    let failures = leases.start_failures(now);
    let mut running: Vec<_> = model
        .rollouts
        .values()
        .filter(|rollout| rollout.deployment.phase.needs_replicas())
        .collect();
    // Other pipelines must not take the resources that one revision passes to another.
    let first = in_place::pipelines_in_transition(model);
    running.sort_by_key(|rollout| !first.contains(&rollout.deployment.spec.name));
    running.into_iter().find_map(|rollout| {
        let deployment = &rollout.deployment;
        let view = view_of(model, leases, rollout, now);
        let ready = view.ready_placements().cloned().collect();
        update_usage(&mut usage, deployment, Usage::remove);
        let plan = plan_with_usage(model, rollout, &ready, &usage, &failures.to_avoid(deployment));
        update_usage(&mut usage, deployment, Usage::add);
        placement_command(model, deployment, &plan.placements)
    })
}

/// Returns whether all replicas of a revision's current step are placed.
pub fn is_placed(deployment: &Deployment) -> bool {
    placed_counts(deployment) == deployment.replica_counts()
}

/// Returns whether any replica is moving and therefore has two placements. The old placement is removed as
/// soon as the replica is ready at the new one.
pub fn has_moving_replica(model: &Model) -> bool {
    let running = model.rollouts.values().map(|rollout| &rollout.deployment);
    running.into_iter().any(|deployment| {
        // Placements are sorted by stage and replica.
        let is_same =
            |pair: &[Placement]| (pair[0].stage, pair[0].replica) == (pair[1].stage, pair[1].replica);
        deployment.placements.windows(2).any(is_same)
    })
}

/// Returns the number of placed replicas of each stage, in stage order.
pub(crate) fn placed_counts(deployment: &Deployment) -> Vec<u32> {
    let placed = |(index, _)| {
        let placed = deployment
            .placements
            .iter()
            .filter(|placement| placement.stage == index);
        let replicas: BTreeSet<_> = placed.map(|placement| placement.replica).collect();
        replicas.len() as u32
    };
    deployment.stages().map(placed).collect()
}
