//! Registry for the metrics of a process.
//!
//! It also stores the description of each metric, so that `docs/reference/metrics.md` can be generated from the code.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use prometheus::core::{Collector, Desc};
use prometheus::proto::{self, MetricFamily, MetricType};
use prometheus::{Histogram, HistogramOpts, IntCounter, IntGauge, Opts, Registry};

use crate::metrics::labeled::{Counters, Gauges, Histograms, create_family};
use crate::metrics::replica::ReplicaMetrics;

/// The metrics of a process. Clones share the same metrics.
#[derive(Clone, Default)]
pub struct MetricsRegistry {
    registry: Registry,
    described: Arc<Mutex<Vec<MetricDescription>>>,
    replicas: Arc<Mutex<Vec<Weak<ReplicaMetrics>>>>,
}

/// Description of a metric.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricDescription {
    /// Name of the metric, without suffixes such as `_bucket`.
    pub name: String,
    pub kind: Kind,
    pub help: String,
    /// Names of the labels. Labels with a constant value come first, in alphabetical order.
    pub labels: Vec<String>,
}

/// Type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A value that only increases.
    ///
    /// It starts at zero when the process starts. Counters with labels for a connection, revision or stage are removed
    /// when that connection, revision or stage ends. New counters with the same labels start at zero.
    Counter,
    Gauge,
    Histogram,
}

impl Kind {
    /// Returns the name of the type in Prometheus.
    pub fn name(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }
}

/// All methods that register a metric return an error if its name is invalid or already registered.
impl MetricsRegistry {
    pub fn counter(&self, name: &str, help: &str) -> prometheus::Result<IntCounter> {
        self.add(Kind::Counter, IntCounter::new(name, help)?)
    }

    pub fn counters(&self, name: &str, help: &str, labels: &[&str]) -> prometheus::Result<Counters> {
        self.add(Kind::Counter, Counters::new(Opts::new(name, help), labels)?)
    }

    pub fn gauge(&self, name: &str, help: &str) -> prometheus::Result<IntGauge> {
        self.add(Kind::Gauge, IntGauge::new(name, help)?)
    }

    /// Registers a gauge. Each scrape calls `read` to get the value, so `read` must not block.
    pub fn gauge_read(
        &self,
        name: &str,
        help: &str,
        read: impl Fn() -> i64 + Send + Sync + 'static,
    ) -> prometheus::Result<()> {
        let value = |value: &i64| *value as f64;
        self.read(Kind::Gauge, &[(name, help, value)], &[], move || {
            vec![(Vec::new(), read())]
        })
    }

    /// Registers counters or gauges of objects. Each scrape calls `read` to get the objects with the values of their labels.
    ///
    /// Such metrics cost nothing between scrapes, and disappear with their objects.
    pub fn read<T: 'static>(
        &self,
        kind: Kind,
        metrics: &[ReadMetric<'_, T>],
        labels: &[&str],
        read: impl Fn() -> Vec<(Vec<String>, T)> + Send + Sync + 'static,
    ) -> prometheus::Result<()> {
        let labels: Vec<_> = labels.iter().map(|&label| label.to_owned()).collect();
        let metrics = metrics.iter().map(|&(name, help, value)| {
            let desc = Desc::new(name.into(), help.into(), labels.clone(), HashMap::new())?;
            Ok((desc, value))
        });
        let metrics = metrics.collect::<prometheus::Result<_>>()?;
        self.add_mixed(|_| kind, ObjectMetrics { kind, metrics, read })
    }

    pub fn gauges(&self, name: &str, help: &str, labels: &[&str]) -> prometheus::Result<Gauges> {
        self.add(Kind::Gauge, Gauges::new(Opts::new(name, help), labels)?)
    }

    pub fn histogram(&self, opts: HistogramOpts) -> prometheus::Result<Histogram> {
        self.add(Kind::Histogram, Histogram::with_opts(opts)?)
    }

    pub fn histograms(&self, opts: HistogramOpts, labels: &[&str]) -> prometheus::Result<Histograms> {
        self.add(Kind::Histogram, Histograms::new(opts, labels)?)
    }

