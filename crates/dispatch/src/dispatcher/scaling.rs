//! Follows the stops and starts of a stage, and reports its load.

use std::sync::Arc;
use std::time::Duration;

use mosec_types::load::QueueLoad;
use mosec_types::recent::StageWork;
use mosec_types::topology::Deployment;
use tokio::time::Instant;

use super::Dispatcher;

/// Averages never reach zero. Smaller ones are not reported.
const MIN_LOAD: f64 = 0.01;

impl Dispatcher {
    /// Sets whether the stage should have ready replicas. If a rollout in place has taken them, new requests fail at once,
    /// without the grace period.
    pub fn follow(&self, deployment: &Deployment) {
        let awaits_start = deployment.activity.awaits_start();
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.awaits_start, awaits_start) {
            state.last_ready = Some(Instant::now());
        }
        state.is_stopped = !awaits_start && deployment.replica_count(self.config.key.stage) == 0;
        if state.is_stopped {
            state.last_ready = None;
        }
    }

    /// Leaves one request out of the load until the result is dropped, because it waits for a certain replica. Further
    /// replicas could not take it.
    #[must_use]
    pub fn begin_pinned_wait(&self) -> impl Send + use<> {
        self.state.lock().pinned_waits.clone()
    }

    /// Returns the number of waiting requests that are not jobs.
    pub fn queued_clients(&self) -> usize {
        self.state.lock().queue.clients()
    }

    /// Returns the number of ready replicas, which other upstreams may use too.
    pub fn ready_replicas(&self) -> usize {
        self.state.lock().targets.total().replicas
    }

    /// Returns how many batches the targets accept if no other upstream sends any, including those that they have.
    pub fn max_in_flight(&self) -> usize {
        let total = self.state.lock().targets.total();
        total.limit.max(total.in_flight + total.credits)
    }

    /// Returns how many further batches the targets accept now.
    pub fn free_credits(&self) -> usize {
        self.state.lock().targets.total().credits
    }

    /// Returns the recent waits in this queue, if there were any.
    pub(crate) fn sample_recent(&self, now: Instant) -> Option<StageWork> {
        let mut state = self.state.lock();
        let queued = state.queue.len();
        state.recent.totals.sent_wait = state.recent.totals.wait;
        state.recent.sample(queued, Duration::ZERO, now.into_std())
    }

    /// Updates the averages of the load. Returns them if the pipeline has `max_replicas`, and the stage recent requests.
    pub(crate) fn sample_load(&self, now: Instant) -> Option<QueueLoad> {
        let mut state = self.config.is_autoscaled.then(|| self.state.lock())?;
        let queued = state.queue.len();
        let in_flight = state.targets.total().in_flight;
        let pinned = Arc::strong_count(&state.pinned_waits) - 1;
        state
            .load
            .sample((queued + in_flight).saturating_sub(pinned), now);
        (state.load.arrivals + state.load.open >= MIN_LOAD).then(|| QueueLoad {
            stage: self.config.key,
            arrivals: state.load.arrivals,
            open: state.load.open,
            queued: queued.try_into().unwrap_or(u32::MAX),
        })
    }
}
