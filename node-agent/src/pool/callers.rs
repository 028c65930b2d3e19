//! Hot path. The running requests of a stage with calls. Their calls inherit their class, and their time for a backlog.

use std::collections::HashMap;

use mosec_dispatch::{QueueClass, Request};
use mosec_types::{PipelineSpec, RequestId, StageIndex};
use parking_lot::Mutex;
use tokio::time::Instant;

/// No other lock is taken while this one is held.
#[derive(Default)]
pub(crate) struct Callers(Mutex<HashMap<RequestId, Running>>);

struct Running {
    class: QueueClass,
    /// `None` for a WebSocket. Each of its calls is new work, and its age says nothing about the client's patience.
    began: Option<Instant>,
    backlog_end: Option<Instant>,
    called: Vec<StageIndex>,
    /// All calls of a request have its ID, so a stage that is also a callee may run it several times at once.
    guards: usize,
}

/// Counts a request as running until it is dropped.
pub(crate) struct CallerGuard<'a>(&'a Callers, RequestId);

impl Callers {
    pub(crate) fn begin(
        &self,
        request: &Request,
        spec: &PipelineSpec,
        began: Option<Instant>,
    ) -> CallerGuard<'_> {
        let new = Running {
            class: request.class,
            began,
            backlog_end: backlog_end(request, spec),
            called: Vec::new(),
            guards: 0,
        };
        let mut all = self.0.lock();
        let running = all.entry(request.id).or_insert(new);
        running.guards += 1;
        // The repeat of a job may arrive before the connection of its failed run has closed.
        running.class.is_repeat |= request.class.is_repeat;
        CallerGuard(self, request.id)
    }

    /// Returns the time before which the timeout of a running request does not begin.
    pub(crate) fn backlog_end(&self, id: RequestId) -> Option<Instant> {
        self.0.lock().get(&id)?.backlog_end
    }

    /// Records a call, and returns its class. A call that outlives its request counts as that of a new client.
    pub(crate) fn record_call(
        &self,
        id: RequestId,
        caller: StageIndex,
        callee: StageIndex,
        now: Instant,
    ) -> QueueClass {
        let mut all = self.0.lock();
        let Some(running) = all.get_mut(&id) else {
            return QueueClass::default().of_call(caller, now, false);
        };
        let is_follow_up = running.called.contains(&callee);
        if !is_follow_up && running.began.is_some() {
            running.called.push(callee);
        }
        running
            .class
            .of_call(caller, running.began.unwrap_or(now), is_follow_up)
    }
}

/// Returns until when the pipeline catches up after a start (ADR 59). Senders add that time to the deadline of a request.
fn backlog_end(request: &Request, spec: &PipelineSpec) -> Option<Instant> {
    spec.idle_timeout?;
    let timeout = match spec.route(request.route) {
        // A job has a time limit of its own.
        Some(_) if request.class.is_job => return None,
        Some(route) => spec.timeout_of(route),
        None => spec.stage(request.class.call?.caller)?.timeout,
    };
    // A request that has had a tunnel before has no real deadline.
    let latest = Instant::now() + spec.start_wait_limit() + timeout;
    request.deadline.checked_sub(timeout).filter(|&end| end <= latest)
}

impl Drop for CallerGuard<'_> {
    fn drop(&mut self) {
        let mut all = self.0.0.lock();
        match all.get_mut(&self.1) {
            Some(running) if running.guards > 1 => running.guards -= 1,
            _ => drop(all.remove(&self.1)),
        }
    }
}
