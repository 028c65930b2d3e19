//! Decides the changes of activity that concern only one revision (ADR 51). [`super::queue`] decides about starts.

use std::collections::BTreeSet;
use std::time::Duration;

use mosec_types::topology::Activity;

use super::cluster::{Cluster, change_activity};
use super::evict::IDLE_AFTER;
use super::observed::Observed;
use crate::reconcile::placement::plan_rollout;
use crate::reconcile::retire::REMOVAL_MARGIN;
use crate::state::{Rollout, ScalingDecision};

/// Time after a failed start until the next one, so that a broken model does not keep stopping others.
const RETRY_DELAY: Duration = Duration::from_secs(30);
const NO_PLACE: &str = "it is idle, and a replica has no suitable node";

/// Decides whether a start has ended, and when a failed one may be repeated.
pub(super) fn finish_start(
    cluster: &Cluster<'_>,
    rollout: &Rollout,
    observed: &Observed,
) -> Option<ScalingDecision> {
    let (view, age) = (cluster.view(rollout), observed.age(cluster.now));
    let spec = &rollout.deployment.spec;
    let (activity, reason) = match rollout.deployment.activity {
        Activity::Starting if !view.ready_counts().contains(&0) => {
            (Activity::Active, format!("ready after {:.1}s", age.as_secs_f64()))
        }
        Activity::Starting if age >= spec.step_timeout() => {
            let plan = plan_rollout(
                cluster.model,
                cluster.leases.outdated_nodes(),
                rollout,
                &BTreeSet::new(),
            );
            let limit = format!("not ready within {:?}", spec.step_timeout());
            (Activity::Failed, view.missed_deadline_reason(limit, &plan))
        }
        Activity::Starting => match view.start_failure() {
            Some(failure) => (Activity::Failed, failure),
            // Its other replicas would keep their resources until the time limit.
            None if is_idle_without_place(cluster, rollout, observed)
                && cluster.update_of(rollout).is_none() =>
            {
                (Activity::Stopped, NO_PLACE.into())
            }
            None => return None,
        },
        Activity::Failed if age >= RETRY_DELAY => (Activity::Stopped, "its last start failed".into()),
        _ => return None,
    };
    Some(change_activity(rollout, activity, &reason))
}

/// Decides the next step of a stop. `must_stop` returns whether another pipeline waits for the resources.
pub(super) fn stop(
    cluster: &Cluster<'_>,
    rollout: &Rollout,
    observed: &Observed,
    must_stop: impl FnOnce() -> bool,
) -> Option<ScalingDecision> {
    let (spec, now) = (&rollout.deployment.spec, cluster.now);
    let timeout = spec.idle_timeout?;
    let may_stop = || cluster.update_of(rollout).is_none() && !cluster.loads.has_silent_gateway(now);
    let (activity, reason) = match rollout.deployment.activity {
        Activity::Active if observed.idle_for(now) >= timeout && may_stop() => {
            (Activity::Stopping, format!("no request for {timeout:?}"))
        }
        // Otherwise, it would stay on a drained or lost node.
        Activity::Active if is_idle_without_place(cluster, rollout, observed) && may_stop() => {
            (Activity::Stopping, NO_PLACE.into())
        }
        Activity::Stopping if observed.has_requests() && !must_stop() => (
            Activity::Active,
            "it has requests, and no pipeline waits for its resources".into(),
        ),
        // These gateways hold all further requests.
        Activity::Stopping
            if cluster.loads.gateways_have(observed.version) && observed.requests.open == 0 =>
        {
            let last = cluster.model.last_scaling(rollout);
            (
                Activity::Stopped,
                last.map(|it| it.reason.clone()).unwrap_or_default(),
            )
        }
        Activity::Stopping
            if observed.age(now) >= spec.longest_request() + REMOVAL_MARGIN
                && !cluster.loads.has_silent_gateway(now) =>
        {
            (
                Activity::Stopped,
                "the time for its last requests has expired".into(),
            )
        }
        _ => return None,
    };
    Some(change_activity(rollout, activity, &reason))
}

fn is_idle_without_place(cluster: &Cluster<'_>, rollout: &Rollout, observed: &Observed) -> bool {
    cluster.placements.is_waiting(rollout.deployment.revision) && observed.idle_for(cluster.now) >= IDLE_AFTER
}
