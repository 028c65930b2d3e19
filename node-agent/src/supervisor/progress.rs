//! Publishes the progress of a replica's start in its status.

use std::time::Duration;

use mosec_types::{ReplicaId, StageKey, StartPhase, StartProgress};
use tokio::time::Instant;

use crate::status::StatusBoard;

/// Interval of the updates. Several fit between two heartbeats.
pub(super) const INTERVAL: Duration = Duration::from_millis(250);

/// One start of a replica, from the download of its code until it is ready.
pub(super) struct StartReport<'a> {
    board: &'a StatusBoard,
    stage: StageKey,
    replica: ReplicaId,
    began: Instant,
}

impl<'a> StartReport<'a> {
    pub(super) fn begin(board: &'a StatusBoard, stage: StageKey, replica: ReplicaId) -> Self {
        Self {
            board,
            stage,
            replica,
            began: Instant::now(),
        }
    }

    pub(super) fn publish(&self, phase: StartPhase, last_line: String) {
        let progress = StartProgress {
            phase,
            elapsed: self.began.elapsed(),
            last_line,
        };
        self.board.set_start(self.stage, self.replica, progress);
    }

    /// Publishes `phase` until `work` is done.
    pub(super) async fn during<T>(&self, work: impl Future<Output = T>, phase: impl Fn() -> StartPhase) -> T {
        self.during_with_line(work, phase, String::new).await
    }

    /// The same with a `line` that explains the phase.
    pub(super) async fn during_with_line<T>(
        &self,
        work: impl Future<Output = T>,
        phase: impl Fn() -> StartPhase,
        line: impl Fn() -> String,
    ) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            match tokio::time::timeout(INTERVAL, &mut work).await {
                Ok(result) => return result,
                Err(_) => self.publish(phase(), line()),
            }
        }
    }
}
