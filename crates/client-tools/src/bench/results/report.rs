//! The result of a whole test, with the reasons to doubt it.

use mosec_cli::format::count;
use serde::Serialize;

use super::bottleneck::{self, Finding};
use super::level::{Level, VALUES_FOR_P99};
use super::outcome::millis;
use super::plan::{GROWTH, MAX_AUTOMATIC_CLIENTS, Plan};
use super::words::time;

/// Above this share, responses wait noticeably for the threads of this process.
const MAX_CLIENT_BUSY: f64 = 0.75;

#[derive(Debug, Serialize)]
pub struct Report {
    /// By their number of clients.
    pub levels: Vec<Level>,
    pub(super) max_p99_ms: Option<f64>,
    pub(super) best: Option<Level>,
    pub(super) advice: Vec<Finding>,
    pub(super) notes: Vec<String>,
}

impl Report {
    pub(crate) fn new(mut levels: Vec<Level>, plan: &Plan) -> Self {
        levels.sort_by_key(|level| level.concurrency);
        let advice = bottleneck::find(&levels);
        let best = plan.best(&levels);
        let notes = [
            best.and_then(|best| before_scaling(best, advice.as_deref().unwrap_or_default())),
            few_responses(&levels),
            busy_client(&levels),
            still_growing(&levels, plan),
            advice.as_ref().err().map(|reason| no_advice(reason, &levels)),
        ];
        Self {
            max_p99_ms: plan.max_p99.map(millis),
            best: best.cloned(),
            advice: advice.unwrap_or_default(),
            notes: notes.into_iter().flatten().collect(),
            levels,
        }
    }

    /// Returns why the command fails, if it does.
    pub fn failure(&self) -> Option<String> {
        if self.best.is_some() {
            return None;
        }
        let working = self.levels.iter().filter(|level| !level.is_failing());
        Some(
            match (
                self.max_p99_ms,
                working.map(Level::limited_p99_ms).reduce(f64::min),
            ) {
                (Some(limit), Some(lowest)) => format!(
                    "no level has a p99 within {}: the lowest is {}",
                    time(limit),
                    time(lowest)
                ),
                _ => "at each level, requests were rejected or more than 1% failed".into(),
            },
        )
    }
}

fn no_advice(reason: &str, levels: &[Level]) -> String {
    let mut settings = levels.iter().filter_map(|level| level.settings.as_ref());
    let remedy = match settings.any(|it| it.pipeline.is_none()) {
        true => "Look for the largest mean time, or try more clients",
        false => "On a cluster, run `mosectl status` during the test",
    };
    format!("There is no advice, because {reason}. {remedy}.")
}

/// A level is usually shorter than the delay of autoscaling and the start of a replica.
fn before_scaling(best: &Level, findings: &[Finding]) -> Option<String> {
    let settings = best.settings.as_ref().filter(|it| it.pipeline.is_some())?;
    let may_limit = |name: &str| findings.last().is_none_or(|it| it.advice.stage == name);
    settings.stages.iter().find_map(|stage| {
        let (name, replicas) = (&stage.name, stage.replicas);
        let max = stage
            .max_replicas
            .filter(|&max| replicas < max && may_limit(name))?;
        let slots = stage.max_concurrency.unwrap_or(stage.max_batch_size);
        let clients = max
            .saturating_mul(slots)
            .saturating_mul(2)
            .min(MAX_AUTOMATIC_CLIENTS);
        Some(format!(
            "Autoscaling may raise the highest load: when its measurement began, \
             stage {name} had {replicas} of up to {max} replicas. \
             To give them time to start, use `-c {clients},{clients} --duration 30s` or longer."
        ))
    })
}

fn few_responses(levels: &[Level]) -> Option<String> {
    let short = levels
        .iter()
        .filter(|level| level.latency.is_some_and(|times| times.count < VALUES_FOR_P99));
    let rate = short.map(|level| level.rate).reduce(f64::min)?;
    let seconds = (VALUES_FOR_P99 as f64 * GROWTH / rate).ceil();
    Some(format!(
        "With fewer than {VALUES_FOR_P99} responses, the p99 (*) is only the slowest one. Use --duration {seconds}s or more."
    ))
}

fn busy_client(levels: &[Level]) -> Option<String> {
    let level = levels.iter().find(|level| level.client_busy > MAX_CLIENT_BUSY)?;
    Some(format!(
        "With {}, mosectl itself was {:.0}% busy, so the service may be faster than shown. Run it on several other hosts, or use wrk.",
        count(level.concurrency.into(), "client"),
        level.client_busy.min(1.0) * 100.0
    ))
}

fn still_growing(levels: &[Level], plan: &Plan) -> Option<String> {
    let (last, earlier) = levels.split_last()?;
    let highest = earlier.iter().map(|level| level.rate).reduce(f64::max)?;
    let remedy = match last.concurrency * 2 > plan.max_clients {
        true => "Raise `ulimit -n` to permit more",
        false => "Try more with --concurrency",
    };
    (plan.concurrency.is_empty() && plan.accepts(last) && last.rate > highest * GROWTH)
        .then(|| format!("The rate still grew at {} clients. {remedy}.", last.concurrency))
}
