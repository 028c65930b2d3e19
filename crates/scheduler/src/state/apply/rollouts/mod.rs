//! Commands that control a rollout, in which a new revision replaces the serving one step by step.

use std::collections::BTreeMap;

use mosec_types::spec::MAX_REPLICAS;
use mosec_types::topology::{Activity, Phase};
use mosec_types::worker::trim_error;
use mosec_types::{PipelineName, PipelineSpec, Revision, StageIndex};

use super::Effect;
use super::history::{record_phase, remove_old_revisions};
use crate::state::command::Step;
use crate::state::limits::MAX_PIPELINE_REPLICAS;
use crate::state::model::audit::Origin;
use crate::state::model::{Model, Rollout};
use crate::state::reply::Refusal;

/// Returns the number of replicas of each stage in the first step of an update. The limit is the size of the
/// canary, or `max_parallel` without a canary.
pub(super) fn first_step(rollout: &Rollout) -> Vec<u32> {
    let spec = &rollout.deployment.spec.rollout;
    let max_replicas = match &spec.canary {
        Some(canary) if !rollout.promoted => canary.replicas,
        _ => spec.max_parallel,
    };
    limit_each(&rollout.goal(), max_replicas)
}

/// Stops a canary, or starts it again with its first size.
pub(super) fn set_canary_activity(canary: &mut Rollout, activity: Activity) {
    let previous = std::mem::replace(&mut canary.deployment.activity, activity);
    if previous.has_replicas() != activity.has_replicas() {
        canary.deployment.replicas = first_step(canary);
        canary
            .warm_nodes
            .extend(canary.deployment.placements.drain(..).map(|at| at.node));
    }
}

/// Limits each count to `max`. Zero means no limit.
fn limit_each(goal: &[u32], max: u32) -> Vec<u32> {
    let limited = |&wanted: &u32| if max == 0 { wanted } else { wanted.min(max) };
    goal.iter().map(limited).collect()
}

/// Returns the scaled numbers of replicas of `serving` for another specification. Stages are matched by name.
pub(super) fn scale_for(serving: &Rollout, spec: &PipelineSpec) -> BTreeMap<StageIndex, u32> {
    let scaled = |(index, stage): (StageIndex, &mosec_types::StageSpec)| {
        let mut stages = serving.deployment.stages();
        let (serving_index, _) = stages.find(|(_, other)| other.name == stage.name)?;
        let count = *serving.scale.get(&serving_index)?;
        (check_environments(stage, count).is_ok() && count != stage.replicas).then_some((index, count))
    };
    let stages = (0u16..).map(StageIndex).zip(&spec.stages);
    stages.filter_map(scaled).collect()
}

/// Returns the rollout of a revision.
///
/// # Errors
/// Returns a refusal if the revision is unknown or not rolling out.
pub(super) fn find_rolling_out(model: &mut Model, revision: Revision) -> Result<&mut Rollout, Refusal> {
    let rollout = model.rollouts.get_mut(&revision);
    let rollout = rollout.ok_or(Refusal::UnknownRevision(revision))?;
    if rollout.deployment.phase.is_rollout() {
        return Ok(rollout);
    }
    Err(Refusal::RevisionNotRollingOut {
        revision,
        phase: rollout.deployment.phase.name().into(),
    })
}

/// Fails a rollout. The revision finishes its requests but receives no new ones. The serving revision gets
/// back all its replicas and requests.
pub(super) fn fail(model: &mut Model, revision: Revision, reason: &str) {
    let Some(rollout) = model.rollouts.get_mut(&revision) else {
        return;
    };
    let deployment = &mut rollout.deployment;
    if !deployment.phase.accepts_requests() {
        // The revision has no requests to finish.
        deployment.placements.clear();
    }
    deployment.phase = Phase::Failed {
        reason: trim_error(reason),
    };
    deployment.weight = 0;
    deployment.activity = Activity::Active;
    let pipeline = deployment.spec.name.clone();
    let phase = deployment.phase.clone();
    record_phase(model, &pipeline, revision, &phase);
    if let Some(serving) = serving_mut(model, &pipeline) {
        serving.deployment.replicas = serving.goal();
        serving.deployment.weight = 100;
    }
}

