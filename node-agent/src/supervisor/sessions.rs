//! Keeps a replica for its sessions after it has left the topology (ADR 86).

use std::convert::Infallible;
use std::sync::Arc;

use mosec_dispatch::pin::{self, Owner, ProcessToken};
use mosec_types::WorkerState;
use tokio::sync::watch;

use super::replica::{Replica, ShutdownTokens};
use crate::pool::worker::Worker;
use crate::pool::worker::open_sessions::OpenSessions;

impl Replica {
    /// Gives a process its own identity, so that it gets no sessions of an earlier one.
    pub(super) fn identify(&self, worker: &Worker) {
        if let Some(sessions) = self.stage.engine.as_ref().and_then(OpenSessions::of) {
            worker.sessions.get_or_init(|| Arc::new(sessions.into()));
            let process = ProcessToken {
                node: pin::short_hash(self.agent.config.node.as_str()),
                nonce: rand::random(),
            };
            worker.owner.get_or_init(|| Owner {
                stage: self.pool.stage,
                replica: self.id,
                process: Some(process),
            });
        }
    }

    /// Stops the replica when `is_leaving` has been true for `drain_timeout`, or as soon as it has no sessions.
    pub(crate) async fn stop_after_sessions(
        self,
        mut is_leaving: watch::Receiver<bool>,
        shutdown: ShutdownTokens,
    ) -> Infallible {
        let serve = async {
            while is_leaving.wait_for(|&it| it).await.is_ok()
                && let Some(worker) = self.pool.begin_leaving(self.id)
            {
                self.update(|status| status.state = WorkerState::Draining);
                self.add_message(&format!(
                    "serves only its sessions, for at most {:?} (`drain_timeout`)",
                    self.drain_timeout
                ));
                // A stage that grows again would otherwise have to wait for the number of this replica.
                let is_back = tokio::select! {
                    is_back = async { is_leaving.wait_for(|&it| !it).await.is_ok() } => is_back,
                    () = tokio::time::sleep(self.drain_timeout) => false,
                    () = worker.sessions_ended() => false,
                    () = worker.ended.cancelled() => false,
                };
                if !(is_back && self.pool.end_leaving(&worker)) {
                    break;
                }
                self.update(|status| status.state = WorkerState::Ready);
            }
            shutdown.hand_over.cancel();
            shutdown.stop.cancel();
        };
        tokio::select! {
            biased;
            () = shutdown.stop.cancelled() => {}
            () = serve => {}
        }
        std::future::pending().await
    }
}
