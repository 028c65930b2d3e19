//! Finds the stages that limit a pipeline.

use mosec_types::spec::{Batching, DEFAULT_CALLER_CONCURRENCY, DEFAULT_ENGINE_CONCURRENCY, DEFAULT_WAIT};

use super::stage::Stage;

/// Share of a capacity from which it counts as used up. Autoscaling aims at 70 %, which is healthy.
pub(super) const FULL: f64 = 0.85;
/// Shorter queues add less than this share to the latency.
pub(super) const MIN_WAITING_SHARE: f64 = 0.2;
/// Batches with room take all waiting requests. A queue of this many batches shows that they have none.
const MIN_WAITING_BATCHES: f64 = 2.0;
/// Number of requests in one busy process from which most of their time is a wait for each other.
const CROWD: f64 = 4.0;
/// An event loop that is blocked for more than this share of the time cannot serve twice the requests.
const MAX_BLOCKED: f64 = 0.5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Limit {
    /// All replicas are busy.
    Capacity,
    /// Requests have a slot, but wait for the CPU of their Python process.
    Process,
    /// Requests have a slot, but run one after another.
    Turns,
    /// Calls that do not compute keep the event loop from running other requests.
    Blocked,
    /// Callers wait for an engine that accepts all requests, so its queue is not visible.
    Engine,
    /// Batches wait for more requests.
    Window,
}

/// Returns each limiting stage once. The limit for which most requests wait comes first.
pub(super) fn find<'s, 'a>(stages: &'s [Stage<'a>]) -> Vec<(&'s Stage<'a>, Limit)> {
    let running = stages.iter().map(Stage::running).sum();
    let limited = stages
        .iter()
        .filter_map(|stage| Some((stage, own_limit(stage, running)?)));
    let mut limited = Vec::from_iter(unexplained_queue(stages).into_iter().chain(limited));
    limited.sort_by(|a, b| a.0.load.queue.total_cmp(&b.0.load.queue));
    let mut causes = Vec::<(&Stage<'_>, Limit)>::new();
    for mut found in limited.into_iter().rev() {
        // A chain of calls is shorter than the list of stages.
        for _ in stages {
            match limiting_callee(stages, found.0) {
                Some(callee) if found.1 == Limit::Capacity => found = callee,
                _ => break,
            }
        }
        if causes.iter().all(|it| it.0.spec.name != found.0.spec.name) {
            causes.push(found);
        }
    }
    causes
}

/// The times of requests understate the work on lists and parallel calls. Without a busy share, the last long queue
/// therefore counts as proof, because no later stage can be its cause.
fn unexplained_queue<'s, 'a>(stages: &'s [Stage<'a>]) -> Option<(&'s Stage<'a>, Limit)> {
    let last = stages
        .iter()
        .rfind(|stage| is_saturated(stage) || has_long_queue(stage))?;
    (last.load.busy.is_none() && last.ready > 0).then_some((last, Limit::Capacity))
}

