//! Counts the open requests of one pipeline, and holds new ones while it is not active.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mosec_telemetry::GaugeGuard;
use mosec_types::load::PipelineUse;
use mosec_types::topology::Activity;
use parking_lot::Mutex;
use prometheus::{Histogram, IntGauge};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

pub(crate) struct Gate {
    pub(super) state: Mutex<GateState>,
    /// Notified if the leader may be waiting for a change here.
    pub(super) report_due: Arc<Notify>,
    pub(super) held_gauge: IntGauge,
    pub(crate) waits: Histogram,
    pub(super) _metrics_owner: Arc<()>,
}

#[derive(Default)]
pub(super) struct GateState {
    activity: Activity,
    open: u32,
    /// By the order of their arrival.
    held: BTreeMap<u64, HeldRequest>,
    next_number: u64,
    last_used: Option<Instant>,
    /// See [`OpenRequest::backlog_end`]. Cleared when no request is open.
    backlog_end: Option<Instant>,
}

impl GateState {
    /// Returns when the last held request would begin if each earlier one needed its whole timeout, or else the end of
    /// its `max_start_wait`. `None` if no request is held.
    fn latest_begin(&self, now: Instant) -> Option<Instant> {
        let last = self.held.values().next_back()?;
        let earlier: Duration = self.held.values().rev().skip(1).map(|held| held.timeout).sum();
        Some(now + earlier.min(last.deadline.saturating_duration_since(now)))
    }
}

struct HeldRequest {
    since: Instant,
    deadline: Instant,
    timeout: Duration,
    sender: oneshot::Sender<OpenRequest>,
    _gauge: GaugeGuard,
}

/// Keeps the replicas of a pipeline running until it is dropped.
pub(crate) struct OpenRequest(Arc<Gate>);

/// The place of a request that waits for a start. Dropping it gives up the place.
pub(crate) struct GateTicket {
    gate: Arc<Gate>,
    number: u64,
    /// Closes if the start has failed.
    pub(crate) started: oneshot::Receiver<OpenRequest>,
}

impl Gate {
    /// Lets a request pass if `may_pass` accepts the activity.
    pub(crate) fn pass_if(self: &Arc<Self>, may_pass: impl FnOnce(Activity) -> bool) -> Option<OpenRequest> {
        let mut state = self.state.lock();
        may_pass(state.activity).then(|| self.open(&mut state))
    }

    pub(crate) fn activity(&self) -> Activity {
        self.state.lock().activity
    }

    fn open(self: &Arc<Self>, state: &mut GateState) -> OpenRequest {
        state.open += 1;
        OpenRequest(self.clone())
    }

    /// Holds a request until the pipeline is active. Returns `None` if `capacity` requests already wait.
    ///
    /// `deadline`: the end of its `max_start_wait`. `timeout`: its time limit after the wait.
    pub(crate) fn hold(
        self: &Arc<Self>,
        capacity: u32,
        deadline: Instant,
        timeout: Duration,
    ) -> Option<GateTicket> {
        let (sender, started) = oneshot::channel();
        let number = self.update(|state| {
            if state.held.len() >= capacity as usize {
                return None;
            }
            if state.held.is_empty() && state.activity != Activity::Failed {
                self.report_due.notify_one();
            }
            let since = Instant::now();
            let _gauge = GaugeGuard::new(&self.held_gauge);
            state.next_number += 1;
            state.held.insert(
                state.next_number,
                HeldRequest {
                    since,
                    deadline,
                    timeout,
                    sender,
                    _gauge,
                },
            );
            Some(state.next_number)
        })?;
        Some(GateTicket {
            gate: self.clone(),
            number,
            started,
        })
    }

    /// Returns whether the activity has changed.
    pub(super) fn set_activity(self: &Arc<Self>, activity: Activity) -> bool {
        self.update(|state| std::mem::replace(&mut state.activity, activity) != activity)
    }

    /// Changes the state, and ends the wait of all requests if the activity calls for it.
    fn update<T>(self: &Arc<Self>, change: impl FnOnce(&mut GateState) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let mut released = Vec::new();
        match state.activity {
            Activity::Active => {
                state.backlog_end = state.backlog_end.max(state.latest_begin(Instant::now()));
                let held = std::mem::take(&mut state.held).into_values();
                released.extend(held.map(|held| (held.sender, self.open(&mut state))));
            }
            Activity::Failed => state.held.clear(),
            Activity::Stopping | Activity::Stopped | Activity::Starting => {}
        }
        // If a client has just disconnected, its request is dropped here, which needs the lock.
        drop(state);
        for (sender, request) in released {
            let _ = sender.send(request);
        }
        result
    }

    pub(super) fn last_deadline(&self) -> Option<Instant> {
        let state = self.state.lock();
        state
            .held
            .values()
            .map(|held| held.deadline)
            .chain(state.backlog_end)
            .max()
    }

    /// Returns `None` if the pipeline has had no request here.
    pub(super) fn usage(&self, now: Instant) -> Option<PipelineUse> {
        let state = self.state.lock();
        let oldest = state.held.values().next();
        let elapsed = |at| now.saturating_duration_since(at);
        let is_used = state.open > 0 || oldest.is_some();
        Some(PipelineUse {
            open: state.open,
            held: state.held.len().try_into().unwrap_or(u32::MAX),
            longest_wait: oldest.map_or(Duration::ZERO, |held| elapsed(held.since)),
            idle_for: if is_used {
                Duration::ZERO
            } else {
                elapsed(state.last_used?)
            },
        })
    }
}

impl OpenRequest {
    /// Returns the time before which no timeout begins, because the pipeline still works on requests that were held (ADR 59).
    pub(crate) fn backlog_end(&self) -> Option<Instant> {
        self.0.state.lock().backlog_end
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.open -= 1;
        state.last_used = Some(Instant::now());
        if state.open == 0 {
            state.backlog_end = None;
        }
        if state.open == 0 && !state.activity.is_active() {
            self.0.report_due.notify_one();
        }
    }
}

impl Drop for GateTicket {
    fn drop(&mut self) {
        self.gate.state.lock().held.remove(&self.number);
    }
}
