//! Decides whether a revision needs the resources of the serving one, which must then stop first (ADR 40).

use std::collections::BTreeSet;

use mosec_types::PipelineName;
use mosec_types::topology::{NodeHealth, Phase};

use super::plan_with_failures;
use crate::planner::Plan;
use crate::planner::failures::StartFailures;
use crate::state::{Model, Rollout};

/// Returns the placements of `rollout` without the serving revision, if it fits only then. Otherwise, a rollout in steps
/// is possible, or no rollout at all.
pub fn plan_if_needed(failures: &StartFailures, model: &Model, rollout: &Rollout) -> Option<Plan> {
    let spec = &rollout.deployment.spec;
    let serving = model.serving(&spec.name)?.deployment.revision;
    let mut future = model.clone();
    // Revisions that have ended release their resources soon, and suspect nodes may return.
    future
        .rollouts
        .retain(|_, other| other.deployment.phase.needs_replicas());
    for node in future
        .nodes
        .values_mut()
        .filter(|node| node.health == NodeHealth::Suspect)
    {
        node.health = NodeHealth::Up;
    }
    let plan = |model: &Model, replicas: Vec<u32>| {
        let mut step = rollout.clone();
        step.deployment.replicas = replicas;
        plan_with_failures(failures, model, &step, &BTreeSet::new())
    };
    // A rollout in steps needs one replica of each stage of both revisions.
    let placements = &mut future.rollouts.get_mut(&serving)?.deployment.placements;
    placements.retain(|placement| placement.replica.0 == 1);
    let unplaced = plan(&future, vec![1; spec.stages.len()]).unplaced;
    if !unplaced.iter().any(|unplaced| unplaced.lacks_resources()) {
        return None;
    }
    future.rollouts.remove(&serving);
    Some(plan(&future, rollout.minimum())).filter(|plan| plan.unplaced.is_empty())
}

/// Returns whether `rollout` may stop the `serving` revision. A rollback may undo an update in place in the same way.
pub fn is_allowed(rollout: &Rollout, serving: &Rollout) -> bool {
    let has_setting = Rollout::allows_in_place;
    rollout.promoted && (has_setting(rollout) || (rollout.skip_canary && has_setting(serving)))
}

/// Returns whether the `serving` revision can stop for `rollout` without an outage, because gateways hold its requests.
pub fn holds_requests(rollout: &Rollout, serving: &Rollout) -> bool {
    rollout.promoted && serving.deployment.spec.idle_timeout.is_some()
}

/// Returns the pipelines in which resources may pass from the serving revision to a newer one, or back after its failure.
pub(super) fn pipelines_in_transition(model: &Model) -> BTreeSet<&PipelineName> {
    let is_in_transition = |name: &&PipelineName| {
        let mut revisions = model
            .rollouts_of(name)
            .skip_while(|it| it.deployment.phase != Phase::Serving);
        revisions
            .next()
            .is_some_and(|serving| revisions.any(|newer| is_allowed(newer, serving)))
    };
    let allowed = model.rollouts.values().filter(|it| it.allows_in_place());
    let names = allowed.map(|it| &it.deployment.spec.name);
    names.filter(is_in_transition).collect()
}

/// Returns what users can do about a rollout that needs to stop the serving revision, but may not.
pub fn proposal(rollout: &Rollout) -> String {
    let fix = if !rollout.promoted {
        "deploy without `rollout.canary`, and with `--in-place`"
    } else if rollout.skip_canary {
        "deploy the earlier code with `--in-place`"
    } else {
        "add `--in-place`, or set `rollout.in_place: true` in the manifest"
    };
    format!("to stop the serving revision first, {fix}: requests then get 503 until the new one is ready")
}