/// Adds requests that wait at an unknown stage to the queue of the fullest one, if that is full.
pub(crate) fn add_waiting(stages: &mut [Stage<'_>], requests: f64) {
    let full = stages.iter_mut().filter(|stage| stage.fill() >= FULL);
    if let Some(fullest) = full.max_by(|a, b| a.fill().total_cmp(&b.fill())) {
        fullest.load.queue += requests;
    }
}

fn has_long_queue(stage: &Stage<'_>) -> bool {
    stage.waiting() >= (MIN_WAITING_BATCHES * stage.running()).max(1.0)
}

/// Returns whether batches take no more requests although they seem to have room. Items or calls fill them.
pub(super) fn has_hidden_items(stage: &Stage<'_>) -> bool {
    stage.spec.max_concurrency.is_none() && stage.slots() > 1 && stage.fill() < FULL && has_long_queue(stage)
}

/// `running`: the requests in replicas with which the wait for batches is compared.
fn own_limit(stage: &Stage<'_>, running: f64) -> Option<Limit> {
    if stage.ready == 0 {
        None
    } else if is_blocked(stage) {
        Some(Limit::Blocked)
    } else if stage.takes_turns && stage.running() >= 2.0 * f64::from(stage.ready) {
        Some(Limit::Turns)
    } else if is_saturated(stage) {
        Some(Limit::Capacity)
    } else if is_crowded(stage) {
        Some(Limit::Process)
    } else {
        has_long_window(stage, running).then_some(Limit::Window)
    }
}

/// A queue alone proves nothing, because a stage also has one while the next stage accepts no results.
fn is_saturated(stage: &Stage<'_>) -> bool {
    let (waiting, running) = (stage.waiting(), stage.running());
    let is_busy = stage.load.busy.is_some_and(|busy| busy >= FULL);
    (stage.fill() >= FULL && waiting >= (MIN_WAITING_SHARE * running).max(0.5))
        || (is_busy && waiting >= MIN_WAITING_BATCHES * running)
}

/// Threads do not help code that computes in Python, so the CPU time of the process does not count.
fn is_blocked(stage: &Stage<'_>) -> bool {
    let blocked = stage.blocked.unwrap_or(0.0);
    let is_crowded = blocked >= FULL && stage.running() >= 2.0 * f64::from(stage.ready);
    blocked - stage.cpus_per_replica().unwrap_or(0.0) > MAX_BLOCKED && (is_crowded || is_saturated(stage))
}

fn is_crowded(stage: &Stage<'_>) -> bool {
    let spec = stage.spec;
    // A process that waits for its GPU also uses a whole CPU.
    spec.max_concurrency.is_some()
        && spec.engine.is_none()
        && spec.needs.gpus == 0
        && stage.cpus_per_replica().is_some_and(|cpus| cpus >= FULL)
        && stage.running() >= CROWD * f64::from(stage.ready)
}

/// The default window is never reported, and neither is the wait of a few single requests.
fn has_long_window(stage: &Stage<'_>, running: f64) -> bool {
    let Stage { spec, load, .. } = stage;
    spec.batching == Batching::Window
        && spec.max_wait > DEFAULT_WAIT
        && load
            .window_ms
            .is_some_and(|time| time > DEFAULT_WAIT.as_secs_f64() * 1000.0)
        && stage.collecting() >= (running / 2.0).max(0.25)
}

/// Returns a callee that could not take more calls. Its caller is busy only because it waits.
fn limiting_callee<'s, 'a>(stages: &'s [Stage<'a>], caller: &Stage<'_>) -> Option<(&'s Stage<'a>, Limit)> {
    let limit = |callee: &Stage<'_>| {
        // If the user has chosen neither number, the lower one is the first to raise.
        let is_starved =
            caller.slots() == DEFAULT_CALLER_CONCURRENCY && caller.capacity() < callee.capacity();
        let hides_queue =
            callee.spec.engine.is_some() && callee.slots() == DEFAULT_ENGINE_CONCURRENCY && !is_starved;
        own_limit(callee, caller.running())
            .or((callee.fill() >= FULL).then_some(Limit::Capacity))
            .or((hides_queue && callee.running() >= caller.running() / 2.0).then_some(Limit::Engine))
    };
    let limited = callees_of(stages, caller)
        .into_iter()
        .filter_map(|callee| Some((callee, limit(callee)?)));
    limited.max_by(|a, b| a.0.load.queue.total_cmp(&b.0.load.queue))
}

/// Returns the largest callee that has more slots than its caller can fill with one call for each request.
pub(super) fn starved_callee<'s, 'a>(stages: &'s [Stage<'a>], caller: &Stage<'_>) -> Option<&'s Stage<'a>> {
    let larger = callees_of(stages, caller)
        .into_iter()
        .filter(|callee| callee.capacity() > caller.capacity());
    larger.max_by(|a, b| a.capacity().total_cmp(&b.capacity()))
}

/// Returns the direct and indirect callees.
fn callees_of<'s, 'a>(stages: &'s [Stage<'a>], caller: &Stage<'_>) -> Vec<&'s Stage<'a>> {
    let mut callees = Vec::from_iter(caller.spec.calls.values());
    let mut found = Vec::new();
    while let Some(callee) = callees
        .get(found.len())
        .and_then(|index| stages.get(usize::from(index.0)))
    {
        found.push(callee);
        let further = Vec::from_iter(
            callee
                .spec
                .calls
                .values()
                .filter(|index| !callees.contains(index)),
        );
        callees.extend(further);
    }
    found
}
