//! Formats the results of long runs as Markdown.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::faults::Faults;
use crate::spec::History;

/// Counts calls, faults and failures of several histories.
#[derive(Default)]
pub struct Tally {
    pub histories: u64,
    /// Calls by kind and outcome.
    calls: BTreeMap<(&'static str, &'static str), u64>,
    faults: Faults,
    longest: usize,
    pub failures: Vec<String>,
}

impl Tally {
    pub fn add(&mut self, name: &str, history: &History, faults: &Faults, verdict: &Result<(), String>) {
        self.histories += 1;
        self.longest = self.longest.max(history.len());
        for call in history {
            *self
                .calls
                .entry((call.op.action.kind(), call.op.outcome.kind()))
                .or_default() += 1;
        }
        for (fault, times) in faults {
            *self.faults.entry(fault).or_default() += times;
        }
        if let Err(problem) = verdict {
            self.failures.push(format!("{name}: {problem}"));
        }
    }

    /// Returns tables of calls and faults, and all failures.
    pub fn tables(&self) -> String {
        let mut text = String::from("| Call | Succeeded | Rejected | Unknown |\n|---|---|---|---|\n");
        let kinds: std::collections::BTreeSet<_> = self.calls.keys().map(|(kind, _)| *kind).collect();
        for kind in kinds {
            let count = |outcome| self.calls.get(&(kind, outcome)).copied().unwrap_or(0);
            let (ok, rejected, unknown) = (count("ok"), count("rejected"), count("unknown"));
            writeln!(text, "| {kind} | {ok} | {rejected} | {unknown} |").unwrap();
        }
        writeln!(
            text,
            "\nThe longest history has {} calls.\n\n| Fault | Count |\n|---|---|",
            self.longest
        )
        .unwrap();
        for (fault, times) in &self.faults {
            writeln!(text, "| {fault} | {times} |").unwrap();
        }
        match self.failures.as_slice() {
            [] => text += "\nAll histories are linearizable.\n",
            failures => {
                writeln!(text, "\n{} histories failed:\n", failures.len()).unwrap();
                for failure in failures {
                    writeln!(text, "```\n{failure}\n```").unwrap();
                }
            }
        }
        text
    }
}

/// Returns the current date in UTC.
pub fn today() -> String {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    date(since)
}

/// Converts the time since 1970 to a Gregorian date.
///
/// Source: Hinnant, "chrono-Compatible Low-Level Date Algorithms".
fn date(since_1970: Duration) -> String {
    let days = since_1970.as_secs() / 86_400 + 719_468;
    let (era, day_of_era) = (days / 146_097, days % 146_097);
    let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    // Months counted from March.
    let shifted_month = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * shifted_month + 2) / 5 + 1;
    let month = if shifted_month < 10 {
        shifted_month + 3
    } else {
        shifted_month - 9
    };
    let year = era * 400 + year_of_era + u64::from(month <= 2);
    format!("{year}-{month:02}-{day:02}")
}

#[test]
fn days_since_1970_are_converted_to_dates() {
    let day = |days: u64| date(Duration::from_secs(days * 86_400));
    assert_eq!(
        [day(0), day(11_016), day(20_782)],
        ["1970-01-01", "2000-02-29", "2026-11-25"]
    );
}
