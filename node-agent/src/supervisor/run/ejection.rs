//! Shows in the status and the log that a replica fails its requests while others succeed (ADR 77).

use mosec_types::worker::trim_error;

use super::Run;
use mosec_failures::outliers::{Ejection, FailureKind};

impl Run<'_> {
    pub(super) fn record_exception(&mut self, text: String) {
        self.last_exception = Some(text);
        // The text may arrive after the response of its request.
        let ejection = self.worker.diagnosis.borrow().ejection;
        if ejection.is_some() {
            self.report_ejection(ejection);
        }
    }

    /// Publishes the state of the replica with its last error. Returns the error, if the replica is ejected.
    pub(super) fn report_ejection(&self, ejection: Option<Ejection>) -> Option<String> {
        let replica = self.replica;
        let mut was_failing = false;
        let mut error = ejection.and_then(|ejection| self.describe(ejection.fault));
        replica.update(|status| {
            was_failing = status.failing.is_some();
            status.failing = ejection.map(|ejection| ejection.restarts);
            status.last_error = error.take().or(status.last_error.take());
            error.clone_from(&status.last_error);
        });
        let error = ejection.map(|_| error.unwrap_or_default());
        let pipeline = &replica.pool.spec.name;
        let stage = replica.pool.stage;
        let name = &replica.stage.name;
        match &error {
            Some(error) if !was_failing => {
                let text = "is failing while others succeed, and gets only occasional requests";
                tracing::warn!(%pipeline, %stage, name, replica = %replica.id, error, "replica {text}");
                replica.add_message(&format!("{text}: {error}"));
            }
            None if was_failing => {
                tracing::info!(%pipeline, %stage, name, replica = %replica.id, "replica has recovered");
                replica.add_message("has recovered");
            }
            _ => {}
        }
        error
    }

    /// Publishes whether the replica fails far more requests than the others, with its last error.
    pub(super) fn report_flakiness(&self, fault: Option<FailureKind>) {
        let replica = self.replica;
        let error = fault.and_then(|fault| self.describe(fault));
        let mut was_flaky = false;
        replica.update(|status| {
            was_flaky = std::mem::replace(&mut status.flaky, fault.is_some());
            if error.is_some() {
                status.last_error.clone_from(&error);
            }
        });
        if fault.is_some() && !was_flaky {
            let pipeline = &replica.pool.spec.name;
            let stage = replica.pool.stage;
            let name = &replica.stage.name;
            let text = "replica fails far more requests than the others";
            tracing::warn!(%pipeline, %stage, name, replica = %replica.id, error, "{text}");
        }
    }

    /// Returns `None` if the fault is that of an earlier process, whose error is already in the status.
    fn describe(&self, fault: FailureKind) -> Option<String> {
        Some(match (fault, &self.last_exception) {
            (FailureKind::Crash, _) => return None,
            (_, None) if self.worker.response_count() == 0 => return None,
            (FailureKind::Timeout, _) => "did not respond in time".into(),
            (_, Some(text)) => trim_error(&self.process.mask.text(text.clone())),
            (FailureKind::Status(status), None) => format!("responded with status {status}"),
            (FailureKind::BrokenStream, None) => {
                "closed the connection before the end of its response".into()
            }
        })
    }
}
