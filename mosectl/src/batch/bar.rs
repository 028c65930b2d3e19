//! Shows the progress as a bar on a terminal, and otherwise as a line from time to time.

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use crate::terminal::{Progress, sanitize};

const WIDTH: usize = 20;
const LOG_PAUSE: Duration = Duration::from_secs(10);

pub(super) struct Bar {
    progress: Progress,
    /// The word for one request.
    pub(super) unit: &'static str,
    /// The first count of this process, from which the rate is measured.
    first: Option<(Instant, u64)>,
    logged: Option<Instant>,
}

impl Bar {
    pub(super) fn new() -> Self {
        Self {
            progress: Progress::new(),
            unit: "line",
            first: None,
            logged: None,
        }
    }

    pub(super) fn note(&mut self, text: &str) {
        self.progress.print_line(&sanitize(text));
        self.logged = None;
    }

    pub(super) fn show(&mut self, done: u64, failed: u64, total: u64) {
        let (since, first) = *self.first.get_or_insert((Instant::now(), done));
        let text = describe(
            self.unit,
            done,
            failed,
            total,
            done.saturating_sub(first) as f64 / since.elapsed().as_secs_f64(),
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

fn describe(unit: &str, done: u64, failed: u64, total: u64, rate: f64) -> String {
    let mut text = format!("{done}/{total} {unit}s");
    if failed > 0 {
        text += &format!(", {failed} failed");
    }
    if rate > 0.0 {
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
    fn the_remaining_time_needs_a_rate() {
        assert_eq!(describe("line", 5, 0, 9, f64::NAN), "5/9 lines");
        assert_eq!(
            describe("line", 10, 2, 100, 0.5),
            "10/100 lines, 2 failed, 0.50/s, 3m left"
        );
    }
}
