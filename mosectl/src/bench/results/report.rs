//! The result of a whole test, with the reasons to doubt it.

use serde::Serialize;

use super::bottleneck::{self, Finding};
use super::level::{Level, VALUES_FOR_P99};
use super::outcome::millis;
use super::plan::{GROWTH, Plan};
use super::words::{count, time};

/// Above this share, responses wait noticeably for the threads of this process.
const MAX_CLIENT_BUSY: f64 = 0.75;

#[derive(Debug, Serialize)]
pub(crate) struct Report {
    /// By their number of clients.
    pub(crate) levels: Vec<Level>,
    pub(super) max_p99_ms: Option<f64>,
    pub(super) best: Option<Level>,
    pub(super) advice: Vec<Finding>,
    pub(super) notes: Vec<String>,
}

impl Report {
    pub(crate) fn new(mut levels: Vec<Level>, plan: &Plan) -> Self {
        levels.sort_by_key(|level| level.concurrency);
        let advice = bottleneck::find(&levels);
        let notes = [
            few_responses(&levels),
            busy_client(&levels),
            still_growing(&levels, plan),
            advice.as_ref().err().map(|reason| format!("There is no advice, because {reason}. On a cluster, run `mosectl status` during the test.")),
        ];
        Self {
            max_p99_ms: plan.max_p99.map(millis),
            best: plan.best(&levels).cloned(),
            advice: advice.unwrap_or_default(),
            notes: notes.into_iter().flatten().collect(),
            levels,
        }
    }

    /// Returns why the command fails, if it does.
    pub(crate) fn failure(&self) -> Option<String> {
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
    let [.., previous, last] = levels else {
        return None;
    };
    let remedy = match last.concurrency * 2 > plan.max_clients {
        true => "Raise `ulimit -n` to permit more",
        false => "Try more with --concurrency",
    };
    (plan.concurrency.is_empty() && plan.accepts(last) && last.rate > previous.rate * GROWTH)
        .then(|| format!("The rate still grew at {} clients. {remedy}.", last.concurrency))
}
