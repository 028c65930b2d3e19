//! Checks that batches do not change answers, for `mosectl bench --check-batches` (ADR 99).
//!
//! `send` gets the answers, and `answers` decodes them. `sharing` finds out whether batches were formed, `differences` and
//! `incidental` compare the answers, and `verdict` writes the report.
//!
//! `mosec/_batch_check` has the same modules for `TestClient`. Both must pass `cases.json`.

mod answers;
mod differences;
mod incidental;
mod send;
mod sharing;
#[cfg(test)]
mod tests;
mod verdict;

use mosec_cli::failure::{Failure, Result};
use mosec_cli::terminal::Progress;

pub use self::verdict::{Report, Rules, Verdict};
use super::input::Target;
use super::results::plan::Plan;

/// Each sample is sent at least eight times, and all answers stay in memory.
const MAX_SAMPLES: usize = 1000;
const DEFAULT_CONCURRENCY: u32 = 16;
/// The default `capacity` of a pipeline.
const MAX_CONCURRENCY: u32 = 1024;

/// Runs the check.
///
/// # Errors
///
/// Returns an error if a sample fails alone, if the service is overloaded, or after a signal.
pub fn run(target: &Target, plan: &Plan, rules: &Rules) -> Result<Report> {
    let samples = target.samples.len();
    if !(2..=MAX_SAMPLES).contains(&samples) {
        let problem = format!("expected 2 to {MAX_SAMPLES} samples with different answers, found {samples}");
        return Err(Failure::usage(problem).hint("repeat -d, or name a file of JSON lines with -d @FILE"));
    }
    let concurrency = match plan.concurrency[..] {
        [] => DEFAULT_CONCURRENCY,
        [number @ 2..=MAX_CONCURRENCY] => number,
        _ => {
            let found = &plan.concurrency;
            let problem = format!("expected one --concurrency from 2 to {MAX_CONCURRENCY}, found {found:?}");
            return Err(Failure::usage(problem));
        }
    };
    let seen = super::block_on(async {
        let interruption = super::interruption()?;
        let mut progress = Progress::new();
        let result = tokio::select! {
            result = send::observe(target, plan, concurrency as usize, &mut progress) => result,
            code = interruption => Err(Failure::interrupted(code)),
        };
        progress.clear();
        result
    })?;
    Ok(verdict::judge(seen, rules))
}
