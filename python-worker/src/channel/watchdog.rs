//! Interrupts a `forward` that exceeds its time limit. Adds almost no cost to other calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nix::sys::pthread::{Pthread, pthread_kill, pthread_self};
use nix::sys::signal::Signal;

/// Value of `started` while no `forward` is running.
const IDLE: u64 = 0;

/// Records the start of each `forward` for the thread that checks the time limit.
pub(crate) struct Watchdog {
    epoch: Instant,
    /// Nanoseconds between `epoch` and the start of `forward`, or [`IDLE`]. Does not synchronize other data.
    started: Arc<AtomicU64>,
}

impl Watchdog {
    /// Starts the watchdog in a thread that runs until the process exits.
    ///
    /// Sends SIGALRM once per overrun to the calling thread, which must be the main thread. Another thread could take a
    /// signal for the whole process, and a system call in `forward` would then continue.
    pub(crate) fn start(limit: Duration) -> std::io::Result<Self> {
        let watchdog = Self {
            epoch: Instant::now(),
            started: Arc::new(AtomicU64::new(IDLE)),
        };
        let (epoch, started, main) = (watchdog.epoch, watchdog.started.clone(), pthread_self());
        std::thread::Builder::new()
            .name("mosec-watchdog".into())
            .spawn(move || watch(epoch, &started, limit, main))?;
        Ok(watchdog)
    }

    pub(crate) fn forward_started(&self) {
        let nanos = u64::try_from(self.epoch.elapsed().as_nanos()).unwrap_or(u64::MAX);
        self.started.store(nanos.max(1), Ordering::Relaxed);
    }

    pub(crate) fn forward_ended(&self) {
        self.started.store(IDLE, Ordering::Relaxed);
    }
}

/// Sleeps until the earliest time at which an overrun is possible, then checks again.
fn watch(epoch: Instant, started: &AtomicU64, limit: Duration, main: Pthread) {
    // Start of the last `forward` that was interrupted.
    let mut interrupted = IDLE;
    loop {
        let start = started.load(Ordering::Relaxed);
        let pause = if start == IDLE || start == interrupted {
            // A `forward` that starts during this pause cannot exceed its limit before the pause ends.
            limit
        } else {
            (Duration::from_nanos(start) + limit).saturating_sub(epoch.elapsed())
        };
        if pause.is_zero() {
            interrupted = start;
            if let Err(error) = pthread_kill(main, Signal::SIGALRM) {
                tracing::error!(%error, "failed to interrupt a forward that exceeded its time limit");
            }
        } else {
            std::thread::sleep(pause);
        }
    }
}