fn serving_mut<'a>(model: &'a mut Model, pipeline: &PipelineName) -> Option<&'a mut Rollout> {
    model.rollouts.values_mut().find(|rollout| {
        &rollout.deployment.spec.name == pipeline && rollout.deployment.phase == Phase::Serving
    })
}

pub(super) fn advance(
    model: &mut Model,
    revision: Revision,
    step: Step,
    based_on: u64,
) -> Result<Effect, Refusal> {
    if model.version != based_on || !step.phase.is_rollout() {
        return Ok(Effect::ConditionFailed);
    }
    let rollout = find_rolling_out(model, revision)?;
    // A rollback without a canary never enters the canary phase, even if a leader of an earlier build
    // proposes it.
    if rollout.skip_canary && step.phase == Phase::Canary {
        return Ok(Effect::ConditionFailed);
    }
    let deployment = &mut rollout.deployment;
    deployment.phase = step.phase;
    deployment.weight = step.weight.min(100);
    deployment.replicas = step.replicas;
    let pipeline = deployment.spec.name.clone();
    let phase = deployment.phase.clone();
    let remaining_weight = 100 - deployment.weight;
    if let Some(serving) = serving_mut(model, &pipeline) {
        serving.deployment.replicas = step.predecessor;
        serving.deployment.weight = remaining_weight;
    }
    record_phase(model, &pipeline, revision, &phase);
    Ok(Effect::Changed)
}

/// Returns the revision of a pipeline that is rolling out.
///
/// # Errors
/// Returns a refusal if no revision is rolling out, or if a revision other than `expected` is rolling out.
/// The latter happens if a newer revision was deployed after the user chose the revision.
fn current_rollout<'a>(
    model: &'a mut Model,
    pipeline: &PipelineName,
    expected: Option<Revision>,
) -> Result<&'a mut Rollout, Refusal> {
    let is_rolling_out = |rollout: &&mut Rollout| {
        &rollout.deployment.spec.name == pipeline && rollout.deployment.phase.is_rollout()
    };
    let rollout = model.rollouts.values_mut().find(is_rolling_out);
    let rollout = rollout.ok_or_else(|| Refusal::NoRollout(pipeline.clone()))?;
    let current = rollout.deployment.revision;
    match expected {
        Some(revision) if revision != current => Err(Refusal::OtherRollout {
            pipeline: pipeline.clone(),
            revision,
            current,
        }),
        _ => Ok(rollout),
    }
}

/// Returns the canary of a pipeline. `action` is the name of the requested action for the error.
///
/// # Errors
/// Returns a refusal if the canary is already promoted, or is in none of the `phases`.
fn find_canary<'a>(
    model: &'a mut Model,
    pipeline: &PipelineName,
    expected: Option<Revision>,
    action: &str,
    phases: &[Phase],
) -> Result<&'a mut Rollout, Refusal> {
    let rollout = current_rollout(model, pipeline, expected)?;
    if phases.contains(&rollout.deployment.phase) && !rollout.promoted {
        return Ok(rollout);
    }
    Err(Refusal::NoCanary {
        pipeline: pipeline.clone(),
        revision: rollout.deployment.revision,
        phase: rollout.deployment.phase.name().into(),
        what: action.into(),
    })
}

/// Promotes a canary. If it is still starting, the rollout skips the canary phase.
pub(super) fn promote(
    model: &mut Model,
    pipeline: &PipelineName,
    expected: Option<Revision>,
) -> Result<Effect, Refusal> {
    let phases = [Phase::Starting, Phase::Canary];
    let canary = find_canary(model, pipeline, expected, "promote", &phases)?;
    set_canary_activity(canary, Activity::Active);
    canary.promoted = true;
    Ok(Effect::Changed)
}

pub(super) fn abort(
    model: &mut Model,
    pipeline: &PipelineName,
    expected: Option<Revision>,
    origin: &Origin,
) -> Result<Effect, Refusal> {
    let revision = current_rollout(model, pipeline, expected)?.deployment.revision;
    let reason = match origin.by.as_str() {
        "" => "aborted".to_owned(),
        by => format!("aborted by {by}"),
    };
    fail(model, revision, &reason);
    remove_old_revisions(model, pipeline);
    Ok(Effect::Changed)
}

