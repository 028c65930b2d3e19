//! Commands that deploy, place, roll back and delete revisions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mosec_types::topology::{Activity, Deployment, Phase};
use mosec_types::{PipelineName, PipelineSpec, Revision};

use super::Effect;
use super::history::{record_phase, remove_old_revisions};
use super::rollouts;
use super::secrets::check_secrets;
use crate::state::command::PlacementsByNode;
use crate::state::format::{SECOND, THIRD};
use crate::state::model::audit::Origin;
use crate::state::model::revision_log::{Outcome, RevisionRecord};
use crate::state::model::{Model, Rollout};
use crate::state::reply::Refusal;

/// Returns the record of the revision to roll back to: `to`, or the revision that served before the current
/// one.
pub fn rollback_target(
    model: &Model,
    pipeline: &PipelineName,
    to: Option<Revision>,
) -> Result<RevisionRecord, Refusal> {
    let log = model
        .revision_logs
        .get(pipeline)
        .ok_or_else(|| Refusal::UnknownPipeline(pipeline.clone()))?;
    let Some(revision) = to else {
        let previous = log.previously_serving().cloned();
        return previous.ok_or_else(|| Refusal::NoPreviousRevision(pipeline.clone()));
    };
    let record = log.find(revision).ok_or_else(|| {
        let known: Vec<_> = log.records().iter().map(|r| r.revision.to_string()).collect();
        Refusal::NotInRevisionLog {
            pipeline: pipeline.clone(),
            revision,
            known: known.join(", "),
        }
    })?;
    match record.outcome {
        Outcome::Starting | Outcome::Canary | Outcome::Rolling | Outcome::Serving => {
            Err(Refusal::AlreadyActive {
                pipeline: pipeline.clone(),
                revision,
                outcome: record.outcome.name().into(),
            })
        }
        Outcome::Replaced { .. } | Outcome::Superseded { .. } | Outcome::Failed { .. } => Ok(record.clone()),
    }
}

/// Returns the specification that a restart deploys again. A restart never ends another rollout.
pub fn restart_target(model: &Model, pipeline: &PipelineName) -> Result<Arc<PipelineSpec>, Refusal> {
    let name = pipeline.clone();
    match (model.rolling_out(pipeline), model.serving(pipeline)) {
        (Some(rollout), _) => Err(Refusal::RolloutInProgress {
            pipeline: name,
            revision: rollout.deployment.revision,
        }),
        (None, Some(serving)) => Ok(serving.deployment.spec.clone()),
        (None, None) if model.revision_logs.contains_key(pipeline) => Err(Refusal::NotServing(name)),
        (None, None) => Err(Refusal::UnknownPipeline(name)),
    }
}

/// How the rollout of a new revision starts.
pub(super) struct Start {
    pub(super) revision: Revision,
    pub(super) origin: Origin,
    pub(super) healthy_deadline_ms: u64,
    /// Whether the user is a limited deployer.
    pub(super) is_limited: bool,
    pub(super) rollback_of: Option<Revision>,
    pub(super) skip_canary: bool,
    /// Whether the stages keep the numbers of replicas that `scale` has set.
    pub(super) keeps_scale: bool,
    pub(super) in_place: bool,
}

impl Start {
    pub(super) fn new(version: u64, origin: Origin, healthy_deadline_ms: u64, is_limited: bool) -> Self {
        Self {
            revision: Revision(version),
            origin,
            healthy_deadline_ms,
            is_limited,
            rollback_of: None,
            skip_canary: false,
            keeps_scale: false,
            in_place: false,
        }
    }
}

pub(super) fn roll_back(
    model: &mut Model,
    pipeline: &PipelineName,
    to: Option<Revision>,
    mut start: Start,
) -> Result<Effect, Refusal> {
    let target = rollback_target(model, pipeline, to)?;
    start.rollback_of = Some(target.revision);
    start.keeps_scale = true;
    deploy(model, target.spec, start)
}

pub(super) fn restart(model: &mut Model, name: &PipelineName, mut start: Start) -> Result<Effect, Refusal> {
    let spec = restart_target(model, name)?;
    start.keeps_scale = true;
    deploy(model, spec, start)
}

