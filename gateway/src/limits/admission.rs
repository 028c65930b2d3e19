//! Admits requests until the gateway drains, and counts those in flight.
//!
//! ```text
//! HTTP/1.1 ─┐
//! HTTP/2  ──┼─> request ──> admission ──> dispatcher (rejects if full or without a replica) ──> replicas
//! job ──────┘
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mosec_telemetry::GaugeGuard;
use mosec_types::ErrorCode;
use prometheus::IntGauge;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::keys::{KeyPermit, TokenCharge};
use crate::on_demand::gate::OpenRequest;

/// Admits requests until the gateway drains.
#[derive(Clone)]
pub(crate) struct Admission {
    /// Requests in flight. Closed when the gateway drains.
    requests: TaskTracker,
    gauge: IntGauge,
    is_leaving: Arc<AtomicBool>,
    /// Cancelled when the gateway no longer waits for requests.
    pub(crate) drain_expired: CancellationToken,
}

/// Everything that counts a request while it is in progress. If the response is a stream, it takes the permits along.
#[derive(Default)]
pub(crate) struct Permits {
    in_flight: Option<GaugeGuard>,
    /// A draining gateway waits for a request that has a place, and still admits it.
    place: Option<TaskTrackerToken>,
    pub(crate) key: Option<KeyPermit>,
    /// Set for a key with a limit in tokens, until the meter of the response takes it.
    pub(crate) tokens: Option<Box<TokenCharge>>,
    /// Keeps a pipeline with `idle_timeout` running.
    pub(crate) pipeline: Option<OpenRequest>,
}

impl Admission {
    pub(crate) fn new(gauge: IntGauge) -> Self {
        Self {
            requests: TaskTracker::new(),
            gauge,
            is_leaving: Arc::default(),
            drain_expired: CancellationToken::new(),
        }
    }

    /// Gives a request a place, unless it has one. Returns an error if the gateway is draining.
    pub(crate) fn reserve(&self, permits: &mut Permits) -> Result<(), ErrorCode> {
        if permits.place.is_none() {
            // The request is counted before the check. If `drain` starts between the two, it waits for the request.
            let place = self.requests.token();
            if self.is_draining() {
                return Err(ErrorCode::Draining);
            }
            permits.place = Some(place);
        }
        Ok(())
    }

    /// Same as [`Self::reserve`], for a request that is about to be queued. It then counts as in flight.
    pub(crate) fn enter(&self, permits: &mut Permits) -> Result<(), ErrorCode> {
        self.reserve(permits)?;
        permits.in_flight = Some(GaugeGuard::new(&self.gauge));
        Ok(())
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.requests.is_closed()
    }

    /// Announces that the gateway will drain soon. It still admits requests.
    pub(crate) fn announce_stop(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::Relaxed)
    }

    /// Rejects new requests, and waits until none are in flight.
    pub(crate) async fn drain(&self) {
        self.requests.close();
        self.requests.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn drain_rejects_new_requests_and_waits_for_those_in_flight() {
        let admission = Admission::new(IntGauge::new("in_flight", "in flight").unwrap());
        let (mut running, mut reserved) = (Permits::default(), Permits::default());
        admission.enter(&mut running).unwrap();
        admission.reserve(&mut reserved).unwrap();
        let drain = tokio::spawn({
            let admission = admission.clone();
            async move { admission.drain().await }
        });
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!(admission.enter(&mut Permits::default()), Err(ErrorCode::Draining));
        assert_eq!(admission.gauge.get(), 1);
        assert_eq!(admission.enter(&mut reserved), Ok(()));
        assert!(!drain.is_finished());
        drop((running, reserved));
        drain.await.unwrap();
        assert_eq!(admission.gauge.get(), 0);
    }
}
