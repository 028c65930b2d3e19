//! Counts the requests that each stage has really run together with others. Pure.

use std::collections::{BTreeMap, HashMap};

use mosec_types::route_settings::StageSettings;

use crate::bench::results::timing::parse_line;

/// A stage must run one of this many requests with others. Fewer equal times could be a coincidence.
const ONE_OF: usize = 5;

/// The times of one request.
#[derive(Debug)]
pub(super) struct Trace {
    pub(super) sample: usize,
    /// The header `server-timing`.
    pub(super) timing: String,
    /// The time from the head of the response to its end.
    pub(super) stream_ms: f64,
}

/// Requests that were sent at the same time.
#[derive(Debug)]
pub(super) struct Burst {
    pub(super) traces: Vec<Trace>,
    /// The time until the last response has ended.
    pub(super) ms: f64,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Sharing {
    pub(super) stage: String,
    /// The number of requests that have run together with others.
    pub(super) shared: usize,
    pub(super) requests: usize,
}

impl Sharing {
    pub(super) fn is_confirmed(&self) -> bool {
        self.shared * ONE_OF >= self.requests
    }
}

/// Returns an entry for each stage that should form batches.
///
/// `stages`: those of the header `mosec-bench`, if the responses have it. `metrics`: from before and after the bursts.
pub(super) fn count_sharing(
    stages: Option<&[StageSettings]>,
    bursts: &[Burst],
    metrics: [&str; 2],
) -> Vec<Sharing> {
    let requests = bursts.iter().map(|burst| burst.traces.len()).sum();
    let sharing = |stage: &str, shared| Sharing {
        stage: stage.into(),
        shared,
        requests,
    };
    let in_metrics = count_in_metrics(metrics, requests);
    let Some(stages) = stages else {
        return in_metrics
            .into_iter()
            .map(|(name, shared)| sharing(name, shared))
            .collect();
    };
    let mut found = Vec::new();
    for stage in stages.iter().filter(|stage| stage.max_batch_size > 1) {
        let shared = count_equal_times(&stage.name, bursts).or(in_metrics.get(stage.name.as_str()).copied());
        found.push(sharing(&stage.name, shared.unwrap_or(0)));
    }
    if !found.is_empty() {
        return found;
    }
    for stage in stages {
        if stage.max_concurrency.is_some_and(|limit| limit > 1) && !stage.has_calls {
            found.push(sharing(&stage.name, count_overlapping(stage, bursts)));
        }
    }
    found
}

/// An agent measures `worker` and `shm` once for a whole batch. Returns `None` if no response has these times.
fn count_equal_times(stage: &str, bursts: &[Burst]) -> Option<usize> {
    let mut batches: HashMap<_, Vec<usize>> = HashMap::new();
    for (index, burst) in bursts.iter().enumerate() {
        for trace in &burst.traces {
            let times = times_of(stage, trace);
            if let (Some(worker), Some(shm)) = (times.get("worker"), times.get("shm")) {
                let batch = (index, worker.to_bits(), shm.to_bits());
                batches.entry(batch).or_default().push(trace.sample);
            }
        }
    }
    if batches.is_empty() {
        return None;
    }
    // Copies of one sample could swap their results unnoticed.
    let is_mixed = |samples: &&Vec<usize>| samples.iter().any(|&sample| sample != samples[0]);
    Some(batches.values().filter(is_mixed).map(Vec::len).sum())
}

/// Requests have overlapped in a replica if their times add up to more than all replicas had.
fn count_overlapping(stage: &StageSettings, bursts: &[Burst]) -> usize {
    let mut shared = 0;
    for burst in bursts {
        let mut busy_ms = 0.0;
        for trace in &burst.traces {
            let times = times_of(&stage.name, trace);
            busy_ms += times.get("worker").unwrap_or(&0.0);
            // The stream of a caller may come from another stage.
            if times.contains_key("worker") && !times.contains_key("call") {
                busy_ms += trace.stream_ms;
            }
        }
        if busy_ms > burst.ms * f64::from(stage.replicas.max(1)) {
            shared += burst.traces.len();
        }
    }
    shared
}

fn times_of<'a>(stage: &str, trace: &'a Trace) -> HashMap<&'a str, f64> {
    let description = stage.replace(['"', '\\'], "");
    parse_line(&trace.timing)
        .filter(|entry| entry.description == Some(description.as_str()))
        .filter_map(|entry| Some((entry.name.split_once('-')?.0, entry.ms)))
        .collect()
}

/// Returns a lower limit for each stage with batches that has got exactly this number of requests.
fn count_in_metrics([before, after]: [&str; 2], requests: usize) -> BTreeMap<&str, usize> {
    let (old, new) = (read_metrics(before), read_metrics(after));
    let mut shared = BTreeMap::new();
    for (&(name, labels), &limit) in &new {
        let added = |name| {
            let old_value = old.get(&(name, labels)).unwrap_or(&0);
            new.get(&(name, labels))?.checked_sub(*old_value)
        };
        if name == "limit_requests"
            && limit > 1
            && added("requests_sum") == Some(requests)
            && let Some((_, stage)) = labels.split_once("stage=\"")
        {
            let batches = added("requests_count").unwrap_or(requests);
            shared.insert(stage.trim_end_matches('"'), requests.saturating_sub(batches));
        }
    }
    shared
}

/// Returns the values by the end of their name and their labels.
fn read_metrics(text: &str) -> HashMap<(&str, &str), usize> {
    let lines = text.lines();
    lines
        .filter_map(|line| {
            let (name, rest) = line.strip_prefix("mosec_dispatch_batch_")?.split_once('{')?;
            let (labels, value) = rest.rsplit_once("} ")?;
            Some(((name, labels), value.parse::<f64>().ok()? as usize))
        })
        .collect()
}
