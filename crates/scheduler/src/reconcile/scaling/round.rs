//! The revisions that wait for resources, and the places that they have reserved.

use std::collections::BTreeMap;
use std::time::Instant;

use mosec_types::Revision;
use mosec_types::topology::{Deployment, Placement};

use super::cluster::Cluster;
use super::prepare::{Preparation, Unprepared};
use crate::planner::Usage;
use crate::reconcile::placement::Reservations;
use crate::state::Rollout;

/// Maximum number of revisions for which room is made at the same time.
pub(super) const MAX_RESERVATIONS: usize = 16;

/// The result of one pass through the waiting revisions.
#[derive(Default)]
pub(super) struct Round {
    pub(super) waiting: BTreeMap<Revision, Wait>,
    pub(super) reserved: Reservations,
}

#[derive(Clone)]
pub(super) struct Wait {
    pub(super) since: Instant,
    pub(super) next_plan: Instant,
    /// Completes "waits for".
    pub(super) reason: String,
    /// Whether the revision gets its resources without an action of the user.
    pub(super) is_temporary: bool,
    pub(super) preparation: Preparation,
    pub(super) unprepared: Option<Unprepared>,
}

impl Round {
    /// Returns whether a replica ends with its revision, or gives way to an earlier one in the queue.
    pub(super) fn is_leaving(&self, deployment: &Deployment, at: &Placement) -> bool {
        let evicted = self.reserved.evicted.get(&deployment.revision);
        !deployment.phase.needs_replicas() || evicted.is_some_and(|it| it.contains(at))
    }

    /// Returns the resources that other revisions use or have reserved.
    pub(super) fn usage_beside(&self, cluster: &Cluster<'_>, rollout: &Rollout) -> Usage {
        let mut usage = cluster.placements.usage().clone();
        usage.remove_all(&rollout.deployment.spec, &rollout.deployment.placements);
        for reservation in &self.reserved.places {
            usage.add_all(&reservation.spec, &reservation.placements);
        }
        usage
    }
}
