//! Combines the figures of revisions. A figure that no process reports is `None`, not zero.

use crate::report::status::load::RevisionLoad;
use crate::report::status::{ReplicaReport, RevisionReport, StageReport};

type Figure = fn(&[RevisionReport]) -> Option<f64>;

/// The columns of the charts.
pub(super) const FIGURES: [(&str, Figure); 11] = [
    ("rate", rate),
    ("error_rate", error_rate),
    (
        "rejection_rate",
        |all| sum(loads(all).map(|load| load.rejections)),
    ),
    ("token_rate", |all| sum(loads(all).map(|load| load.output_tokens))),
    ("cached_percent", cached_percent),
    ("p50_ms", |all| percentile(all, |load| load.p50_ms)),
    ("p99_ms", p99_ms),
    ("queue", |all| {
        sum(stages(all).filter_map(|stage| Some(stage.load.as_ref()?.queue)))
    }),
    ("ready", |all| sum(stages(all).map(|stage| stage.ready.into()))),
    ("cpu_percent", |all| {
        sum(replicas(all).filter_map(|replica| replica.cpu_percent.map(f64::from)))
    }),
    ("memory", |all| {
        sum(replicas(all).filter_map(|replica| Some(replica.memory? as f64)))
    }),
];

pub(crate) fn rate(revisions: &[RevisionReport]) -> Option<f64> {
    sum(loads(revisions).map(|load| load.rate))
}

pub(crate) fn error_rate(revisions: &[RevisionReport]) -> Option<f64> {
    sum(loads(revisions).map(|load| load.errors))
}

pub(crate) fn client_error_rate(revisions: &[RevisionReport]) -> Option<f64> {
    sum(loads(revisions).map(|load| load.client_errors))
}

pub(crate) fn p99_ms(revisions: &[RevisionReport]) -> Option<f64> {
    percentile(revisions, |load| load.p99_ms)
}

fn cached_percent(revisions: &[RevisionReport]) -> Option<f64> {
    let input = sum(loads(revisions).map(|load| load.input_tokens))?;
    let cached = sum(loads(revisions).map(|load| load.cached_tokens))?;
    (input > 0.0).then(|| (100.0 * cached / input).min(100.0))
}

/// Returns the value of the slowest revision, because percentiles cannot be added.
fn percentile(revisions: &[RevisionReport], select: fn(&RevisionLoad) -> Option<f64>) -> Option<f64> {
    loads(revisions).filter_map(select).reduce(f64::max)
}

fn sum(values: impl Iterator<Item = f64>) -> Option<f64> {
    values.reduce(|a, b| a + b)
}

fn loads(revisions: &[RevisionReport]) -> impl Iterator<Item = &RevisionLoad> {
    revisions.iter().filter_map(|revision| revision.load.as_ref())
}

fn stages(revisions: &[RevisionReport]) -> impl Iterator<Item = &StageReport> {
    revisions.iter().flat_map(|revision| &revision.stages)
}

fn replicas(revisions: &[RevisionReport]) -> impl Iterator<Item = &ReplicaReport> {
    revisions.iter().flat_map(|revision| &revision.replicas)
}
