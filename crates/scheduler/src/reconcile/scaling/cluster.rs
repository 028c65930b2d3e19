//! The input of all scaling decisions, and the form of their result.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use mosec_types::text::last_bytes;
use mosec_types::topology::{Activity, Phase, Placement};
use mosec_types::{NodeId, PipelineName, Revision, RouteSpec, StageIndex};

use crate::planner::{Coverage, Plan, Usage};
use crate::reconcile::placement::{PlacementTracker, fit};
use crate::reconcile::retire::busy_stages;
use crate::reconcile::view::{RevisionView, view_of};
use crate::reports::lease::Leases;
use crate::reports::load::Loads;
use crate::state::{Model, Rollout, ScalingDecision};

/// The state keeps the recent reasons of each pipeline. This is enough for the end of a traceback.
const MAX_REASON_BYTES: usize = 2048;

/// The cluster at a moment in which no placement has to change.
pub(in crate::reconcile) struct Cluster<'a> {
    pub(super) model: &'a Model,
    pub(super) leases: &'a Leases,
    pub(super) loads: &'a Loads,
    pub(super) placements: &'a PlacementTracker,
    pub(super) now: Instant,
    pub(super) unreachable: &'a BTreeSet<&'a NodeId>,
    rolling_out: BTreeMap<&'a PipelineName, &'a Rollout>,
}

impl<'a> Cluster<'a> {
    pub(in crate::reconcile) fn new(
        model: &'a Model,
        leases: &'a Leases,
        loads: &'a Loads,
        placements: &'a PlacementTracker,
        unreachable: &'a BTreeSet<&'a NodeId>,
        now: Instant,
    ) -> Self {
        let unfinished = model
            .rollouts
            .values()
            .filter(|it| it.deployment.phase.is_rollout());
        let rolling_out = unfinished.map(|it| (&it.deployment.spec.name, it)).collect();
        Self {
            model,
            leases,
            loads,
            placements,
            now,
            unreachable,
            rolling_out,
        }
    }

    /// Returns the revision that rolls out in the pipeline of `revision`.
    pub(super) fn update_of(&self, revision: &Rollout) -> Option<&'a Rollout> {
        self.rolling_out.get(&revision.deployment.spec.name).copied()
    }

    pub(super) fn view(&self, rollout: &'a Rollout) -> RevisionView<'a> {
        view_of(self.model, self.leases, rollout, self.now)
    }

    /// Returns whether a node reports a worker of the revision.
    pub(super) fn has_workers(&self, revision: Revision) -> bool {
        !busy_stages(self.model, self.leases, revision, self.now).is_empty()
    }

    /// Returns whether a rollout sets the numbers of replicas in the pipeline. A canary that awaits its promotion does not.
    pub(super) fn is_in_steps(&self, rollout: &Rollout) -> bool {
        self.update_of(rollout)
            .is_some_and(|it| it.deployment.phase != Phase::Canary || it.promoted)
    }

    /// Returns the nodes on which a revision has recently failed to start.
    pub(super) fn failed_nodes(&self, revision: Revision) -> BTreeSet<NodeId> {
        self.placements
            .failures()
            .nodes
            .get(&revision)
            .cloned()
            .unwrap_or_default()
    }

    pub(super) fn coverage(&self, rollout: &Rollout) -> Coverage {
        self.placements.coverage(rollout.deployment.revision)
    }

    /// Returns whether each route has a stage without a ready replica, or a caller whose callees have all lost their nodes.
    ///
    /// Other callers keep their requests, because they may have a fallback. Agents hold the calls to a callee that restarts.
    pub(super) fn is_down(&self, rollout: &'a Rollout) -> bool {
        let unready = self.view(rollout).unready_stages(self.unreachable);
        let spec = &rollout.deployment.spec;
        let is_lost = |stage: StageIndex| {
            let mut placements = rollout.deployment.request_targets();
            unready.contains(&stage)
                && placements.all(|at| at.stage != stage || self.unreachable.contains(&at.node))
        };
        let is_down = |route: &RouteSpec| {
            let mut models = spec.with_callees(route.last().as_slice());
            models.retain(|&stage| spec.stage(stage).is_some_and(|it| it.calls.is_empty()));
            route.stages.iter().any(|stage| unready.contains(stage)) || models.into_iter().all(is_lost)
        };
        !unready.is_empty() && spec.routes.iter().all(is_down)
    }

    pub(super) fn is_drained(&self, at: &Placement) -> bool {
        self.model.nodes.get(&at.node).is_some_and(|node| node.draining)
    }

    /// Returns whether replicas stay on a drained node for lack of another place.
    pub(super) fn blocks_drain(&self, Rollout { deployment, .. }: &Rollout) -> bool {
        self.placements.is_waiting(deployment.revision)
            && deployment.placements.iter().any(|at| self.is_drained(at))
    }

    /// Returns a function that plans a revision with these numbers of replicas, beside the resources that it is given.
    pub(super) fn planner(&self, rollout: &Rollout, size: &[u32]) -> impl Fn(&Usage) -> Plan + use<'a> {
        fit::planner(self.model, self.placements.failures(), rollout, size)
    }
}

/// Returns the decision to change the activity of a revision. The reconciler adds the time.
pub(super) fn change_activity(rollout: &Rollout, activity: Activity, reason: &str) -> ScalingDecision {
    let replicas = match activity {
        Activity::Starting if !rollout.deployment.activity.has_replicas() => rollout.minimum(),
        Activity::Active | Activity::Starting | Activity::Stopping => rollout.deployment.replica_counts(),
        Activity::Stopped | Activity::Failed => vec![0; rollout.deployment.spec.stages.len()],
    };
    ScalingDecision {
        revision: rollout.deployment.revision,
        activity,
        replicas,
        reason: last_bytes(reason, MAX_REASON_BYTES).to_owned(),
        at_unix_ms: 0,
    }
}

pub(super) fn change_size(rollout: &Rollout, replicas: Vec<u32>, reason: &str) -> ScalingDecision {
    ScalingDecision {
        replicas,
        ..change_activity(rollout, Activity::Active, reason)
    }
}