pub(super) fn deploy(model: &mut Model, spec: Arc<PipelineSpec>, start: Start) -> Result<Effect, Refusal> {
    let Start {
        revision,
        skip_canary,
        ..
    } = start;
    check_routes(model, &spec)?;
    check_secrets(model, &spec, start.is_limited)?;
    for older in model.revisions_of(&spec.name) {
        if model.rollouts[&older].deployment.phase.is_rollout() {
            supersede(model, older, revision);
        }
    }
    remove_old_revisions(model, &spec.name);
    if let Some(serving) = model.serving(&spec.name) {
        model.record_stage_nodes(serving.deployment.revision);
    }
    let scale = match model.serving(&spec.name) {
        Some(serving) if start.keeps_scale => rollouts::scale_for(serving, &spec),
        _ => BTreeMap::new(),
    };
    let serving = model.serving(&spec.name);
    let is_update = serving.is_some();
    let inherited = serving.map(|serving| (serving.auto_for(&spec), serving.warm_nodes_for(&spec)));
    let (auto, warm_nodes) = inherited.unwrap_or_default();
    let record = RevisionRecord {
        revision,
        spec: spec.clone(),
        origin: start.origin,
        rollback_of: start.rollback_of,
        stage_nodes: Arc::default(),
        outcome: Outcome::Starting,
    };
    let log = model.revision_logs.entry(spec.name.clone()).or_default();
    if model.format >= THIRD {
        log.add_revision_keeping_versions(record);
    } else {
        // All members must reach the same state, so this is the rule that earlier builds use.
        log.add_revision(record);
    }
    let mut deployment = Deployment::new(revision, spec, Phase::Starting, Vec::new());
    deployment.weight = 0;
    let mut rollout = Rollout {
        scale,
        auto,
        warm_nodes,
        skip_canary,
        in_place: start.in_place,
        ..Rollout::new(deployment, start.healthy_deadline_ms)
    };
    rollout.promoted = skip_canary || !is_update || rollout.deployment.spec.rollout.canary.is_none();
    rollout.deployment.replicas = if is_update {
        rollouts::first_step(&rollout)
    } else {
        rollout.goal()
    };
    model.rollouts.insert(revision, rollout);
    Ok(Effect::Deployed)
}

/// Ends the rollout of a revision because a newer one replaces it.
fn supersede(model: &mut Model, older: Revision, by: Revision) {
    if model.format < SECOND {
        // All members must reach the same state, so this is the text that earlier builds use.
        let reason = format!("replaced by revision {by} before it was healthy");
        return rollouts::fail(model, older, &reason);
    }
    rollouts::fail(
        model,
        older,
        &format!("superseded by revision {by} before it served"),
    );
    let pipeline = &model.rollouts[&older].deployment.spec.name;
    if let Some(log) = model.revision_logs.get_mut(pipeline) {
        log.supersede(older, by);
    }
}

/// Checks that no other pipeline uses the models of `spec`, or its paths unless both routes have models. Each host
/// has its own models and paths.
pub fn check_routes(model: &Model, spec: &PipelineSpec) -> Result<(), Refusal> {
    let others = model.rollouts.values().map(|rollout| &rollout.deployment);
    for other in others.filter(|other| other.phase.needs_replicas() && other.spec.name != spec.name) {
        let find_conflict = |taken| spec.routes.iter().find(|own| own.conflicts_with(taken));
        if let Some(route) = other.spec.routes.iter().find_map(find_conflict) {
            return Err(Refusal::RouteTaken {
                path: route.address().into(),
                pipeline: other.spec.name.clone(),
            });
        }
        if let Some(name) = spec.shared_model(&other.spec) {
            return Err(Refusal::ModelTaken {
                model: name.into(),
                pipeline: other.spec.name.clone(),
            });
        }
    }
    Ok(())
}

