//! Decides how revisions that no longer run lose their replicas. Does not read the clock: the caller passes
//! `now`.
//!
//! Replicas are removed stage by stage. A stage loses its replicas once no earlier stage or caller has any left,
//! because their requests still pass through it. Within a stage, each node finishes the
//! requests that it has received.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mosec_types::topology::{Deployment, Placement};
use mosec_types::{Revision, StageIndex};

use super::placement::placement_command;
use super::view::RevisionView;
use crate::reports::lease::Leases;
use crate::state::{Command, Model};

/// A revision loses all its replicas after the duration of its longest request and this additional time,
/// which allows for responses and reports in transit.
pub(super) const REMOVAL_MARGIN: Duration = Duration::from_secs(10);

/// When this leader first saw each retiring revision.
#[derive(Debug, Default)]
pub struct RetirementTracker(BTreeMap<Revision, Instant>);

impl RetirementTracker {
    pub fn observe(&mut self, model: &Model, now: Instant) {
        let is_retiring = |revision: &Revision| {
            model
                .rollouts
                .get(revision)
                .is_some_and(|rollout| has_leftover_replicas(&rollout.deployment))
        };
        self.0.retain(|revision, _| is_retiring(revision));
        let deployments = model.rollouts.values().map(|rollout| &rollout.deployment);
        for deployment in deployments.filter(|it| has_leftover_replicas(it)) {
            self.0.entry(deployment.revision).or_insert(now);
        }
    }

    /// Returns the next command that removes replicas of a retiring revision.
    pub fn next_removal(&self, model: &Model, leases: &Leases, now: Instant) -> Option<Command> {
        self.0.iter().find_map(|(revision, &since)| {
            let deployment = &model.rollouts.get(revision)?.deployment;
            let is_overdue =
                now.saturating_duration_since(since) >= deployment.spec.longest_request() + REMOVAL_MARGIN;
            let remaining = if is_overdue {
                Vec::new()
            } else {
                remaining_placements(deployment, &busy_stages(model, leases, *revision, now))
            };
            placement_command(model, deployment, &remaining)
        })
    }
}

/// Returns the number of replicas that each stage keeps for now, while a rollout stops the serving revision.
pub(super) fn remaining_replicas(view: &RevisionView<'_>) -> Vec<u32> {
    let deployment = view.deployment;
    let busy = busy_stages(view.model, view.leases, deployment.revision, view.now);
    let remaining = remaining_placements(deployment, &busy);
    let count = |(stage, _)| {
        let stays = remaining.iter().any(|placement| placement.stage == stage);
        if stays { deployment.replica_count(stage) } else { 0 }
    };
    deployment.stages().map(count).collect()
}

/// Returns whether a revision no longer runs but still has replicas.
fn has_leftover_replicas(deployment: &Deployment) -> bool {
    !deployment.phase.needs_replicas() && !deployment.placements.is_empty()
}

/// Returns the stages of a revision for which a node reports a worker. Nodes without a recent report do not
/// count.
pub(super) fn busy_stages(
    model: &Model,
    leases: &Leases,
    revision: Revision,
    now: Instant,
) -> BTreeSet<StageIndex> {
    let workers = model
        .nodes
        .values()
        .filter_map(|node| leases.fresh_workers(node, now))
        .flatten();
    let of_revision = workers.filter(|worker| worker.stage.revision == revision);
    of_revision.map(|worker| worker.stage.stage).collect()
}

/// Returns the placements that stay for now.
fn remaining_placements(deployment: &Deployment, busy: &BTreeSet<StageIndex>) -> Vec<Placement> {
    let placed: BTreeSet<_> = deployment
        .placements
        .iter()
        .map(|placement| placement.stage)
        .collect();
    let is_in_use = |stage: &StageIndex| placed.contains(stage) || busy.contains(stage);
    let mut removable: BTreeSet<_> = placed.clone();
    removable.retain(|&stage| !deployment.spec.upstream_stages(stage).iter().any(is_in_use));
    // Stages that precede each other on different routes would wait forever. Remove them together once all
    // other stages are removed. Callees stay, because calls have no cycles.
    if removable.is_empty() && busy.is_subset(&placed) {
        removable.clone_from(&placed);
        for (_, callee) in deployment
            .spec
            .calls()
            .filter(|(caller, _)| placed.contains(caller))
        {
            removable.remove(&callee);
        }
    }
    let stays = |placement: &&Placement| !removable.contains(&placement.stage);
    deployment.placements.iter().filter(stays).cloned().collect()
}

#[cfg(test)]
mod tests {
    use mosec_types::topology::Phase;
    use mosec_types::{Incarnation, RouteSpec, WorkerState};

    use super::*;
    use crate::fixtures::{model, new_leases, pipeline, placement, rollout, stage, up_node, worker};

