//! Decides whether a revision fits, once ended revisions have left and other pipelines have given way (ADR 57).
//!
//! Plans, rollouts and health checks all ask here, so that they agree.

use std::collections::{BTreeMap, BTreeSet};

use mosec_types::topology::{Activity, Deployment, NodeHealth, Phase};
use mosec_types::{NodeId, PipelineName, Revision, StageIndex};

use super::plan_with_usage;
use super::room::{self, Candidate};
use crate::planner::failures::StartFailures;
use crate::planner::gaps::is_replaced;
use crate::planner::{Coverage, Plan, Unplaced, Usage};
use crate::state::{Model, Rollout};

/// How the minimum of a new revision fits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fit {
    Beside,
    /// The serving revision gives up replicas, but keeps one of each stage until the new one has one, too.
    InSteps,
    /// The serving revision has to stop first.
    InPlace,
    No,
}

/// The room for a new revision.
pub struct UpdateRoom<'a> {
    model: &'a Model,
    failures: &'a StartFailures,
    rollout: &'a Rollout,
    serving: Option<&'a Rollout>,
    /// Resources that other pipelines use.
    usage: Usage,
    candidates: Vec<Candidate<'a>>,
}

impl<'a> UpdateRoom<'a> {
    pub fn new(model: &'a Model, failures: &'a StartFailures, rollout: &'a Rollout) -> Self {
        let spec = &rollout.deployment.spec;
        let mut candidates = room::candidates(model, failures, spec.priority);
        candidates.retain(|it| it.rollout.deployment.spec.name != spec.name);
        let serving = model.serving(&spec.name);
        let usage = lasting_usage(model, Some(&spec.name));
        Self {
            model,
            failures,
            rollout,
            serving,
            usage,
            candidates,
        }
    }

    pub fn fit(&self) -> Fit {
        let minimum = self.rollout.minimum();
        let fits = |kept| self.plan(&minimum, |_| kept).1.unplaced.is_empty();
        if fits(u32::MAX) {
            return Fit::Beside;
        }
        if !fits(0) {
            return Fit::No;
        }
        // A suspect node may return, which would spare the pipeline an outage.
        let mut recovered = Model {
            nodes: self.model.nodes.clone(),
            ..Model::default()
        };
        for node in recovered
            .nodes
            .values_mut()
            .filter(|it| it.health == NodeHealth::Suspect)
        {
            node.health = NodeHealth::Up;
        }
        let (_, first_step) = self.plan_on(&recovered, &vec![1; minimum.len()], |_| 1);
        if first_step.unplaced.iter().any(Unplaced::lacks_resources) {
            Fit::InPlace
        } else {
            Fit::InSteps
        }
    }

    /// Plans these numbers of replicas, if each stage of the serving revision has at most `kept`. Also returns what gives way.
    pub fn plan(&self, size: &[u32], kept: impl Fn(usize) -> u32) -> (Vec<&Candidate<'a>>, Plan) {
        self.plan_on(self.model, size, kept)
    }

    fn plan_on(
        &self,
        model: &Model,
        size: &[u32],
        kept: impl Fn(usize) -> u32,
    ) -> (Vec<&Candidate<'a>>, Plan) {
        let mut usage = self.usage.clone();
        if let Some(serving) = self.serving {
            let counts = serving.deployment.replica_counts().into_iter().enumerate();
            let smaller = Vec::from_iter(counts.map(|(stage, count)| count.min(kept(stage))));
            let mut remaining = planner(model, self.failures, serving, &smaller)(&usage).placements;
            remaining.retain(|at| serving.deployment.placements.binary_search(at).is_ok());
            usage.add_all(&serving.deployment.spec, &remaining);
        }
        let plan = planner(model, self.failures, self.rollout, size);
        room::select(&self.candidates, &usage, plan, |plan| plan.unplaced.len())
    }