pub(super) fn set_placement(
    model: &mut Model,
    revision: Revision,
    places: &PlacementsByNode,
    instead_of: Option<&PlacementsByNode>,
    based_on: u64,
) -> Result<Effect, Refusal> {
    if model.version != based_on {
        return Ok(Effect::ConditionFailed);
    }
    let rollout = model
        .rollouts
        .get_mut(&revision)
        .ok_or(Refusal::UnknownRevision(revision))?;
    let deployment = &mut rollout.deployment;
    let mut placements = places.to_placements();
    if let Some(replaced) = instead_of {
        let replaced: BTreeSet<_> = replaced.to_placements().into_iter().collect();
        let kept = deployment
            .placements
            .iter()
            .filter(|kept| !replaced.contains(kept));
        placements.extend(kept.cloned());
        placements.sort();
        placements.dedup();
    }
    // Failed and retiring revisions can only lose placements.
    let only_removes = || {
        placements
            .iter()
            .all(|placement| deployment.placements.contains(placement))
    };
    if deployment.placements == placements || !(deployment.phase.needs_replicas() || only_removes()) {
        return Ok(Effect::ConditionFailed);
    }
    deployment.placements = placements;
    if deployment.phase == Phase::Retiring && deployment.placements.is_empty() {
        model.rollouts.remove(&revision);
    } else {
        rollout.forget_ended_moves();
    }
    Ok(Effect::Changed)
}

pub(super) fn set_phase(model: &mut Model, revision: Revision, phase: Phase) -> Result<Effect, Refusal> {
    let rollout = rollouts::find_rolling_out(model, revision)?;
    let pipeline = rollout.deployment.spec.name.clone();
    match phase {
        Phase::Starting | Phase::Canary | Phase::Rolling | Phase::Retiring => {
            return Ok(Effect::ConditionFailed);
        }
        Phase::Failed { reason } => rollouts::fail(model, revision, &reason),
        Phase::Serving => {
            rollout.deployment.replicas = rollout.goal();
            rollout.deployment.phase = Phase::Serving;
            rollout.deployment.weight = 100;
            let replaced = |rollout: &Rollout| {
                let Deployment {
                    revision: other,
                    phase,
                    ..
                } = &rollout.deployment;
                *other != revision && *phase == Phase::Serving
            };
            retire(model, &pipeline, replaced);
            record_phase(model, &pipeline, revision, &Phase::Serving);
            model.record_stage_nodes(revision);
        }
    }
    remove_old_revisions(model, &pipeline);
    Ok(Effect::Changed)
}

pub(super) fn delete(model: &mut Model, pipeline: &PipelineName) -> Result<Effect, Refusal> {
    let is_not_retiring = |rollout: &Rollout| rollout.deployment.phase != Phase::Retiring;
    if !model.rollouts_of(pipeline).any(is_not_retiring) {
        return Err(Refusal::UnknownPipeline(pipeline.clone()));
    }
    model.revision_logs.remove(pipeline);
    model.scaling_logs.remove(pipeline);
    retire(model, pipeline, is_not_retiring);
    remove_old_revisions(model, pipeline);
    Ok(Effect::Changed)
}