    /// Returns a state with these routes, given as stages. Revision 5 is retiring and has one replica of each
    /// placed stage on node a.
    fn retiring_model(routes: &[&[u16]], placed: &[u16]) -> Model {
        let count = routes.iter().flat_map(|route| route.iter()).max().unwrap() + 1;
        let mut spec = pipeline(
            "p",
            (0..count).map(|index| stage(&index.to_string(), 1)).collect(),
        );
        let route = |stages: &&[u16]| RouteSpec {
            path: "/x".into(),
            stages: stages.iter().copied().map(StageIndex).collect(),
            ..RouteSpec::default()
        };
        spec.routes = routes.iter().map(route).collect();
        let at = placed.iter().map(|&stage| placement(stage, 1, "a")).collect();
        model(7, [up_node("a")], vec![rollout(5, &spec, Phase::Retiring, at)])
    }

    /// Like [`remaining_after`], at the start of the retirement.
    fn remaining(model: &Model, busy: &[u16]) -> Option<Vec<u16>> {
        remaining_after(model, busy, Duration::ZERO)
    }

    /// Returns the stages that stay while workers of the `busy` stages are reported. Returns `None` if
    /// nothing changes.
    fn remaining_after(model: &Model, busy: &[u16], age: Duration) -> Option<Vec<u16>> {
        let start = Instant::now();
        let now = start + age;
        let mut leases = new_leases(model, now);
        let workers = busy
            .iter()
            .map(|&stage| worker(5, stage, 1, WorkerState::Draining))
            .collect();
        leases
            .renew(model.nodes.values().next(), Incarnation(1), workers, now)
            .unwrap();
        let mut retiring = RetirementTracker::default();
        retiring.observe(model, start);
        retiring.observe(model, now);
        match retiring.next_removal(model, &leases, now)? {
            Command::SetPlacement { places, .. } => {
                Some(places.to_placements().iter().map(|place| place.stage.0).collect())
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn stage_is_removed_after_all_earlier_stages() {
        let chain = |placed: &[u16]| retiring_model(&[&[0, 1, 2]], placed);
        assert_eq!(remaining(&chain(&[0, 1, 2]), &[0, 1, 2]), Some(vec![1, 2]));
        assert_eq!(
            remaining(&chain(&[1, 2]), &[0, 1, 2]),
            None,
            "the first stage still has workers"
        );
        assert_eq!(remaining(&chain(&[1, 2]), &[1, 2]), Some(vec![2]));
        assert_eq!(remaining(&chain(&[2]), &[1, 2]), None);
        assert_eq!(remaining(&chain(&[2]), &[2]), Some(vec![]));
        let fork = retiring_model(&[&[0, 2], &[1, 2], &[3]], &[0, 1, 2, 3]);
        assert_eq!(remaining(&fork, &[0, 1, 2, 3]), Some(vec![2]));
    }

    #[test]
    fn interdependent_stages_are_removed_together() {
        let cycle = retiring_model(&[&[0, 1, 2], &[0, 2, 1]], &[0, 1, 2]);
        assert_eq!(remaining(&cycle, &[0, 1, 2]), Some(vec![1, 2]));
        let rest = retiring_model(&[&[0, 1, 2], &[0, 2, 1]], &[1, 2]);
        assert_eq!(remaining(&rest, &[0, 1, 2]), None);
        assert_eq!(remaining(&rest, &[1, 2]), Some(vec![]));
    }

    #[test]
    fn callees_are_removed_after_their_callers() {
        let remaining = |routes: &[&[u16]], placed: &[u16], busy: &[u16]| {
            let mut model = retiring_model(routes, placed);
            let deployment = &mut model.rollouts.get_mut(&Revision(5)).unwrap().deployment;
            let spec = std::sync::Arc::make_mut(&mut deployment.spec);
            spec.stages[4].calls.insert("inner".into(), StageIndex(1));
            spec.stages[1].calls.insert("model".into(), StageIndex(0));
            remaining(&model, busy)
        };
        let routes: &[&[u16]] = &[&[4], &[0]];
        assert_eq!(remaining(routes, &[0, 1, 4], &[0, 1, 4]), Some(vec![0, 1]));
        assert_eq!(remaining(routes, &[0, 1], &[0, 1, 4]), None);
        assert_eq!(remaining(routes, &[0, 1], &[0, 1]), Some(vec![0]));
        let all = [0, 1, 2, 3, 4];
        assert_eq!(remaining(&[&[2, 3, 4], &[3, 2]], &all, &all), Some(vec![0, 1]));
    }

    #[test]
    fn all_replicas_are_removed_after_the_time_limit() {
        let chain = retiring_model(&[&[0, 1]], &[1]);
        assert_eq!(remaining_after(&chain, &[0, 1], Duration::from_secs(12)), None);
        assert_eq!(
            remaining_after(&chain, &[0, 1], Duration::from_secs(14)),
            Some(vec![])
        );
    }

    #[test]
    fn revision_is_removed_with_its_last_replica() {
        let mut state = retiring_model(&[&[0]], &[0]);
        let end = Command::SetPlacement {
            revision: Revision(5),
            places: [].into_iter().collect(),
            instead_of: None,
            based_on: 7,
        };
        crate::state::apply(&mut state, 8, end.into());
        assert!(state.rollouts.is_empty());
    }
}
