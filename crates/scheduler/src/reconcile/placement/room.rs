//! The rules of priority: which replicas give way to another pipeline, now or later, and which of them are needed (ADR 57).

use std::collections::{BTreeMap, BTreeSet};

use mosec_types::topology::{Deployment, NodeHealth, Phase, Placement};
use mosec_types::{PipelineName, Revision, StageIndex};

use crate::planner::failures::StartFailures;
use crate::planner::{Plan, Usage};
use crate::state::format::FOURTH;
use crate::state::{Model, Rollout};

/// Replicas that can only give way together: a whole pipeline, or one replica of a stage that is above its minimum.
#[derive(Clone)]
pub struct Candidate<'a> {
    /// The oldest running revision of the pipeline.
    pub(crate) rollout: &'a Rollout,
    pub replicas: Vec<(&'a Deployment, &'a Placement)>,
    /// `None` for a whole pipeline.
    pub(crate) surplus: Option<Surplus>,
}

/// Identifies interchangeable replicas, of which only `count` may give way.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Surplus {
    revision: Revision,
    pub(crate) stage: StageIndex,
    count: usize,
}

impl<'a> Candidate<'a> {
    /// Returns the candidate for all replicas of these revisions. There must be at least one revision.
    pub(crate) fn whole(revisions: &[&'a Rollout]) -> Self {
        let deployments = revisions.iter().map(|it| &it.deployment);
        Self {
            rollout: revisions[0],
            replicas: deployments
                .flat_map(|it| it.placements.iter().map(move |at| (it, at)))
                .collect(),
            surplus: None,
        }
    }

    pub(crate) fn revision(&self) -> Revision {
        self.rollout.deployment.revision
    }
}

/// Returns all that gives way to a pipeline with this priority, including its own replicas.
pub(crate) fn candidates<'a>(
    model: &'a Model,
    failures: &StartFailures,
    priority: u32,
) -> Vec<Candidate<'a>> {
    let mut pipelines = BTreeMap::<&PipelineName, Vec<_>>::new();
    for rollout in model
        .rollouts
        .values()
        .filter(|it| it.deployment.phase.needs_replicas())
    {
        pipelines
            .entry(&rollout.deployment.spec.name)
            .or_default()
            .push(rollout);
    }
    let yields = |it: &Rollout| it.deployment.spec.priority <= priority;
    let may_stop = |it: &&Rollout| {
        let is_canary = it.deployment.phase.is_rollout() && !it.promoted;
        yields(it) && it.deployment.spec.idle_timeout.is_some() && (!is_canary || model.format >= FOURTH)
    };
    let mut found = Vec::new();
    for revisions in pipelines.values() {
        if yields(revisions[0]) && revisions[0].deployment.phase == Phase::Serving {
            found.extend(extra_replicas(model, failures, revisions[0]));
        }
        found.extend(
            revisions
                .iter()
                .all(may_stop)
                .then(|| Candidate::whole(revisions)),
        );
    }
    found.retain(|it| !it.replicas.is_empty());
    found
}

/// Returns the replicas of stages that are above their minimum, starting with the highest numbers.
fn extra_replicas<'a>(model: &Model, failures: &StartFailures, rollout: &'a Rollout) -> Vec<Candidate<'a>> {
    let deployment = &rollout.deployment;
    let mut found = Vec::new();
    for &stage in rollout.auto.keys() {
        let stuck = failures.to_avoid(deployment).stuck;
        let stranded = failures.partitions.stranded(deployment);
        let stays = |at: &&Placement| {
            let node = model.nodes.get(&at.node);
            at.stage == stage
                && !stranded.contains(&(stage, &at.node))
                && node.is_some_and(|it| it.health == NodeHealth::Up && !it.draining)
        };
        let replicas = Vec::from_iter(
            deployment
                .placements
                .iter()
                .rev()
                .filter(|at| at.gets_requests())
                .filter(stays),
        );
        let working = replicas.iter().filter(|at| !stuck.contains(at)).count();
        for &at in &replicas {
            let peers = if stuck.contains(at) {
                replicas.len()
            } else {
                working
            };
            // A replica that closes a gap in the numbers is not an extra one.
            let peers = peers.min(deployment.replica_count(stage) as usize);
            let revision = deployment.revision;
            let count = peers.saturating_sub(rollout.minimum_of(stage) as usize);
            let surplus = Some(Surplus {
                revision,
                stage,
                count,
            });
            found.extend((count > 0).then(|| {
                Candidate {
                    rollout,
                    replicas: at
                        .group_in(&deployment.placements)
                        .map(|rank| (deployment, rank))
                        .collect(),
                    surplus,
                }
            }));
        }
    }
    found
}

/// Returns `usage` without the replicas of the candidates.
pub(crate) fn usage_without(usage: &Usage, candidates: &[&Candidate<'_>]) -> Usage {
    let mut usage = usage.clone();
    let mut seen = BTreeSet::new();
    for &(deployment, at) in candidates.iter().flat_map(|it| &it.replicas) {
        if seen.insert((deployment.revision, at)) {
            usage.remove_all(&deployment.spec, std::slice::from_ref(at));
        }
    }
    usage
}

/// Returns the earliest `candidates` without which `plan` has its lowest `deficit`, and this plan. None of them is unnecessary.
pub(crate) fn select<'c, 'a, D: Ord + Default>(
    candidates: &'c [Candidate<'a>],
    usage: &Usage,
    plan: impl Fn(&Usage) -> Plan,
    deficit: impl Fn(&Plan) -> D,
) -> (Vec<&'c Candidate<'a>>, Plan) {
    let unchanged = plan(usage);
    let mut available = Vec::from_iter(candidates);
    while deficit(&unchanged) > D::default() && !available.is_empty() {
        let mut selected = available.clone();
        let mut best = plan(&usage_without(usage, &available));
        if deficit(&best) >= deficit(&unchanged) {
            break;
        }
        // Puts candidates back, starting with the last. A group that is needed is halved, so that thousands of candidates
        // take few plans.
        let mut groups = Vec::from_iter(Some(0..selected.len()));
        while let Some(group) = groups.pop() {
            let fewer = [&selected[..group.start], &selected[group.end..]].concat();
            let attempt = plan(&usage_without(usage, &fewer));
            if deficit(&attempt) <= deficit(&best) {
                selected = fewer;
                best = attempt;
            } else if group.len() > 1 {
                let middle = group.start + group.len() / 2;
                groups.extend([group.start..middle, middle..group.end]);
            }
        }
        let needed = below_minimum(&selected);
        if needed.is_empty() {
            return (selected, best);
        }
        available.retain(|it| !needed.iter().any(|other| std::ptr::eq(*it, *other)));
    }
    (Vec::new(), unchanged)
}

/// Returns the last of the `selected` replicas of each stage that would fall below its minimum.
fn below_minimum<'c, 'a>(selected: &[&'c Candidate<'a>]) -> Vec<&'c Candidate<'a>> {
    let mut counts = BTreeMap::new();
    let mut exceeds = |surplus: Surplus| {
        *counts.entry(surplus).and_modify(|count| *count += 1).or_insert(1) > surplus.count
    };
    selected
        .iter()
        .copied()
        .filter(|it| it.surplus.is_some_and(&mut exceeds))
        .collect()
}
