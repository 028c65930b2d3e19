//! Shows the progress as a bar on a terminal, and otherwise as a line from time to time.

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use mosec_cli::terminal::{Progress, sanitize};

const WIDTH: usize = 20;
const LOG_PAUSE: Duration = Duration::from_secs(10);
/// After this time without a result, and that of five usual ones, the rate no longer predicts the end.
const STALL: Duration = Duration::from_secs(15);

pub(super) struct Bar {
    progress: Progress,
    /// The word for one request.
    pub(super) unit: &'static str,
    /// The first count of this process, from which the rate is measured.
    first: Option<(Instant, u64)>,
    /// The latest count, and when it was reached.
    last: (Instant, u64),
    logged: Option<Instant>,
}

impl Bar {
    pub(super) fn new() -> Self {
        Self {
            progress: Progress::new(),
            unit: "line",
            first: None,
            last: (Instant::now(), 0),
            logged: None,
        }
    }

    pub(super) fn note(&mut self, text: &str) {
        self.progress.print_line(&sanitize(text));
        self.logged = None;
    }

    pub(super) fn show(&mut self, done: u64, failed: u64, total: u64) {
        let (since, first) = *self.first.get_or_insert((Instant::now(), done));
        if done != self.last.1 {
            self.last = (Instant::now(), done);
        }
        let text = describe(
            self.unit,
            done,
            failed,
            total,
            done.saturating_sub(first) as f64 / since.elapsed().as_secs_f64(),
            self.last.0.elapsed(),
        );
        if std::io::stderr().is_terminal() {
            let filled = "#".repeat((done.min(total) * WIDTH as u64 / total.max(1)) as usize);
            self.progress.show(&format!("[{filled:-<WIDTH$}] {text}"));
        } else if self.logged.is_none_or(|time| time.elapsed() >= LOG_PAUSE) {
            self.logged = Some(Instant::now());
            self.progress.show(&text);
        }
    }
}

fn describe(unit: &str, done: u64, failed: u64, total: u64, rate: f64, quiet: Duration) -> String {
    let mut text = format!("{done}/{total} {unit}s");
    if failed > 0 {
        text += &format!(", {failed} failed");
    }
    if done < total && quiet >= STALL && quiet.as_secs_f64() * rate > 5.0 {
        text += &format!(
            ", no result for {}s: see the logs of the service",
            quiet.as_secs()
        );
    } else if rate > 0.0 {
        let left = match (total.saturating_sub(done) as f64 / rate).ceil() as u64 {
            seconds @ ..120 => format!("{seconds}s"),
            seconds @ 120..7200 => format!("{}m", seconds / 60),
            seconds => format!("{}h{}m", seconds / 3600, seconds / 60 % 60),
        };
        let decimals = if rate < 10.0 { 2 } else { 0 };
        text += &format!(", {rate:.decimals$}/s, {left} left");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_replaces_the_remaining_time_unless_results_are_always_slow() {
        assert!(describe("row", 80, 0, 100, 2.0, STALL).contains("no result for 15s"));
        assert!(describe("row", 80, 0, 100, 0.1, STALL).ends_with("3m left"));
    }

    #[test]
    fn the_remaining_time_needs_a_rate() {
        assert_eq!(describe("line", 5, 0, 9, f64::NAN, STALL), "5/9 lines");
        assert_eq!(
            describe("line", 10, 2, 100, 0.5, Duration::ZERO),
            "10/100 lines, 2 failed, 0.50/s, 3m left"
        );
    }
}
