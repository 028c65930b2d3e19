//! Decides whether the requests of a revision fail. The status, the health checks of gateways and the alerts show this.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use mosec_types::{NodeId, Revision, StageIndex};

use super::scaling::Scaler;
use super::view::view_of;
use crate::reports::lease::Leases;
use crate::state::{Model, Rollout};

pub(crate) struct Outage {
    /// Routes through these stages fail.
    pub(crate) stages: Vec<StageIndex>,
    pub(crate) reason: String,
}

pub(super) fn outages(
    model: &Model,
    leases: &Leases,
    scaler: &Scaler,
    unreachable: &BTreeSet<&NodeId>,
    now: Instant,
) -> BTreeMap<Revision, Outage> {
    let outage = |rollout: &Rollout| {
        let deployment = &rollout.deployment;
        if !deployment.activity.is_active()
            && let Some(reason) = scaler.start_problem(model, rollout, now)
        {
            return Some(Outage {
                stages: deployment.stages().map(|(index, _)| index).collect(),
                reason,
            });
        }
        if deployment.activity.awaits_start() {
            return None;
        }
        let stages = view_of(model, leases, rollout, now).unready_stages(unreachable);
        let reason = format!(
            "stage {} has no ready worker",
            deployment.spec.stage(*stages.first()?)?.name
        );
        Some(Outage { stages, reason })
    };
    let accepting = model
        .rollouts
        .iter()
        .filter(|(_, it)| it.deployment.phase.accepts_requests());
    accepting
        .filter_map(|(&revision, rollout)| Some((revision, outage(rollout)?)))
        .collect()
}
