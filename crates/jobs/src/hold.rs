//! The jobs that this gateway runs.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::job::{Message, Retry};

/// Progress is stored in millionths.
pub(crate) const FULL_PROGRESS: f64 = 1e6;

/// One attempt of a job.
#[derive(Debug)]
pub struct Claim {
    pub id: String,
    pub owner: String,
    pub batch: Option<String>,
    pub request: Message,
    /// Starts at 1.
    pub attempt: u32,
    pub max_attempts: u32,
    pub waited: Duration,
    pub expires_in: Duration,
    pub hold: Hold,
    /// The size of the request if it has not been read yet, or else zero.
    pub(crate) unread: u64,
}

/// The right to store a job's result. If all clones are dropped before that, the attempt has failed.
#[derive(Debug, Clone)]
pub struct Hold(Arc<HoldState>);

#[derive(Debug, Default)]
struct HoldState {
    fence: Fence,
    progress: Mutex<Option<i64>>,
    started: OnceLock<Instant>,
    revoked: CancellationToken,
    is_delivered: AtomicBool,
}

/// Identifies a claim. The token is random, because a counter would repeat after a backup is restored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct Fence {
    pub(crate) seq: i64,
    pub(crate) token: i64,
}

impl Hold {
    pub(crate) fn new(fence: Fence) -> Self {
        Self(Arc::new(HoldState {
            fence,
            ..HoldState::default()
        }))
    }

    /// Sets a value from 0 to 1. It is stored when the lease is next renewed.
    pub fn set_progress(&self, progress: f64) {
        *self.0.progress.lock() = Some((progress.clamp(0.0, 1.0) * FULL_PROGRESS).round() as i64);
    }

    /// Records when a worker has begun the job. It is stored with the result.
    pub fn set_started(&self, at: Instant) {
        self.0.started.get_or_init(|| at);
    }

    /// Waits until the job is cancelled, has expired, or belongs to another gateway. Cancel-safe.
    pub async fn revoked(&self) {
        self.0.revoked.cancelled().await;
    }

    pub(crate) fn fence(&self) -> Fence {
        self.0.fence
    }

    pub(crate) fn start(&self) -> Option<(Fence, Instant)> {
        self.0.started.get().map(|&at| (self.fence(), at))
    }

    pub(crate) fn progress(&self) -> Option<i64> {
        *self.0.progress.lock()
    }

    /// Records that the caller has received the claim, so that the job may have started.
    pub(crate) fn set_delivered(&self) {
        self.0.is_delivered.store(true, Ordering::SeqCst);
    }
}

/// The claims that may be in the database, including those whose commit got no answer.
#[derive(Default)]
pub(crate) struct Holds(Mutex<HashMap<Fence, Hold>>);

impl Holds {
    pub(crate) fn insert(&self, hold: &Hold) {
        self.0.lock().insert(hold.fence(), hold.clone());
    }

    pub(crate) fn remove(&self, hold: &Hold) {
        self.0.lock().remove(&hold.fence());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Returns the hold if it is still in use, or else the reason to return its job to the queue.
    pub(crate) fn get(&self, fence: Fence) -> Result<Hold, Retry> {
        match self.0.lock().get(&fence) {
            Some(hold) if Arc::strong_count(&hold.0) > 1 => Ok(hold.clone()),
            Some(hold) if !hold.0.is_delivered.load(Ordering::SeqCst) => Err(Retry::NotStarted),
            _ => Err(Retry::Failed),
        }
    }

    pub(crate) fn revoke_if(&self, is_lost: impl Fn(&Fence) -> bool) {
        for (_, hold) in self.0.lock().extract_if(|fence, _| is_lost(fence)) {
            hold.0.revoked.cancel();
        }
    }
}
