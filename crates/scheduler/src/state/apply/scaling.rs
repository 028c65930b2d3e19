//! The command with which the leader starts, stops and resizes a serving revision.

use std::sync::Arc;

use mosec_types::topology::{Phase, Placement};

use super::Effect;
use super::rollouts::set_canary_activity;
use crate::state::format::FOURTH;
use crate::state::limits::MAX_SCALING_DECISIONS;
use crate::state::model::Model;
use crate::state::model::scaling::ScalingDecision;

pub(super) fn autoscale(model: &mut Model, decision: ScalingDecision, based_on: u64) -> Effect {
    if model.version == based_on {
        model.record_stage_nodes(decision.revision);
    }
    let found = model.rollouts.get_mut(&decision.revision);
    let Some(serving) = found.filter(|it| model.version == based_on && it.deployment.phase == Phase::Serving)
    else {
        return Effect::ConditionFailed;
    };
    serving.deployment.activity = decision.activity;
    serving.deployment.replicas.clone_from(&decision.replicas);
    serving.keep_extra_replicas();
    let deployment = &serving.deployment;
    let ends = |at: &&Placement| at.replica.0 > deployment.replica_count(at.stage);
    let left = deployment.placements.iter().filter(ends);
    serving.warm_nodes.extend(left.map(|at| at.node.clone()));
    serving.warm_nodes.retain(|node| model.nodes.contains_key(node));
    if !decision.activity.has_replicas() {
        serving.deployment.placements.clear();
    }
    let serving = serving.clone();
    let pipeline = &serving.deployment.spec.name;
    // A canary keeps its size for now, and grows to that of the serving revision after its promotion.
    let mut rollouts = model.rollouts.values_mut();
    if let Some(canary) =
        rollouts.find(|it| it.deployment.phase == Phase::Canary && it.deployment.spec.name == *pipeline)
    {
        canary.auto = serving.auto_for(&canary.deployment.spec);
        if model.format >= FOURTH && !canary.promoted {
            set_canary_activity(canary, decision.activity);
        }
    }
    let log = Arc::make_mut(model.scaling_logs.entry(pipeline.clone()).or_default());
    log.push(decision);
    log.drain(..log.len().saturating_sub(MAX_SCALING_DECISIONS));
    Effect::Changed
}
