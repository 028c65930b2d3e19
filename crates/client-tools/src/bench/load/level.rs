//! Runs one level: a number of clients, each of which sends its next request when the previous one has ended.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mosec_cli::format::count;
use mosec_cli::terminal::Progress;
use mosec_os::host::IdleMeter;
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use tokio::task::{JoinError, JoinSet};

use super::exchange::exchange;
use crate::bench::input::Target;
use crate::bench::results::level::{Level, Tally};
use crate::bench::results::plan::Plan;
use crate::bench::results::timing;

/// Pause of a client after a failure that may cost the service no time. A flood of them would slow down the others.
const BACKOFF: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Dropping it cancels the requests in progress.
pub(crate) struct Running {
    shared: Arc<Shared>,
    concurrency: u32,
    clients: JoinSet<()>,
    cpu_before: Duration,
    idle: IdleMeter,
}

struct Shared {
    target: Arc<Target>,
    started: Instant,
    duration: Duration,
    timeout: Duration,
    tally: Mutex<Tally>,
}

impl Running {
    pub(crate) fn start(target: &Arc<Target>, plan: &Plan, concurrency: u32) -> Self {
        let mut idle = IdleMeter::default();
        idle.measure();
        let shared = Arc::new(Shared {
            target: target.clone(),
            tally: Mutex::new(Tally::new(plan.duration)),
            started: Instant::now(),
            duration: plan.duration,
            timeout: plan.timeout(),
        });
        let cpu_before = cpu_time();
        let clients = (0..concurrency)
            .map(|index| run_client(shared.clone(), index == 0))
            .collect();
        Self {
            shared,
            concurrency,
            clients,
            cpu_before,
            idle,
        }
    }

    /// Shows the progress and the first error of each kind, until all clients have finished. Cancel-safe.
    pub(crate) async fn follow(&mut self, progress: &mut Progress) -> Result<(), JoinError> {
        let title = format!("measuring {}", count(self.concurrency.into(), "client"));
        let mut shown = 0;
        while !self.clients.is_empty() {
            let next_update = tokio::time::Instant::now() + PROGRESS_INTERVAL;
            while let Ok(Some(result)) = tokio::time::timeout_at(next_update, self.clients.join_next()).await
            {
                result?;
            }
            // A slow terminal must not block the clients, so the lock is released first.
            let (successes, errors) = self.shared.tally.lock().so_far();
            for error in &errors[shown..] {
                progress.print_line(&error.first);
            }
            shown = errors.len();
            let failed: u64 = errors.iter().map(|error| error.count).sum();
            let rest = match self.shared.duration.checked_sub(self.shared.started.elapsed()) {
                Some(left) => format!("{}s left", left.as_secs() + 1),
                None if self.clients.is_empty() => break,
                None => format!("waiting for {}", count(self.clients.len() as u64, "response")),
            };
            progress.show_with_details(
                &title,
                &[format!("{successes} succeeded, {failed} failed, {rest}")],
            );
        }
        Ok(())
    }

    pub(crate) fn finish(mut self) -> Level {
        let elapsed = self.shared.started.elapsed();
        let threads = tokio::runtime::Handle::current().metrics().num_workers();
        Level {
            concurrency: self.concurrency,
            interrupted: !self.clients.is_empty(),
            client_busy: cpu_time()
                .saturating_sub(self.cpu_before)
                .div_duration_f64(elapsed)
                / threads as f64,
            idle_cpus: self
                .idle
                .measure()
                .filter(|_| self.shared.target.is_on_this_host()),
            ..self.shared.tally.lock().to_level(elapsed)
        }
    }
}

async fn run_client(shared: Arc<Shared>, wants_settings: bool) {
    loop {
        let sample = shared.target.next_sample();
        match exchange(&shared.target, sample, shared.timeout, wants_settings).await {
            Ok(success) => {
                let entries = timing::entries_of(&success);
                shared
                    .tally
                    .lock()
                    .add_success(&success, &entries, shared.started.elapsed());
            }
            Err(fault) => {
                shared.tally.lock().add_fault(&fault, &sample.name);
                if fault.cause.needs_backoff() {
                    tokio::time::sleep(BACKOFF).await;
                }
            }
        }
        if shared.started.elapsed() >= shared.duration {
            return;
        }
    }
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime)
        .try_into()
        .unwrap_or_default()
}
