//! Continues the counters of a replica across the restarts of its process.
//!
//! Prometheus detects a restart only if a counter has decreased since the last scrape, and it misses everything between
//! that scrape and the restart. With `max_requests`, a replica may restart several times between two scrapes.

use std::collections::HashMap;

use super::{Family, MAX_SERIES, ReplicaMetrics, Sample, Source};

/// Maximum size of the names and labels of a replica's time series, if they include some of earlier processes.
const MAX_BYTES: usize = 4 << 20;

/// The metrics of a worker's current process, and the totals of its earlier ones.
#[derive(Debug)]
pub struct ReplicaTotals {
    earlier: ReplicaMetrics,
    current: ReplicaMetrics,
}

impl Default for ReplicaTotals {
    fn default() -> Self {
        let empty = ReplicaMetrics::new(Source::Worker);
        Self {
            earlier: empty.clone(),
            current: empty,
        }
    }
}

impl ReplicaTotals {
    /// Replaces the metrics of the current process.
    pub fn update(&mut self, page: ReplicaMetrics) {
        let previous = std::mem::replace(&mut self.current, page);
        if self.earlier.families.is_empty() {
            return;
        }
        let (before, now) = (values(&previous), values(&self.current));
        // Prometheus takes the whole value after a decrease for an increase, so a reset must also remove the total.
        retain(&mut self.earlier, |key| match (before.get(&key), now.get(&key)) {
            (Some(before), Some(now)) => now >= before,
            (Some(_), None) => false,
            (None, _) => true,
        });
        let sum = self.sum();
        let sizes = values(&sum)
            .into_keys()
            .map(|(name, _, labels)| name.len() + labels.len());
        if sizes.len() > MAX_SERIES || sizes.sum::<usize>() > MAX_BYTES {
            retain(&mut self.earlier, |key| now.contains_key(&key));
        }
    }

    /// Adds the cumulative metrics of the current process to the totals, and removes its other metrics.
    pub fn end_process(&mut self) {
        self.earlier = self.sum();
        self.earlier.families.retain(|_, family| family.is_cumulative);
        self.current.families.clear();
    }

    /// Returns the metrics of the replica.
    pub fn sum(&self) -> ReplicaMetrics {
        let mut sum = self.current.clone();
        for (name, earlier) in &self.earlier.families {
            match sum.families.get_mut(name) {
                Some(family) if family.is_cumulative && family.kind == earlier.kind => add(family, earlier),
                Some(_) => {}
                None => drop(sum.families.insert(name.clone(), earlier.clone())),
            }
        }
        sum
    }
}

/// Identifies a time series by the name of its metric, its suffix and its labels.
type Key<'a> = (&'a str, &'a str, &'a str);

fn key<'a>(name: &'a str, sample: &'a Sample) -> Key<'a> {
    (name, sample.suffix, &sample.labels)
}

fn values(metrics: &ReplicaMetrics) -> HashMap<Key<'_>, f64> {
    let mut values = HashMap::new();
    for (name, family) in &metrics.families {
        values.extend(
            family
                .samples
                .iter()
                .map(|sample| (key(name, sample), sample.value)),
        );
    }
    values
}

fn retain(metrics: &mut ReplicaMetrics, keep: impl Fn(Key<'_>) -> bool) {
    metrics.families.retain(|name, family| {
        family.samples.retain(|sample| keep(key(name, sample)));
        !family.samples.is_empty()
    });
}

/// Adds the values of `earlier` to the same time series of `family`, and appends its other time series.
fn add(family: &mut Family, earlier: &Family) {
    let positions = earlier.samples.iter().enumerate();
    let positions: HashMap<_, _> = positions.map(|(at, sample)| (key("", sample), at)).collect();
    let mut unused: Vec<_> = earlier.samples.iter().map(Some).collect();
    for sample in &mut family.samples {
        let total = positions.get(&key("", sample)).and_then(|&at| unused[at].take());
        sample.value += total.map_or(0.0, |total| total.value);
    }
    family.samples.extend(unused.into_iter().flatten().cloned());
}
