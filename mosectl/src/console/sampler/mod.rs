//! Requests the status periodically, and keeps the last report and the samples for all browsers.

pub(super) mod figures;
mod history;
mod pace;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use mosec_cli::failure::Failure;
use tokio::sync::{Notify, watch};
use tonic::Code;

use self::history::{Columns, History};
use self::pace::Pace;
use crate::connect::{Cluster, fetch_report};
use crate::report::status::Report;

#[derive(Default)]
pub(super) struct Sampler {
    state: watch::Sender<State>,
    wake: Notify,
    /// Whether a browser has read the current report.
    has_readers: AtomicBool,
}

/// The last report.
#[derive(Clone)]
pub(super) struct Snapshot {
    pub(super) report: Arc<Report>,
    pub(super) at: Instant,
    /// Time until the next call.
    pub(super) interval: Duration,
    /// Error of the last call, if it has failed.
    pub(super) error: Option<String>,
}

/// Reason why there is no report.
#[derive(Clone)]
pub(super) struct Outage {
    pub(super) message: String,
    /// Whether the identity is revoked, has expired, or may not read the status.
    pub(super) is_refusal: bool,
}

#[derive(Default)]
struct State {
    /// `None` until the first call has ended.
    last: Option<Result<Snapshot, Outage>>,
    history: History,
}

impl Sampler {
    pub(super) async fn run(&self, cluster: &Cluster) {
        let mut pace = Pace::default();
        loop {
            let started = Instant::now();
            let result = fetch_report(cluster)
                .await
                .inspect(|_| pace.record(started.elapsed()));
            let interval = pace.interval(self.has_readers.swap(false, Ordering::Relaxed));
            let now = mosec_telemetry::now_unix_ms() / 1000;
            self.state.send_modify(|state| match result {
                Ok(report) => {
                    state.history.record(&report.pipelines, now);
                    let (report, at) = (Arc::new(report), Instant::now());
                    state.last = Some(Ok(Snapshot {
                        report,
                        at,
                        interval,
                        error: None,
                    }));
                }
                Err(failure) => {
                    let expiry = cluster.identity.current().validity().not_after;
                    state.record_failure(&failure, expiry <= SystemTime::now(), now);
                }
            });
            tokio::time::timeout(interval, self.wake.notified()).await.ok();
        }
    }

    /// Requests the status now, so that the page shows the effect of an action.
    pub(super) fn wake(&self) {
        self.wake.notify_one();
    }

    /// Returns the last report. Waits only for the first call.
    pub(super) async fn snapshot(&self) -> Result<Snapshot, Outage> {
        self.has_readers.store(true, Ordering::Relaxed);
        let mut changes = self.state.subscribe();
        loop {
            if let Some(last) = changes.borrow_and_update().last.clone() {
                return last;
            }
            // Cannot fail, because `self` has the sender.
            changes.changed().await.ok();
        }
    }

    pub(super) fn columns(&self, pipeline: Option<&str>) -> Columns {
        self.state.borrow().history.columns(pipeline)
    }
}

impl State {
    /// `has_expired` is needed because an expired certificate fails in the handshake, which looks like an outage.
    fn record_failure(&mut self, failure: &Failure, has_expired: bool, now: u64) {
        let is_refusal = has_expired
            || matches!(
                failure.rejection(),
                Some(Code::Unauthenticated | Code::PermissionDenied)
            );
        let message = failure.to_string();
        match &mut self.last {
            Some(Ok(snapshot)) if !is_refusal => {
                snapshot.error = Some(message);
                self.history.record_gap(now);
            }
            _ => {
                self.last = Some(Err(Outage { message, is_refusal }));
                self.history = History::default();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use mosec_cli::failure::Exit;
    use serde_json::json;

    use super::*;
    use crate::report::status::tests::response;

    #[test]
    fn an_outage_keeps_the_last_report_until_the_identity_expires() {
        let report = Arc::new(Report::try_from(response()).unwrap());
        let mut state = State::default();
        state.history.record(&report.pipelines, 100);
        state.last = Some(Ok(Snapshot {
            report,
            at: Instant::now(),
            interval: Duration::ZERO,
            error: None,
        }));
        let failure = Failure::new(Exit::Unreachable, anyhow::anyhow!("no response"));

        state.record_failure(&failure, false, 110);
        assert!(matches!(&state.last, Some(Ok(last)) if last.error == Some(failure.to_string())));
        assert_eq!(
            json!(state.history.columns(Some("ocr")))["ready"],
            json!([1.0, null])
        );

        state.record_failure(&failure, true, 120);
        assert!(matches!(&state.last, Some(Err(outage)) if outage.is_refusal));
        assert_eq!(json!(state.history.columns(Some("ocr")))["ready"], json!([]));
    }
}
