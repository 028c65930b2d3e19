//! Decides which replicas give way to a pipeline that waits for resources (ADR 51).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mosec_types::topology::{Activity, Placement};
use mosec_types::{PipelineSpec, Revision};

use super::cluster::{Cluster, change_activity, change_size};
use super::observed::Observed;
use crate::planner::{Plan, Usage};
use crate::reconcile::placement::is_placed;
use crate::state::{Model, Rollout, ScalingDecision};

/// Time without requests after which a pipeline gives way first. It covers the pauses of a program between its calls.
pub(super) const IDLE_AFTER: Duration = Duration::from_secs(5);
/// A busy pipeline runs for this multiple of the start time, so that switching takes at most a fifth of the time.
const TURN_FACTOR: u32 = 4;
/// Time in which gateways pass on their held requests, and agents report the duration of the start.
const MIN_TURN: Duration = Duration::from_secs(2);

/// The order in which replicas give way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    IdlePipeline,
    /// One replica above the minimum.
    ExtraReplica,
    BusyPipeline,
    /// A pipeline that may only stop after its start, its rollout or its turn.
    Later,
}

/// Replicas that can only give way together.
pub(super) struct Candidate<'a> {
    pub(super) kind: Kind,
    pub(super) rollout: &'a Rollout,
    pub(super) placements: Vec<Placement>,
    last_used: Instant,
}

/// Returns whether `other` has to give up the replicas that it does not always need if `spec` waits.
fn yields_to(other: &Rollout, spec: &PipelineSpec) -> bool {
    let other = &other.deployment;
    other.phase.needs_replicas() && other.spec.name != spec.name && other.spec.priority <= spec.priority
}

fn is_extra(rollout: &Rollout, placement: &Placement) -> bool {
    rollout.auto.contains_key(&placement.stage) && placement.replica.0 > rollout.minimum_of(placement.stage)
}

fn is_evictable(rollout: &Rollout, placement: &Placement) -> bool {
    rollout.deployment.spec.idle_timeout.is_some() || is_extra(rollout, placement)
}

/// Returns the state without the replicas that would give way to `spec`, now or later.
pub(crate) fn without_evictable(model: &Model, spec: &PipelineSpec) -> Model {
    let mut model = model.clone();
    for other in model.rollouts.values_mut().filter(|other| yields_to(other, spec)) {
        let mut placements = std::mem::take(&mut other.deployment.placements);
        placements.retain(|at| !is_evictable(other, at));
        other.deployment.placements = placements;
    }
    model
}

/// Subtracts the replicas that would give way to `spec`, now or later.
pub(super) fn remove_evictable(model: &Model, spec: &PipelineSpec, usage: &mut Usage) {
    for other in model.rollouts.values().filter(|other| yields_to(other, spec)) {
        for placement in other
            .deployment
            .placements
            .iter()
            .filter(|at| is_evictable(other, at))
        {
            usage.remove_all(&other.deployment.spec, std::slice::from_ref(placement));
        }
    }
}