/// Retires the revisions of a pipeline for which `is_selected` returns true. They finish their requests but
/// receive no new ones. Revisions without placements are removed immediately.
fn retire(model: &mut Model, pipeline: &PipelineName, is_selected: impl Fn(&Rollout) -> bool) {
    model.rollouts.retain(|_, rollout| {
        if &rollout.deployment.spec.name != pipeline || !is_selected(rollout) {
            return true;
        }
        rollout.deployment.phase = Phase::Retiring;
        rollout.deployment.activity = Activity::Active;
        rollout.deployment.weight = 0;
        !rollout.deployment.placements.is_empty()
    });
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::fixtures::{self, failed, origin, pipeline, stage};
    use crate::state::apply::apply;
    use crate::state::model::revision_log::MAX_RECORDS;
    use crate::state::{Command, Format, Reply};

    /// A pipeline whose versions differ in their number of replicas.
    struct History {
        model: Model,
        index: u64,
    }

    fn name() -> PipelineName {
        PipelineName::new("p").unwrap()
    }

    fn version_of(record: &RevisionRecord) -> u32 {
        record.spec.stages[0].replicas
    }

    fn deploy(version: u32) -> Command {
        fixtures::deploy(&pipeline("p", vec![stage("S", version)]), 1)
    }

    fn restart() -> Command {
        Command::Restart {
            pipeline: name(),
            healthy_deadline_ms: 1,
            origin: origin(),
            is_limited: false,
            in_place: false,
        }
    }

    fn rollback() -> Command {
        Command::Rollback {
            pipeline: name(),
            to: None,
            healthy_deadline_ms: 1,
            origin: origin(),
            skip_canary: true,
            is_limited: false,
        }
    }

    impl History {
        fn new(format: Format) -> Self {
            let model = Model {
                format,
                ..Model::default()
            };
            Self { model, index: 0 }
        }

        /// Applies the command, and ends its rollout in the phase `end`. Returns the version that it has deployed.
        fn run(&mut self, command: Command, end: Option<Phase>) -> Option<u32> {
            self.index += 2;
            let Reply::Deployed { revision } = apply(&mut self.model, self.index, command.into()) else {
                return None;
            };
            if let Some(phase) = end {
                apply(
                    &mut self.model,
                    self.index + 1,
                    fixtures::set_phase(revision.0, phase).into(),
                );
            }
            self.records().last().map(version_of)
        }

        fn serve(&mut self, commands: impl IntoIterator<Item = Command>) {
            for command in commands {
                self.run(command, Some(Phase::Serving)).unwrap();
            }
        }

        fn records(&self) -> &[RevisionRecord] {
            let log = self.model.revision_logs.get(&name());
            log.map_or(&[], |log| log.records())
        }

        fn versions(&self) -> BTreeSet<u32> {
            self.records().iter().map(version_of).collect()
        }

        fn rollback_version(&self) -> Option<u32> {
            rollback_target(&self.model, &name(), None)
                .ok()
                .as_ref()
                .map(version_of)
        }
    }

    #[test]
    fn a_full_log_survives_any_number_of_repeats() {
        let mut history = History::new(THIRD);
        history.serve((1..=10).map(deploy));
        let earlier = history.records()[..9].to_vec();
        for _ in 0..30 {
            history.serve([deploy(10), restart()]);
            history.run(deploy(10), Some(failed("why")));
            assert_eq!(history.records()[..9], earlier);
        }
        assert_eq!(history.rollback_version(), Some(10));
        history.serve([deploy(11)]);
        assert_eq!(history.versions(), (2..=11).collect());
        assert_eq!(history.records().len(), 8 + MAX_RECORDS);
    }

    #[test]
    fn format_2_keeps_the_rules_of_its_release() {
        let mut history = History::new(SECOND);
        history.serve([1, 2, 2].map(deploy));
        assert_eq!(history.rollback_version(), Some(2));
        history.serve([2; 8].map(deploy));
        assert_eq!(
            (history.records().len(), history.versions()),
            (MAX_RECORDS, [2].into())
        );
    }

    fn any_step() -> impl Strategy<Value = (Command, Option<Phase>)> {
        let command = prop_oneof![
            6 => (1u32..16).prop_map(deploy),
            2 => Just(deploy(1)),
            2 => Just(restart()),
            1 => Just(rollback()),
        ];
        // Without an end, the next deployment supersedes the revision.
        let end =
            prop_oneof![4 => Just(Some(Phase::Serving)), 1 => Just(Some(failed("why"))), 1 => Just(None)];
        (command, end)
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn only_a_new_version_removes_another(steps in proptest::collection::vec(any_step(), 0..80)) {
            let mut history = History::new(THIRD);
            let mut released = History::new(SECOND);
            for (command, end) in steps {
                let before = history.versions();
                if released.run(command.clone(), end.clone()).is_none() {
                    history.index = released.index;
                    continue;
                }
                let version = history.run(command, end).unwrap();
                let after = history.versions();
                let must_make_room = !before.contains(&version) && before.len() == MAX_RECORDS;
                prop_assert_eq!(before.difference(&after).count(), usize::from(must_make_room));
                prop_assert!(after.len() <= MAX_RECORDS && history.records().len() <= 2 * MAX_RECORDS);

                let running = history.model.rollouts.values().map(|rollout| &rollout.deployment);
                for deployment in running.filter(|deployment| deployment.phase.needs_replicas()) {
                    prop_assert!(history.records().iter().any(|record| record.revision == deployment.revision));
                }

                // Each rollback that works in a release has the same target.
                prop_assert!(released.records().iter().all(|record| history.records().contains(record)));
                if let Some(target) = released.rollback_version() {
                    prop_assert_eq!(history.rollback_version(), Some(target));
                }
            }
        }
    }
}
