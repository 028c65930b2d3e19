//! Names the setting that keeps requests from idle replicas, although no stage is at its limit.

use mosec_types::spec::RouteSpec;

use super::Advice;
use super::limit::{FULL, MIN_WAITING_SHARE};
use super::stage::Stage;

/// Mean number of unused replicas from which a stage could serve noticeably more.
const MIN_IDLE_REPLICAS: f64 = 0.5;
/// Rejections per second. Fewer are a single burst.
const MIN_REJECTIONS: f64 = 0.5;

/// The work that has not reached the stages of a revision.
#[derive(Debug, Default)]
pub struct Withheld<'a> {
    pub jobs: Vec<Jobs<'a>>,
    /// Requests per second that were served, and that exceeded each limit of their API key.
    pub served: f64,
    pub over_key_rate: f64,
    pub over_key_parallel: f64,
}

/// The unfinished jobs of a route.
#[derive(Debug, Clone, Copy)]
pub struct Jobs<'a> {
    pub route: &'a RouteSpec,
    pub queued: u64,
    pub running: u64,
}

/// Returns `None` unless a setting is the cause. Call it only if no stage limits the pipeline, because the stages before
/// that one also have queues and idle replicas.
pub fn explain_idle(stages: &[Stage<'_>], withheld: &Withheld<'_>) -> Option<Advice> {
    let for_jobs = || withheld.jobs.iter().find_map(|jobs| limited_jobs(stages, jobs));
    let bound = stages.iter().find_map(bound_requests);
    bound.or_else(for_jobs).or_else(|| limited_keys(stages, withheld))
}

/// The mean length of a queue proves nothing, because a burst also leaves the replicas idle for a part of the time. The
/// `affinity` of an engine is no cause, because its requests do not wait for a full replica.
fn bound_requests(stage: &Stage<'_>) -> Option<Advice> {
    const RAISE_CONCURRENCY: &str =
        "If one replica can serve more requests at once, raise `max_concurrency`. Each open stream counts.";
    let spec = stage.spec;
    let (setting, remedy) = match &spec.engine {
        Some(engine) if engine.sessions.is_some() => ("sessions", RAISE_CONCURRENCY),
        Some(engine) if engine.sticky_responses => ("sticky_responses", RAISE_CONCURRENCY),
        None if spec.affinity.is_some() => (
            "affinity",
            "If any replica can serve these requests as quickly, remove `affinity`. Otherwise, give slow requests more different values.",
        ),
        _ => return None,
    };
    let (busy, ready) = (stage.load.busy?, f64::from(stage.ready));
    let has_full_replica = busy * ready >= FULL;
    let has_idle_replica = busy < FULL && (1.0 - busy) * ready >= MIN_IDLE_REPLICAS;
    let always_waits = stage.standing.min(stage.waiting()) >= 1.0;
    (has_full_replica && has_idle_replica && always_waits).then(|| {
        let problem = format!(
            "Requests wait for certain replicas of stage {} because of `{setting}`, although the stage is only {:.0}% busy.",
            spec.name,
            100.0 * busy
        );
        Advice::new(&spec.name, problem, remedy.into())
    })
}

fn limited_jobs(stages: &[Stage<'_>], jobs: &Jobs<'_>) -> Option<Advice> {
    let parallel = jobs.route.jobs?.parallel?;
    let of_route = || {
        jobs.route
            .stages
            .iter()
            .filter_map(|index| stages.get(usize::from(index.0)))
    };
    // Jobs start in whole batches.
    let batch = of_route().next()?.spec.max_batch_size;
    let is_at_limit = jobs.running > 0 && jobs.running.saturating_add(batch.into()) > u64::from(parallel);
    let fullest = fullest_with_room(of_route())?;
    (jobs.queued > 0 && is_at_limit && fullest.capacity() > f64::from(parallel)).then(|| {
        let problem = format!(
            "Jobs of {} wait because `jobs.parallel` is {parallel}, although stage {} can process {:.0} at a time.",
            jobs.route.path,
            fullest.spec.name,
            fullest.capacity()
        );
        let remedy = "Raise `jobs.parallel` of the route, unless it keeps replicas free for clients.";
        Advice::new(&fullest.spec.name, problem, remedy.into())
    })
}

fn limited_keys(stages: &[Stage<'_>], withheld: &Withheld<'_>) -> Option<Advice> {
    let (limit, rejected) = match withheld.over_key_rate >= withheld.over_key_parallel {
        true => ("`rate` or `tokens`", withheld.over_key_rate),
        false => ("`parallel`", withheld.over_key_parallel),
    };
    let fullest = fullest_with_room(stages.iter())?;
    (rejected >= MIN_REJECTIONS.max(MIN_WAITING_SHARE * withheld.served)).then(|| {
        let problem = format!(
            "The {limit} of API keys rejects {rejected:.1} requests per second, although stage {} uses only {:.0}% of its capacity.",
            fullest.spec.name,
            100.0 * fullest.fill()
        );
        let remedy = format!(
            "If these clients should get more, give them a key with a higher {limit}. The metric `mosec_gateway_key_requests_total` names their keys."
        );
        Advice::new(&fullest.spec.name, problem, remedy)
    })
}

/// Returns the fullest stage, if all could process more requests.
fn fullest_with_room<'s, 'a>(stages: impl Iterator<Item = &'s Stage<'a>>) -> Option<&'s Stage<'a>> {
    let fill = |stage: &Stage<'_>| if stage.ready == 0 { 1.0 } else { stage.fill() };
    let fullest = stages.max_by(|a, b| fill(a).total_cmp(&fill(b)))?;
    (fill(fullest) < FULL).then_some(fullest)
}
