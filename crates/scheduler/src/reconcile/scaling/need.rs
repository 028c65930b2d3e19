//! The resources that a revision in the queue asks for.

use mosec_types::topology::{Activity, Phase};

use super::cluster::Cluster;
use crate::planner::{Coverage, Plan};
use crate::reconcile::placement::fit::{Fit, UpdateRoom};
use crate::reconcile::placement::in_place;
use crate::state::Rollout;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// One replica of each stage of a serving revision, if possible on nodes where it has not failed.
    Service,
    /// As much of its minimum as possible.
    Minimum,
    /// All replicas of the current step of a rollout.
    Step,
    /// One replica of each stage of an update. The serving revision provides the rest.
    SmallestStep,
    /// The current step, with the resources of the serving revision, whose requests the gateways hold.
    StepInPlace,
    /// Only the packages and model files for such a step, because the rollout itself stops the serving revision.
    Files,
}

impl Need {
    /// Returns the need of a revision, and then its alternatives.
    pub(super) fn of(cluster: &Cluster<'_>, rollout: &Rollout) -> Vec<Self> {
        let deployment = &rollout.deployment;
        if !deployment.phase.is_rollout() {
            return vec![if has_service(cluster, rollout) {
                Self::Minimum
            } else {
                Self::Service
            }];
        }
        let serving = cluster.model.serving(&deployment.spec.name);
        let Some(serving) = serving.filter(|it| it.deployment.activity.has_replicas()) else {
            return vec![Self::Step];
        };
        let is_in_place = deployment.phase == Phase::Starting
            && in_place::may_stop(rollout, serving)
            && UpdateRoom::new(cluster.model, cluster.placements.failures(), rollout).fit() == Fit::InPlace;
        match is_in_place {
            true if in_place::holds_requests(rollout, serving) => vec![Self::StepInPlace],
            true if !serving.deployment.replicas.contains(&0) => {
                vec![Self::Files, Self::Step, Self::SmallestStep]
            }
            _ => vec![Self::Step, Self::SmallestStep],
        }
    }

    /// Returns the numbers of replicas to plan.
    pub(super) fn size(self, rollout: &Rollout) -> Vec<u32> {
        let current = rollout.deployment.replica_counts();
        let minimum = rollout.minimum();
        match self {
            Self::Service if rollout.deployment.activity == Activity::Stopped => minimum,
            Self::Service | Self::Minimum => current,
            Self::Step | Self::StepInPlace | Self::Files => {
                current.into_iter().zip(minimum).map(|(a, b)| a.min(b)).collect()
            }
            Self::SmallestStep => vec![1; minimum.len()],
        }
    }

    /// Returns how far a plan is from meeting the need. Zero is best.
    pub(super) fn deficit(self, rollout: &Rollout, plan: &Plan) -> u32 {
        let below_minimum = |(stage, _)| {
            let extra = rollout
                .deployment
                .replica_count(stage)
                .saturating_sub(rollout.minimum_of(stage));
            plan.unplaced_of(stage).saturating_sub(extra)
        };
        match self {
            _ if !self.accepts(plan) => u32::MAX,
            Self::Service => (plan.coverage == Coverage::Doubtful).into(),
            Self::Minimum => rollout.deployment.stages().map(below_minimum).sum(),
            Self::Step | Self::SmallestStep | Self::StepInPlace | Self::Files => 0,
        }
    }

    /// Returns whether a plan is of any use.
    pub(super) fn accepts(self, plan: &Plan) -> bool {
        match self {
            Self::Service | Self::Minimum => plan.coverage <= Coverage::Doubtful,
            Self::Step | Self::SmallestStep | Self::StepInPlace | Self::Files => plan.unplaced.is_empty(),
        }
    }
}

/// Returns whether this is a serving revision that has a place for each stage.
pub(super) fn has_service(cluster: &Cluster<'_>, rollout: &Rollout) -> bool {
    let deployment = &rollout.deployment;
    deployment.phase == Phase::Serving
        && deployment.activity.has_replicas()
        && cluster.coverage(rollout) == Coverage::Complete
}
