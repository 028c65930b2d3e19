//! Reads the current capacity of a route from the topology and from the queue of its first stage.

use mosec_jobs::OtherRunners;

use super::claim_policy::RouteCapacity;
use crate::jobs::template;
use crate::routing::Router;
use crate::routing::route::Route;

/// Returns `None` if no job should start. The leader starts a stopped pipeline when it learns of its backlog.
pub(super) fn of(router: &Router, route: &Route, others: OtherRunners) -> Option<RouteCapacity> {
    let own = of_revision(router, route, others)?;
    // In a rolling update, jobs run on the replicas of both revisions.
    let other = router.other_in_steps(route);
    let Some(other) = other.and_then(|it| of_revision(router, &it, others)) else {
        return Some(own);
    };
    Some(RouteCapacity {
        slots: own.slots + other.slots,
        usable: own.usable + other.usable,
        credits: own.credits + other.credits,
        may_repeat: own.may_repeat && other.may_repeat,
        ..own
    })
}

fn of_revision(router: &Router, route: &Route, others: OtherRunners) -> Option<RouteCapacity> {
    let pipeline = &route.pipeline;
    let gate = router.gates.get(&route.pipeline.name);
    if route.unmet_feature.is_some()
        || !router.can_serve(route)
        || gate.is_some_and(|gate| !gate.activity().is_active())
    {
        return None;
    }
    let stages = &pipeline.route(route.index)?.stages;
    let queue = pipeline.capacity as usize;
    let batch = if route.has_connections() {
        1
    } else {
        route.stages().next()?.slots() as usize
    };
    let first = router.dispatchers.dispatcher(route.first_stage)?;
    Some(RouteCapacity {
        slots: template::slots(route)?,
        usable: match (stages.len(), route.has_connections()) {
            (1, true) => first.max_in_flight(),
            (1, false) => first.ready_replicas().max(first.max_in_flight()) * batch.min(queue),
            // Jobs for a wider stage wait in the queue of the first, which clients need too.
            _ => first.ready_replicas() + queue / 2,
        },
        credits: first.free_credits(),
        batch,
        later_batch: route
            .stages()
            .skip(1)
            .map(|stage| stage.max_batch_size as usize)
            .fold(1, usize::max),
        queue,
        parallel: route
            .jobs
            .and_then(|jobs| jobs.parallel)
            .map(|most| most as usize),
        has_connections: route.has_connections(),
        has_shared_places: stages.len() == 1 && first.has_shared_places(),
        may_repeat: !route.has_at_most_once_stage(),
        runners: 1 + others.gateways,
        claimed_by_others: others.jobs,
        is_saturated: first.queued_clients() >= batch,
    })
}