    /// Registers a collector whose metrics all have the type `kind`, and returns a handle to it.
    pub fn add<C: Collector + Clone + 'static>(&self, kind: Kind, collector: C) -> prometheus::Result<C> {
        self.add_mixed(|_| kind, collector.clone())?;
        Ok(collector)
    }

    /// Registers a collector whose metrics have different types. `kind` returns the type of a metric by its name.
    pub(super) fn add_mixed<C: Collector + 'static>(
        &self,
        kind: impl Fn(&str) -> Kind,
        collector: C,
    ) -> prometheus::Result<()> {
        let described = |desc: &Desc| {
            let constant = desc.const_label_pairs.iter().map(|label| label.name().to_owned());
            MetricDescription {
                name: desc.fq_name.clone(),
                kind: kind(&desc.fq_name),
                help: desc.help.clone(),
                labels: constant.chain(desc.variable_labels.iter().cloned()).collect(),
            }
        };
        let described: Vec<_> = collector.desc().into_iter().map(described).collect();
        self.registry.register(Box::new(collector))?;
        self.described.lock().extend(described);
        Ok(())
    }

    /// Includes the metrics of a replica until the result is dropped. They replace `previous`, so that no page has both.
    #[must_use]
    pub fn include(
        &self,
        metrics: ReplicaMetrics,
        previous: Option<&Arc<ReplicaMetrics>>,
    ) -> Arc<ReplicaMetrics> {
        let metrics = Arc::new(metrics);
        let mut replicas = self.replicas.lock();
        replicas
            .retain(|other| other.strong_count() > 0 && Some(other.as_ptr()) != previous.map(Arc::as_ptr));
        replicas.push(Arc::downgrade(&metrics));
        metrics
    }

    /// Makes both registries include the same replicas. Must be called before this registry is cloned or includes any.
    pub fn share_replicas_with(&mut self, other: &Self) {
        self.replicas = other.replicas.clone();
    }

    pub(crate) fn replicas(&self) -> Vec<Arc<ReplicaMetrics>> {
        self.replicas.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns the descriptions of all metrics in the order of their registration. Includes metrics without time
    /// series.
    pub fn described(&self) -> Vec<MetricDescription> {
        self.described.lock().clone()
    }

    pub fn registry(&self) -> &Registry {
        &self.registry
    }
}

/// Name and description of a metric, and its value for an object.
pub type ReadMetric<'a, T> = (&'a str, &'a str, ValueOf<T>);
type ValueOf<T> = fn(&T) -> f64;

/// Counters or gauges of objects that are read for each scrape.
struct ObjectMetrics<T, F> {
    kind: Kind,
    metrics: Vec<(Desc, ValueOf<T>)>,
    read: F,
}

impl<T, F: Fn() -> Vec<(Vec<String>, T)> + Send + Sync> Collector for ObjectMetrics<T, F> {
    fn desc(&self) -> Vec<&Desc> {
        self.metrics.iter().map(|(desc, _)| desc).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let objects = (self.read)();
        let collect = |(desc, value): &(Desc, ValueOf<T>)| {
            let time_series = objects
                .iter()
                .map(|(labels, object)| time_series(self.kind, desc, labels, value(object)));
            match self.kind {
                Kind::Counter => create_family(desc, MetricType::COUNTER, time_series.collect()),
                _ => create_family(desc, MetricType::GAUGE, time_series.collect()),
            }
        };
        self.metrics.iter().map(collect).collect()
    }
}

fn time_series(kind: Kind, desc: &Desc, labels: &[String], value: f64) -> proto::Metric {
    let labels = desc.variable_labels.iter().zip(labels).map(|(name, value)| {
        let mut label = proto::LabelPair::default();
        label.set_name(name.clone());
        label.set_value(value.clone());
        label
    });
    let mut metric = proto::Metric::from_label(labels.collect());
    if kind == Kind::Counter {
        let mut counter = proto::Counter::default();
        counter.set_value(value);
        metric.set_counter(counter);
    } else {
        let mut gauge = proto::Gauge::default();
        gauge.set_value(value);
        metric.set_gauge(gauge);
    }
    metric
}

/// Converts a size or count to `i64`, the value type of gauges. Larger values become `i64::MAX`.
pub fn saturating_i64(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_without_values_are_described() {
        let metrics = MetricsRegistry::default();
        metrics
            .counters("a_total", "As.", &["pipeline", "stage"])
            .unwrap();
        let bounds = HistogramOpts::new("b_seconds", "Bs.").const_label("stage", "total");
        metrics.histogram(bounds).unwrap();
        let described = |name: &str, kind, help: &str, labels: &[&str]| MetricDescription {
            name: name.into(),
            kind,
            help: help.into(),
            labels: labels.iter().map(|&label| label.into()).collect(),
        };
        let expected = [
            described("a_total", Kind::Counter, "As.", &["pipeline", "stage"]),
            described("b_seconds", Kind::Histogram, "Bs.", &["stage"]),
        ];
        assert_eq!(metrics.described(), expected);
    }

    #[test]
    fn a_name_can_be_registered_only_once() {
        let metrics = MetricsRegistry::default();
        metrics.gauge("a", "As.").unwrap();
        assert!(metrics.gauge("a", "As.").is_err());
        assert_eq!(metrics.described().len(), 1);
    }
}