pub(super) fn set_traffic(
    model: &mut Model,
    pipeline: &PipelineName,
    expected: Option<Revision>,
    weight: u32,
) -> Result<Effect, Refusal> {
    let weight = weight.min(100);
    let canary = find_canary(model, pipeline, expected, "set the traffic of", &[Phase::Canary])?;
    let deployment = &mut canary.deployment;
    if deployment.weight == weight {
        return Ok(Effect::AlreadyDone);
    }
    deployment.weight = weight;
    if let Some(serving) = serving_mut(model, pipeline) {
        serving.deployment.weight = 100 - weight;
    }
    Ok(Effect::Changed)
}

pub(super) fn scale(
    model: &mut Model,
    pipeline: &PipelineName,
    replicas: &BTreeMap<String, u32>,
) -> Result<Effect, Refusal> {
    let running = |rollout: &&Rollout| rollout.deployment.phase.needs_replicas();
    let revisions: Vec<_> = model
        .rollouts_of(pipeline)
        .filter(running)
        .map(|rollout| rollout.deployment.revision)
        .collect();
    if revisions.is_empty() {
        return Err(Refusal::UnknownPipeline(pipeline.clone()));
    }
    // Check all revisions first, so that a rejected command changes none of them.
    let mut scaled = Vec::new();
    for revision in &revisions {
        scaled.push(scaled_rollout(&model.rollouts[revision], replicas)?);
    }
    let is_only_revision = revisions.len() == 1;
    let mut effect = Effect::AlreadyDone;
    for mut rollout in scaled {
        // During a rollout, the next step takes the new scale into account.
        if is_only_revision {
            if rollout.deployment.phase == Phase::Serving {
                // A lower minimum does not take away replicas that the load needs.
                rollout.keep_extra_replicas();
            }
            rollout.deployment.replicas = rollout.goal();
        }
        let revision = rollout.deployment.revision;
        if model.rollouts.get(&revision) != Some(&rollout) {
            model.rollouts.insert(revision, rollout);
            effect = Effect::Changed;
        }
    }
    Ok(effect)
}

/// Returns the rollout with the requested number of replicas.
fn scaled_rollout(rollout: &Rollout, replicas: &BTreeMap<String, u32>) -> Result<Rollout, Refusal> {
    let mut scaled = rollout.clone();
    for (name, &wanted) in replicas {
        let wanted = wanted.clamp(1, MAX_REPLICAS);
        let mut stages = rollout.deployment.stages();
        let Some((index, stage)) = stages.find(|(_, stage)| &stage.name == name) else {
            let known: Vec<_> = rollout
                .deployment
                .stages()
                .map(|(_, stage)| stage.name.as_str())
                .collect();
            return Err(Refusal::UnknownStage {
                pipeline: rollout.deployment.spec.name.clone(),
                stage: name.clone(),
                known: known.join(", "),
            });
        };
        check_environments(stage, wanted)?;
        if wanted == stage.replicas {
            scaled.scale.remove(&index);
        } else {
            scaled.scale.insert(index, wanted);
        }
    }
    let stages = scaled.deployment.stages();
    let most = stages.map(|(index, stage)| scaled.minimum_of(index).max(stage.max_replicas.unwrap_or(0)));
    let found: u64 = most.map(u64::from).sum();
    if found > MAX_PIPELINE_REPLICAS {
        return Err(Refusal::TooManyReplicas {
            found,
            most: MAX_PIPELINE_REPLICAS,
        });
    }
    Ok(scaled)
}

/// Checks that a stage with environment variables per replica has enough sets for `wanted` replicas.
fn check_environments(stage: &mosec_types::StageSpec, wanted: u32) -> Result<(), Refusal> {
    let most = stage.env.len();
    if stage.has_one_env() || wanted as usize <= most {
        return Ok(());
    }
    Err(Refusal::TooFewEnvironments {
        stage: stage.name.clone(),
        most,
        wanted,
    })
}

#[cfg(test)]
mod tests;