    /// Returns the serving revisions of other pipelines that can start now, but not after the rollout.
    ///
    /// `evicted` and `plan` are the result of [`Self::plan`].
    pub fn displaced(&self, evicted: &[&Candidate<'_>], plan: &Plan) -> Vec<Revision> {
        let mut future = self.model.clone();
        let mut new = self.rollout.clone();
        let name = &self.rollout.deployment.spec.name;
        future.rollouts.retain(|_, it| it.deployment.spec.name != *name);
        for (deployment, at) in evicted.iter().flat_map(|it| &it.replicas) {
            let other = future.rollouts.entry(deployment.revision);
            other.and_modify(|it| it.deployment.placements.retain(|own| own != *at));
        }
        new.deployment.phase = Phase::Serving;
        new.deployment.placements = plan.placements.clone();
        future.rollouts.insert(new.deployment.revision, new);
        let mut before = StartRoom::new(self.model, self.failures);
        let mut after = StartRoom::new(&future, self.failures);
        let is_displaced = |it: &&Rollout| {
            let Deployment { spec, phase, .. } = &it.deployment;
            spec.idle_timeout.is_some()
                && spec.name != *name
                && *phase == Phase::Serving
                && after.plan(it).coverage == Coverage::Missing
                && before.plan(it).coverage != Coverage::Missing
        };
        self.model
            .rollouts
            .values()
            .filter(is_displaced)
            .map(|it| it.deployment.revision)
            .collect()
    }
}

/// The room for the next starts of pipelines with `idle_timeout`.
pub(crate) struct StartRoom<'a> {
    model: &'a Model,
    failures: &'a StartFailures,
    /// For each priority, the resources of pipelines that never stop for it, and their replicas above the minimum.
    others: BTreeMap<u32, (Usage, Vec<Candidate<'a>>)>,
}

impl<'a> StartRoom<'a> {
    pub(crate) fn new(model: &'a Model, failures: &'a StartFailures) -> Self {
        Self {
            model,
            failures,
            others: BTreeMap::new(),
        }
    }

    /// Plans one new replica for each stage of a serving revision.
    pub(crate) fn plan(&mut self, rollout: &Rollout) -> Plan {
        let model = self.model;
        let failures = self.failures;
        let spec = &rollout.deployment.spec;
        let (usage, extras) = self.others.entry(spec.priority).or_insert_with(|| {
            let all = room::candidates(model, failures, spec.priority).into_iter();
            let (whole, mut extras): (Vec<_>, Vec<_>) = all.partition(|it| it.surplus.is_none());
            let stopped = BTreeSet::from_iter(whole.iter().map(Candidate::revision));
            extras.retain(|it| !stopped.contains(&it.revision()));
            (
                room::usage_without(&lasting_usage(model, None), &Vec::from_iter(&whole)),
                extras,
            )
        });
        let mut stopped = rollout.clone();
        stopped.deployment.placements.clear();
        let plan = planner(model, failures, &stopped, &vec![1; spec.stages.len()]);
        room::select(extras, usage, plan, |plan| plan.coverage).1
    }
}

/// The room for further replicas of running revisions.
pub struct GrowthRoom<'a> {
    model: &'a Model,
    failures: &'a StartFailures,
    /// Calculated when it is first needed.
    usage: Option<Usage>,
}

impl<'a> GrowthRoom<'a> {
    pub fn new(model: &'a Model, failures: &'a StartFailures) -> Self {
        Self {
            model,
            failures,
            usage: None,
        }
    }

    /// Returns the node of each replica that a stage would gain if it asked for `more`.
    pub fn nodes(&mut self, rollout: &Rollout, stage: StageIndex, more: u32) -> Vec<NodeId> {
        let deployment = &rollout.deployment;
        let count = |(index, _)| deployment.replica_count(index) + if index == stage { more } else { 0 };
        let size = Vec::from_iter(deployment.stages().map(count));
        let mut own = deployment.placements.clone();
        own.retain(|at| !is_replaced(deployment, at));
        let usage = self.usage.get_or_insert_with(|| lasting_usage(self.model, None));
        usage.remove_all(&deployment.spec, &own);
        let mut new = planner(self.model, self.failures, rollout, &size)(usage).placements;
        usage.add_all(&deployment.spec, &own);
        new.retain(|at| {
            at.stage == stage && at.gets_requests() && deployment.placements.binary_search(at).is_err()
        });
        new.into_iter().map(|at| at.node).collect()
    }
}

/// Returns the resources of all running revisions, `except` those of one pipeline.
fn lasting_usage(model: &Model, except: Option<&PipelineName>) -> Usage {
    let mut usage = Usage::default();
    for Rollout { deployment, .. } in model.rollouts.values() {
        if deployment.phase.needs_replicas() && Some(&deployment.spec.name) != except {
            for at in deployment
                .placements
                .iter()
                .filter(|at| !is_replaced(deployment, at))
            {
                usage.add_all(&deployment.spec, std::slice::from_ref(at));
            }
        }
    }
    usage
}

/// Returns a function that plans a revision with other numbers of replicas, beside the resources that it is given.
pub(in crate::reconcile) fn planner<'m>(
    model: &'m Model,
    failures: &StartFailures,
    rollout: &Rollout,
    size: &[u32],
) -> impl Fn(&Usage) -> Plan + use<'m> {
    let mut resized = rollout.clone();
    resized.deployment.replicas = size.to_vec();
    resized.deployment.activity = Activity::Active;
    if !rollout.deployment.phase.is_rollout() {
        resized.keep_extra_replicas();
    }
    let avoid = failures.to_avoid(&resized.deployment);
    move |usage| plan_with_usage(model, &resized, &BTreeSet::new(), usage, &avoid)
}
