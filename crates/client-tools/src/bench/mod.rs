//! The load test of `mosectl bench`. It is an ordinary HTTP client, and needs no identity.
//!
//! `input` turns flags and files into requests. `load` checks them, and sends them at one level of concurrency after
//! another. `results` is pure: it counts the responses, chooses the next level, and writes the report.
//! `batch_check` uses the same requests to compare answers instead of times.

pub mod batch_check;
mod input;
mod load;
mod results;

use std::sync::Arc;

use mosec_cli::failure::{Failure, Result};
use mosec_cli::terminal::Progress;
use tokio::signal::unix::{SignalKind, signal};

pub use self::input::{RequestArgs, Target};
use self::load::level::Running;
pub use self::results::plan::Plan;
use self::results::report::Report;
pub use self::results::text::render;

/// Open files that are not connections, such as those of the runtime and of name lookups.
const OTHER_FILES: u64 = 32;

/// Raises the limit of open files, and returns how many clients it permits. Fails if a requested number is higher.
pub fn max_clients(requested: &[u32]) -> Result<u32> {
    let files = mosec_telemetry::raise_open_file_limit();
    // A client may open a connection just before its previous one returns to the pool.
    let permitted = u32::try_from(files.saturating_sub(OTHER_FILES) / 2)
        .unwrap_or(u32::MAX)
        .max(1);
    match requested.iter().max() {
        Some(&clients) if clients > permitted => {
            let needed = u64::from(clients) * 2 + OTHER_FILES;
            let problem =
                format!("{clients} clients need up to {needed} open files, but the limit is {files}");
            Err(Failure::usage(problem)
                .hint(format!("raise `ulimit -n`, or use at most {permitted} clients")))
        }
        _ => Ok(permitted),
    }
}

/// Runs the test. If a signal interrupts it, returns the results so far and the exit code.
pub fn run(target: Target, plan: &Plan) -> Result<(Report, Option<u8>)> {
    block_on(measure(Arc::new(target), plan))
}

fn block_on<T>(test: impl Future<Output = Result<T>>) -> Result<T> {
    // The other processors are left to a service on this host.
    let threads = std::thread::available_parallelism().map_or(1, |cpus| (cpus.get() / 2).clamp(1, 4));
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .enable_all()
        .build()?;
    let result = runtime.block_on(test);
    // A name lookup cannot be cancelled, and must not delay the exit.
    runtime.shutdown_background();
    result
}

async fn measure(target: Arc<Target>, plan: &Plan) -> Result<(Report, Option<u8>)> {
    let mut interruption = std::pin::pin!(interruption()?);
    let mut progress = Progress::new();
    tokio::select! {
        result = load::check::check_samples(&target, plan, &mut progress) => result?,
        code = &mut interruption => return Err(Failure::interrupted(code)),
    }
    let (mut levels, mut signal) = (Vec::new(), None);
    while signal.is_none()
        && let Some(clients) = plan.next_level(&levels)
    {
        let mut running = Running::start(&target, plan, clients);
        tokio::select! {
            result = running.follow(&mut progress) => result?,
            code = &mut interruption => signal = Some(code),
        }
        let level = running.finish();
        if level.requests > 0 {
            progress.print_line(&results::text::summary(&level));
            levels.push(level);
        }
    }
    progress.print_line("");
    Ok((Report::new(levels, plan), signal))
}

/// Returns a future with the exit code for the next signal.
fn interruption() -> std::io::Result<impl Future<Output = u8>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => 130,
            _ = terminate.recv() => 143,
        }
    })
}