/// Returns the replicas that may give way to `waiting`, in the order in which they do.
pub(super) fn candidates<'a>(
    cluster: &Cluster<'a>,
    observed: &BTreeMap<Revision, Observed>,
    waiting: &Rollout,
) -> Vec<Candidate<'a>> {
    let (spec, now) = (&waiting.deployment.spec, cluster.now);
    let start_time = observed.get(&waiting.deployment.revision).map(|it| it.start_time);
    let mut found = Vec::new();
    for rollout in cluster
        .model
        .rollouts
        .values()
        .filter(|other| yields_to(other, spec))
    {
        let deployment = &rollout.deployment;
        let observed = observed.get(&deployment.revision);
        let kind = match (cluster.update_of(rollout), deployment.activity, observed) {
            (_, Activity::Stopping, _) => continue,
            // A canary, or a revision that waits itself, may never finish.
            (Some(update), ..) if update.promoted && is_placed(&update.deployment) => Kind::Later,
            (None, Activity::Starting, _) if is_placed(deployment) => Kind::Later,
            (None, Activity::Active, Some(observed)) => {
                let turn = observed.start_time.max(start_time.unwrap_or_default()) * TURN_FACTOR;
                if observed.idle_for(now) >= IDLE_AFTER {
                    Kind::IdlePipeline
                } else if deployment.spec.priority < spec.priority || observed.age(now) >= turn.max(MIN_TURN)
                {
                    Kind::BusyPipeline
                } else {
                    Kind::Later
                }
            }
            _ => continue,
        };
        let may_stop = deployment.spec.idle_timeout.is_some();
        let may_shrink = cluster.update_of(rollout).is_none() && !(may_stop && kind == Kind::IdlePipeline);
        let placements = deployment.placements.iter().cloned();
        let (extras, others): (Vec<_>, Vec<_>) =
            placements.partition(|at| may_shrink && is_extra(rollout, at));
        let last_used = observed.map_or(now, |it| it.last_used);
        let candidate = |kind, placements| Candidate {
            kind,
            rollout,
            placements,
            last_used,
        };
        if !extras.is_empty() && cluster.view(rollout).ready_among(&rollout.minimum()).contains(&0) {
            // The extra replicas are the only ones that work.
            found.extend(may_stop.then(|| candidate(kind, deployment.placements.clone())));
            continue;
        }
        found.extend(
            extras
                .into_iter()
                .map(|at| candidate(Kind::ExtraReplica, vec![at])),
        );
        found.extend((may_stop && !others.is_empty()).then(|| candidate(kind, others)));
    }
    found.sort_by_key(|it| {
        (
            it.kind,
            it.rollout.deployment.spec.priority,
            it.last_used,
            Reverse(it.placements[0].replica),
        )
    });
    found
}

/// Returns the earliest `candidates` without which `plan` places all replicas, and this plan. None of them is unnecessary.
///
/// # Errors
///
/// Returns the plan without all candidates if this is not enough.
pub(super) fn select<'c, 'a>(
    candidates: &'c [Candidate<'a>],
    usage: &Usage,
    plan: impl Fn(&Usage) -> Plan,
) -> Result<(Vec<&'c Candidate<'a>>, Plan), Plan> {
    let plan_without = |removed: &[&Candidate<'_>]| {
        let mut usage = usage.clone();
        for candidate in removed {
            usage.remove_all(&candidate.rollout.deployment.spec, &candidate.placements);
        }
        plan(&usage)
    };
    let mut selected: Vec<_> = candidates.iter().collect();
    let mut best = plan_without(&selected);
    if !best.unplaced.is_empty() {
        return Err(best);
    }
    // Puts candidates back, starting with the last. A group that is needed is halved, so that thousands of candidates
    // take few plans.
    let mut groups = Vec::from_iter((!selected.is_empty()).then_some(0..selected.len()));
    while let Some(group) = groups.pop() {
        let fewer = [&selected[..group.start], &selected[group.end..]].concat();
        let attempt = plan_without(&fewer);
        if attempt.unplaced.is_empty() {
            (selected, best) = (fewer, attempt);
        } else if group.len() > 1 {
            let middle = group.start + group.len() / 2;
            groups.extend([group.start..middle, middle..group.end]);
        }
    }
    Ok((selected, best))
}

/// Returns the decision for the last of the `selected` candidates, or `None` if it cannot give way yet.
pub(super) fn evict(selected: &[&Candidate<'_>], waiting: &Rollout) -> Option<ScalingDecision> {
    let Candidate {
        kind,
        rollout,
        placements,
        ..
    } = selected.last()?;
    // Reasons name revisions, because limited deployers must not learn the names of other pipelines.
    let reason = format!("makes room for revision {}", waiting.deployment.revision);
    match kind {
        Kind::Later => None,
        Kind::IdlePipeline | Kind::BusyPipeline => {
            Some(change_activity(rollout, Activity::Stopping, &reason))
        }
        Kind::ExtraReplica => {
            let mut replicas = rollout.deployment.replica_counts();
            replicas[usize::from(placements[0].stage.0)] = placements[0].replica.0 - 1;
            Some(change_size(rollout, replicas, &reason))
        }
    }
}
