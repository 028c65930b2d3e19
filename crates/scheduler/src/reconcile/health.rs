//! Decides whether the requests of a revision fail. The status, the health checks of gateways and the alerts show this.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use mosec_types::topology::Activity;
use mosec_types::worker::without_traceback;
use mosec_types::{NodeId, Revision, StageIndex};

use super::scaling::Scaler;
use super::view::view_of;
use crate::reports::lease::Leases;
use crate::state::{Model, Rollout};

pub struct Outage {
    /// The health checks of routes through these stages fail.
    pub stages: Vec<StageIndex>,
    pub reason: String,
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
            // Its routes stay healthy, because a load balancer must send the request that starts it again.
            let cause = without_traceback(failed_start(model, rollout)?);
            return Some(Outage {
                stages: Vec::new(),
                reason: format!("its last start has failed: {cause}"),
            });
        }
        let view = view_of(model, leases, rollout, now);
        let stages = view.unready_stages(unreachable);
        let name = &deployment.spec.stage(*stages.first()?)?.name;
        let reason = match view.stranded().into_iter().find(|(stage, _)| *stage == stages[0]) {
            Some((_, node)) => format!("stage {name} is cut off on node {node}"),
            None => format!("stage {name} has no ready worker"),
        };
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

/// Returns the cause if a start has failed since the revision last served. It is in the state, so a new leader knows it too.
fn failed_start<'a>(model: &'a Model, Rollout { deployment, .. }: &Rollout) -> Option<&'a str> {
    let mut decisions = model.scaling_logs.get(&deployment.spec.name)?.iter().rev();
    let last = decisions.find(|it| matches!(it.activity, Activity::Active | Activity::Failed))?;
    (last.revision == deployment.revision && last.activity == Activity::Failed).then_some(&last.reason)
}
