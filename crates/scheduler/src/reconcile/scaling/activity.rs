//! Decides the changes of activity that concern only one revision (ADR 51). [`super::queue`] decides about starts.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use mosec_types::PipelineSpec;
use mosec_types::topology::{Activity, Node, Phase};

use super::cluster::{Cluster, change_activity};
use super::observed::Observed;
use crate::planner::Coverage;
use crate::reconcile::placement::fit::StartRoom;
use crate::reconcile::placement::plan_rollout;
use crate::reconcile::retire::REMOVAL_MARGIN;
use crate::state::{Rollout, ScalingDecision};

/// Time after a failed start until the next one, so that a broken model does not keep stopping others.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Decides whether a start has ended or has begun again, and when a failed one may be repeated.
pub(super) fn follow_start(
    cluster: &Cluster<'_>,
    rollout: &Rollout,
    observed: &Observed,
) -> Option<ScalingDecision> {
    let view = cluster.view(rollout);
    let age = observed.age(cluster.now);
    let spec = &rollout.deployment.spec;
    let awaits_canary = || {
        let canary = cluster
            .update_of(rollout)
            .filter(|it| it.deployment.phase == Phase::Canary && cluster.coverage(it) == Coverage::Complete);
        age < spec.step_timeout() && canary.is_some_and(|it| !cluster.view(it).can_serve())
    };
    let (activity, reason) = match rollout.deployment.activity {
        // Without replicas, a rollout in place has taken over.
        Activity::Active
            if spec.idle_timeout.is_some()
                && !rollout.deployment.replicas.contains(&0)
                && cluster.is_down(rollout) =>
        {
            let unready = view.unready_stages(cluster.unreachable);
            let stage = &spec.stage(*unready.first()?)?.name;
            (
                Activity::Starting,
                format!("stage {stage} has lost its last ready replica"),
            )
        }
        Activity::Starting if view.can_serve() && !awaits_canary() => {
            (Activity::Active, format!("ready after {:.1}s", age.as_secs_f64()))
        }
        Activity::Starting if age >= spec.step_timeout() => {
            let plan = plan_rollout(
                cluster.model,
                &cluster.leases.obstacles(),
                rollout,
                &BTreeSet::new(),
            );
            let limit = format!("not ready within {:?}", spec.step_timeout());
            (Activity::Failed, view.missed_deadline_reason(limit, &plan))
        }
        // It waits in the queue again, and its other replicas release their resources.
        Activity::Starting => match cluster.coverage(rollout) {
            Coverage::Complete | Coverage::Doubtful => return None,
            Coverage::Missing => (Activity::Stopped, "a stage has no suitable node".into()),
            Coverage::Stuck if has_other_node(cluster, rollout, observed) => (
                Activity::Stopped,
                "a replica failed to start, and needs another node".into(),
            ),
            Coverage::Stuck => (Activity::Failed, view.start_failure()?),
        },
        Activity::Failed if age >= RETRY_DELAY || has_new_agent(cluster, rollout, observed) => {
            (Activity::Stopped, "its last start failed".into())
        }
        _ => return None,
    };
    Some(change_activity(rollout, activity, &reason))
}

/// Returns whether the queue may find a better place after a failure. It cannot if it already knew of the failures.
fn has_other_node(cluster: &Cluster<'_>, rollout: &Rollout, observed: &Observed) -> bool {
    let mut room = StartRoom::new(cluster.model, cluster.placements.failures());
    cluster.failed_nodes(rollout.deployment.revision) != observed.failed_nodes
        && room.plan(rollout).coverage == Coverage::Complete
}

/// Returns whether the next start would use an agent that has joined or restarted since the failure.
fn has_new_agent(cluster: &Cluster<'_>, rollout: &Rollout, observed: &Observed) -> bool {
    let nodes = &cluster.model.nodes;
    let known = observed.agents_at_failure.as_ref();
    let is_new = |node: &Node| known.is_some_and(|it| it.get(&node.id) != Some(&node.incarnation));
    if !nodes.values().any(is_new) {
        return false;
    }
    let plan = StartRoom::new(cluster.model, cluster.placements.failures()).plan(rollout);
    plan.coverage == Coverage::Complete && plan.placements.iter().any(|at| is_new(&nodes[&at.node]))
}

/// Decides the next step of a stop. `must_stop`: whether another pipeline waits for the resources.
pub(super) fn stop(
    cluster: &Cluster<'_>,
    rollout: &Rollout,
    observed: &Observed,
    must_stop: bool,
) -> Option<ScalingDecision> {
    let spec = &rollout.deployment.spec;
    let now = cluster.now;
    let timeout = spec.idle_timeout?;
    let may_stop = || cluster.update_of(rollout).is_none() && !cluster.loads.has_silent_gateway(now);
    let (activity, reason) = match rollout.deployment.activity {
        Activity::Active if observed.idle_for(now) >= timeout && may_stop() => {
            (Activity::Stopping, format!("no request for {timeout:?}"))
        }
        Activity::Active if observed.is_idle(now) && cluster.blocks_drain(rollout) && may_stop() => (
            Activity::Stopping,
            "it is idle, and a replica has no suitable node".into(),
        ),
        Activity::Stopping if observed.has_requests() && !must_stop => (
            if cluster.is_down(rollout) {
                Activity::Starting
            } else {
                Activity::Active
            },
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
            if now >= end_of_requests(spec, observed) + REMOVAL_MARGIN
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

/// Returns when the requests of a stopping revision must have ended. Those that were held have more time (ADR 59), for as
/// long as their number falls, unless the user limits the wait with `drain_timeout`.
fn end_of_requests(spec: &PipelineSpec, observed: &Observed) -> Instant {
    let backlog = match spec.drain_timeout {
        Some(_) => Duration::ZERO,
        None => spec.start_wait_limit() + spec.longest_timeout(),
    };
    let longest = spec.longest_request();
    (observed.last_progress + longest).min(observed.since + longest.max(backlog))
}
