//! The input of all scaling decisions, and the form of their result.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use mosec_types::text::last_bytes;
use mosec_types::topology::Activity;
use mosec_types::{PipelineName, Revision};

use crate::planner::{Plan, Usage};
use crate::reconcile::placement::{PlacementTracker, plan_with_usage};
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
    rolling_out: BTreeMap<&'a PipelineName, &'a Rollout>,
}

impl<'a> Cluster<'a> {
    pub(in crate::reconcile) fn new(
        model: &'a Model,
        leases: &'a Leases,
        loads: &'a Loads,
        placements: &'a PlacementTracker,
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

    /// Plans a revision with other numbers of replicas. `usage`: the resources that are not available to it.
    pub(super) fn plan(&self, rollout: &Rollout, replicas: &[u32], usage: &Usage) -> Plan {
        let mut resized = rollout.clone();
        resized.deployment.replicas = replicas.to_vec();
        if !rollout.deployment.phase.is_rollout() {
            resized.keep_extra_replicas();
        }
        let avoid = self.placements.failures().to_avoid(&resized.deployment);
        plan_with_usage(self.model, &resized, &BTreeSet::new(), usage, &avoid)
    }
}

/// Returns the decision to change the activity of a revision. The reconciler adds the time.
pub(super) fn change_activity(rollout: &Rollout, activity: Activity, reason: &str) -> ScalingDecision {
    let replicas = match activity {
        Activity::Active | Activity::Stopping => rollout.deployment.replica_counts(),
        Activity::Starting => rollout.minimum(),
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
