//! Formats the load of the last seconds, and the advice. Idle revisions are left out.

use std::fmt::Write as _;

use comfy_table::Table;
use mosec_cli::format::{dash, indent, new_table};
use mosec_cli::terminal::sanitize;
use mosec_types::recent::PERIOD;

use super::RevisionReport;
use super::load::RevisionLoad;

pub(crate) fn append_load(text: &mut String, revisions: &[RevisionReport]) {
    let active = Vec::from_iter(revisions.iter().filter(|it| is_active(it)));
    if active.is_empty() {
        return;
    }
    let (responses, stages) = (
        response_table(&active).trim_fmt(),
        stage_table(&active).trim_fmt(),
    );
    let _ = writeln!(text, "\nload of the last {PERIOD:?}:\n{responses}\n\n{stages}");
    for RevisionReport {
        name,
        revision,
        advice,
        ..
    } in active
    {
        if let Some(advice) = advice {
            let _ = writeln!(
                text,
                "\nadvice for {name} revision {revision}:\n{}",
                indent(&advice.to_string())
            );
        }
    }
}

fn is_active(revision: &RevisionReport) -> bool {
    let mut stages = revision.stages.iter().filter_map(|stage| stage.load);
    revision.advice.is_some()
        || revision.load.is_some_and(|load| load != RevisionLoad::default())
        || stages.any(|load| load.rate + load.expired + load.queue + load.busy.unwrap_or(0.0) > 0.0)
}

fn response_table(revisions: &[&RevisionReport]) -> Table {
    let mut table = new_table(&[
        "PIPELINE", "REVISION", "RATE", "ERRORS", "4XX", "REJECTED", "P50", "P99", "TOKENS",
    ]);
    for revision in revisions {
        let load = revision.load.unwrap_or_default();
        table.add_row([
            revision.name.clone(),
            revision.revision.to_string(),
            rate(load.rate),
            rate(load.errors),
            rate(load.client_errors),
            rate(load.rejections),
            time(load.p50_ms),
            time(load.p99_ms),
            Some(load.output_tokens)
                .filter(|&it| it > 0.0)
                .map_or_else(dash, rate),
        ]);
    }
    table
}

fn stage_table(revisions: &[&RevisionReport]) -> Table {
    let mut table = new_table(&[
        "PIPELINE", "REVISION", "STAGE", "RATE", "LATENCY", "WORK", "QUEUE", "BATCH", "BUSY", "LATE",
        "EXPIRED",
    ]);
    for revision in revisions {
        for stage in &revision.stages {
            let load = stage.load.unwrap_or_default();
            table.add_row([
                revision.name.clone(),
                revision.revision.to_string(),
                sanitize(&stage.name),
                stage.load.map_or_else(dash, |it| rate(it.rate)),
                time(load.latency_ms),
                time(load.work_ms),
                stage.load.map_or_else(dash, |it| number(it.queue)),
                load.batch.map_or_else(dash, number),
                load.busy.map_or_else(dash, percent),
                load.late.map_or_else(dash, percent),
                stage.load.map_or_else(dash, |it| rate(it.expired)),
            ]);
        }
    }
    table
}

fn number(value: f64) -> String {
    let steps = if value < 100.0 { 10.0 } else { 1.0 };
    ((value * steps).round() / steps).to_string()
}

fn percent(share: f64) -> String {
    format!("{:.0}%", share * 100.0)
}

fn rate(per_second: f64) -> String {
    number(per_second) + "/s"
}

fn time(millis: Option<f64>) -> String {
    match millis {
        None => dash(),
        Some(millis @ ..1.0) => format!("{millis:.2}ms"),
        Some(millis @ ..1000.0) => number(millis) + "ms",
        Some(millis) => number(millis / 1000.0) + "s",
    }
}
