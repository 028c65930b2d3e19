//! Hot path. Gives jobs a twentieth of the time of a stage that clients saturate (ADR 74). Pure.
//!
//! A job may take far longer than a client's request, so counting batches is not enough. After each *turn* of jobs, the queue
//! compares its rate with and without that turn. This needs neither the number of replicas nor the waits in later queues.

use std::sync::{Arc, OnceLock};

use tokio::time::Instant;

use crate::request::job_turn::JobTurn;

/// Clients get this many parts of the time and of the batches, and jobs get one.
const CLIENT_PARTS: u32 = 19;

#[derive(Debug, Default)]
pub(super) struct JobShare {
    /// Number of batches in a row that have left all waiting jobs behind.
    overtaken: u32,
    /// The last turn, until the clients have made up for it.
    turn: Option<Turn>,
    /// The guard of that turn, until its batch takes it.
    pub(super) guard: Option<JobTurn>,
}

#[derive(Debug)]
struct Turn {
    start: Instant,
    end: Arc<OnceLock<Instant>>,
    batches_since_start: u64,
    batches_since_end: u64,
}

impl JobShare {
    /// Returns whether jobs go next, however many clients wait.
    pub(super) fn is_due(&self) -> bool {
        self.overtaken >= CLIENT_PARTS && self.turn.is_none()
    }

    /// Records a batch that leaves the queue. `leaves_jobs`: whether jobs still wait.
    #[inline]
    pub(super) fn record_batch(&mut self, has_jobs: bool, leaves_jobs: bool, now: Instant) {
        if let Some(turn) = &mut self.turn {
            turn.batches_since_start += 1;
            turn.batches_since_end += u64::from(turn.end.get().is_some());
            self.turn.take_if(|turn| turn.is_made_up(now));
        } else if has_jobs && self.is_due() {
            let end = Arc::new(OnceLock::new());
            self.guard = Some(JobTurn(end.clone()));
            self.turn = Some(Turn {
                start: now,
                end,
                batches_since_start: 0,
                batches_since_end: 0,
            });
        }
        self.overtaken = if leaves_jobs && !has_jobs {
            self.overtaken.saturating_add(1)
        } else {
            0
        };
    }
}

impl Turn {
    /// Returns whether the rate of batches since the start has reached 95 % of that since the end.
    fn is_made_up(&self, now: Instant) -> bool {
        let Some(&end) = self.end.get() else { return false };
        let rate = |batches: u64, since: Instant| batches as f64 / (now - since).as_secs_f64();
        let share = f64::from(CLIENT_PARTS) / f64::from(CLIENT_PARTS + 1);
        self.batches_since_end >= u64::from(CLIENT_PARTS)
            && rate(self.batches_since_start, self.start) >= share * rate(self.batches_since_end, end)
    }
}
