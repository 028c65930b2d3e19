//! Writes the report for people.

use indexmap::IndexMap;
use mosec_cli::format::{count, indent, new_table};
use mosec_cli::terminal::sanitize;

use super::level::{Level, Times, VALUES_FOR_P99};
use super::report::Report;
use super::timing::Part;
use super::words::{number, time};

pub fn render(report: &Report) -> String {
    let advice = report.advice.iter().map(|it| {
        format!(
            "With {}:\n{}",
            count(it.concurrency.into(), "client"),
            indent(&it.advice.to_string())
        )
    });
    let sections = [
        Some(level_table(&report.levels)),
        timing_table(report),
        report.best.as_ref().map(|best| verdict(best, report.max_p99_ms)),
        advice.reduce(|first, second| first + "\n" + &second),
        (!report.notes.is_empty()).then(|| report.notes.join("\n")),
    ];
    sanitize(&Vec::from_iter(sections.into_iter().flatten()).join("\n\n")) + "\n"
}

/// Returns the line of progress for a finished level.
pub(crate) fn summary(level: &Level) -> String {
    let [_, p99] = percentiles(level.latency);
    format!(
        "{}: {} requests/s, p99 {p99}, {}",
        clients(level),
        number(level.rate),
        count(level.failed(), "error")
    )
}

fn level_table(levels: &[Level]) -> String {
    let has_streams = levels.iter().any(|level| level.first_token.is_some());
    let has_tokens = levels.iter().any(|level| level.token_rate.is_some());
    let mut header = vec!["CLIENTS", "REQUESTS", "RATE", "P50", "P99"];
    header.extend(["TTFT P50", "TTFT P99"].into_iter().filter(|_| has_streams));
    header.extend(has_tokens.then_some("TOKENS"));
    header.push("ERRORS");
    let mut table = new_table(&header);
    let per_second = |rate| format!("{}/s", number(rate));
    for level in levels {
        let mark = if level.interrupted { " (interrupted)" } else { "" };
        let mut row = vec![
            format!("{}{mark}", level.concurrency),
            level.requests.to_string(),
            per_second(level.rate),
        ];
        row.extend(percentiles(level.latency));
        row.extend(percentiles(level.first_token).into_iter().filter(|_| has_streams));
        row.extend(has_tokens.then(|| level.token_rate.map_or("-".into(), per_second)));
        let errors = Vec::from_iter(
            level
                .errors
                .iter()
                .map(|it| format!("{} ({})", it.count, String::from(it.cause))),
        );
        row.push(if errors.is_empty() {
            "0".into()
        } else {
            errors.join(", ")
        });
        table.add_row(row);
    }
    table.trim_fmt()
}

/// Compares the lowest, the best and the highest level.
fn timing_table(report: &Report) -> Option<String> {
    let timed = Vec::from_iter(report.levels.iter().filter(|level| !level.timing.is_empty()));
    let best = report.best.as_ref().filter(|level| !level.timing.is_empty());
    let mut levels = vec![*timed.first()?, best.unwrap_or(timed[0]), *timed.last()?];
    // A level that was repeated after autoscaling has another rate.
    levels.dedup_by_key(|level| (level.concurrency, level.rate.to_bits()));
    let mut rows = IndexMap::<_, Vec<f64>>::new();
    for (column, level) in levels.iter().enumerate() {
        for part in &level.timing {
            rows.entry(row_of(part))
                .or_insert_with(|| vec![0.0; levels.len()])[column] += part.ms;
        }
    }
    rows.sort_keys();
    let mut header = vec!["MEAN TIME".to_owned()];
    header.extend(levels.iter().map(|level| clients(level).to_uppercase()));
    let mut table = new_table(&Vec::from_iter(header.iter().map(String::as_str)));
    for ((_, _, label), times) in rows {
        table.add_row(
            std::iter::once(label)
                .chain(times.into_iter().map(time))
                .collect::<Vec<_>>(),
        );
    }
    Some(table.trim_fmt())
}

/// Returns the number of the stage, the position in it, and the label. Parts that no setting changes share a row.
fn row_of(part: &Part) -> (u32, u8, String) {
    let numbered = part
        .name
        .rsplit_once('-')
        .and_then(|(kind, stage)| Some((kind, stage.parse().ok()?)));
    let (kind, stage) = numbered.unwrap_or((&part.name, u32::MAX));
    match (kind, &part.stage) {
        ("start", None) => (0, 0, "start of the pipeline".into()),
        ("call", Some(name)) => (stage, 0, format!("{name}: calls to it")),
        ("queue", Some(name)) => (stage, 1, format!("{name}: queue")),
        ("batch", Some(name)) => (stage, 2, format!("{name}: batch window")),
        ("worker", Some(name)) => (stage, 3, format!("{name}: worker")),
        ("stream", None) => (u32::MAX, 5, "rest of the stream".into()),
        ("gateway" | "link" | "agent" | "shm", _) => (u32::MAX, 6, "gateway and transport".into()),
        ("network", None) => (u32::MAX, 7, "network and client".into()),
        _ => (u32::MAX, 4, part.name.clone()),
    }
}

fn verdict(best: &Level, max_p99_ms: Option<f64>) -> String {
    let what = if best.first_token.is_some() {
        "TTFT p99"
    } else {
        "p99"
    };
    let limit = max_p99_ms.map_or_else(String::new, |ms| format!(" within a {what} of {}", time(ms)));
    let [_, p99] = percentiles(best.first_token.or(best.latency));
    format!(
        "Highest load{limit}: {} requests/s with {}, {what} {p99}",
        number(best.rate),
        clients(best)
    )
}

fn percentiles(times: Option<Times>) -> [String; 2] {
    let Some(times) = times else {
        return ["-".into(), "-".into()];
    };
    let mark = if times.count < VALUES_FOR_P99 { "*" } else { "" };
    [time(times.p50_ms), time(times.p99_ms) + mark]
}

fn clients(level: &Level) -> String {
    count(level.concurrency.into(), "client")
}
