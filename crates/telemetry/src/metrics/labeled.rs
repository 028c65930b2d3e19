//! Metrics with labels.
//!
//! They replace the vectors of the `prometheus` crate, which identify a time series by a hash of its joined
//! label values. With that hash, stage `rerank2` with connection 1 and stage `rerank` with connection 21 share one
//! value. The types of this module compare the label values themselves.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::RwLock;
use prometheus::core::{Collector, Desc, Describer, Metric};
use prometheus::proto::{self, MetricFamily, MetricType};
use prometheus::{Counter, Gauge, Histogram, HistogramOpts, IntCounter, IntGauge, Opts};

/// Counters with labels.
pub type Counters = LabeledMetric<IntCounter>;
/// Gauges with labels.
pub type Gauges = LabeledMetric<IntGauge>;
/// Histograms with labels.
pub type Histograms = LabeledMetric<Histogram>;

/// A metric with labels: one time series for each combination of label values. Clones share the time series.
pub struct LabeledMetric<M: SupportsLabels>(Arc<Family<M>>);

struct Family<M: SupportsLabels> {
    opts: M::Opts,
    desc: Desc,
    /// Time series, sorted by their label values. A sorted list is fast enough, because there are at most hundreds, and
    /// callers on hot paths store their time series instead of looking them up.
    series: RwLock<Vec<Series<M>>>,
    /// Owns the time series that stay until they are removed explicitly.
    owner: Arc<()>,
}

struct Series<M> {
    values: Vec<String>,
    metric: M,
    owners: Vec<Weak<()>>,
}

impl<M> Series<M> {
    fn has_owner(&self) -> bool {
        self.owners.iter().any(|owner| owner.strong_count() > 0)
    }
}

/// A type of metric that can have labels.
pub trait SupportsLabels: Metric + 'static {
    type Opts: Describer + Clone + Send + Sync;
    const TYPE: MetricType;

    /// Creates a time series with these labels.
    fn time_series(opts: Self::Opts, labels: HashMap<String, String>) -> prometheus::Result<Self>;

    /// Adds label names to the options of a metric.
    fn with_label_names(opts: Self::Opts, labels: Vec<String>) -> Self::Opts;
}

macro_rules! supports_labels {
    ($($metric:ty, $opts:ty, $kind:ident;)*) => {$(
        impl SupportsLabels for $metric {
            type Opts = $opts;
            const TYPE: MetricType = MetricType::$kind;

            fn time_series(opts: $opts, labels: HashMap<String, String>) -> prometheus::Result<Self> {
                let labels = labels.into_iter();
                Self::with_opts(labels.fold(opts, |opts, (name, value)| opts.const_label(name, value)))
            }

            fn with_label_names(opts: $opts, labels: Vec<String>) -> $opts {
                opts.variable_labels(labels)
            }
        }
    )*};
}

supports_labels! {
    IntCounter, Opts, COUNTER;
    Counter, Opts, COUNTER;
    IntGauge, Opts, GAUGE;
    Gauge, Opts, GAUGE;
    Histogram, HistogramOpts, HISTOGRAM;
}

impl<M: SupportsLabels> LabeledMetric<M> {
    /// Creates a metric with these label names.
    ///
    /// # Errors
    ///
    /// Returns an error if a name is invalid or occurs twice.
    pub fn new(opts: M::Opts, labels: &[&str]) -> prometheus::Result<Self> {
        let labels = labels.iter().map(|&label| label.to_owned()).collect();
        let desc = M::with_label_names(opts.clone(), labels).describe()?;
        let family = Family {
            opts,
            desc,
            series: RwLock::default(),
            owner: Arc::default(),
        };
        Ok(Self(Arc::new(family)))
    }

    /// Returns the time series with these label values. Creates it if it does not exist.
    ///
    /// # Panics
    ///
    /// Panics if the number of values differs from the number of labels.
    pub fn with_label_values<V: AsRef<str>>(&self, values: &[V]) -> M {
        self.owned_by(&Arc::downgrade(&self.0.owner), values)
    }

    /// Same as [`with_label_values`](Self::with_label_values), but the time series is removed when its last owner is dropped.
    pub fn owned_by<V: AsRef<str>>(&self, owner: &Weak<()>, values: &[V]) -> M {
        let family = &*self.0;
        assert_eq!(
            values.len(),
            family.desc.variable_labels.len(),
            "{} has the labels {:?}",
            family.desc.fq_name,
            family.desc.variable_labels
        );
        {
            let series = family.series.read();
            if let Ok(at) = position(&series, values)
                && series[at].owners.iter().any(|other| other.ptr_eq(owner))
            {
                return series[at].metric.clone();
            }
        }
        let mut series = family.series.write();
        series.retain_mut(|series| {
            series.owners.retain(|owner| owner.strong_count() > 0);
            !series.owners.is_empty()
        });
        let at = position(&series, values).unwrap_or_else(|at| {
            let values: Vec<_> = values.iter().map(|value| value.as_ref().to_owned()).collect();
            let labels = family.desc.variable_labels.iter().cloned();
            let labels = labels.zip(values.iter().cloned()).collect();
            let metric = M::time_series(family.opts.clone(), labels)
                .expect("the metric was created with the same names");
            let owners = Vec::new();
            series.insert(
                at,
                Series {
                    values,
                    metric,
                    owners,
                },
            );
            at
        });
        series[at].owners.push(owner.clone());
        series[at].metric.clone()
    }

    /// Removes the time series with these label values, if it exists. Callers that still have a handle to it can
    /// update it, but its value is no longer reported.
    pub fn remove<V: AsRef<str>>(&self, values: &[V]) {
        let mut series = self.0.series.write();
        if let Ok(at) = position(&series, values) {
            series.remove(at);
        }
    }

    /// Removes all time series.
    pub fn clear(&self) {
        self.0.series.write().clear();
    }
}

/// Returns the position of the time series with these label values. If it does not exist, returns `Err` with the
/// position for inserting it.
fn position<M, V: AsRef<str>>(series: &[Series<M>], values: &[V]) -> Result<usize, usize> {
    series.binary_search_by(|existing| {
        let existing = existing.values.iter().map(String::as_str);
        existing.cmp(values.iter().map(AsRef::as_ref))
    })
}

impl<M: SupportsLabels> Clone for LabeledMetric<M> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<M: SupportsLabels> Collector for LabeledMetric<M> {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.0.desc]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let series = self.0.series.read();
        let owned = series.iter().filter(|series| series.has_owner());
        let metrics = owned.map(|series| series.metric.metric()).collect();
        vec![create_family(&self.0.desc, M::TYPE, metrics)]
    }
}

pub(super) fn create_family(desc: &Desc, kind: MetricType, metrics: Vec<proto::Metric>) -> MetricFamily {
    let mut family = MetricFamily::default();
    family.set_name(desc.fq_name.clone());
    family.set_help(desc.help.clone());
    family.set_field_type(kind);
    family.set_metric(metrics);
    family
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::metrics::registry::MetricsRegistry;
    use crate::metrics::render::render;

    #[test]
    fn time_series_with_the_same_joined_label_values_are_separate() {
        let metrics = MetricsRegistry::default();
        let batches = metrics
            .counters("batches_total", "Batches.", &["stage", "connection"])
            .unwrap();
        batches.with_label_values(&["rerank", "21"]).inc_by(3);
        let other = batches.with_label_values(&["rerank2", "1"]);
        other.inc();
        let before = "batches_total{connection=\"1\",stage=\"rerank2\"} 1\n\
                      batches_total{connection=\"21\",stage=\"rerank\"} 3\n# EOF\n";
        let page = render(&[&metrics]);
        assert!(page.ends_with(before), "{page}");
        batches.remove(&["rerank", "21"]);
        batches.remove(&["rerank", "21"]);
        other.inc();
        let after = "counter\nbatches_total{connection=\"1\",stage=\"rerank2\"} 2\n# EOF\n";
        let page = render(&[&metrics]);
        assert!(page.ends_with(after), "{page}");
        batches.clear();
        assert_eq!(render(&[&metrics]), "# EOF\n");
    }

    #[test]
    fn time_series_are_removed_with_their_last_owner() {
        let metrics = MetricsRegistry::default();
        let batches = metrics.counters("batches_total", "Batches.", &["stage"]).unwrap();
        let count = |owner: &Arc<()>| batches.owned_by(&Arc::downgrade(owner), &["rerank"]).inc();
        let has = |count| {
            let line = format!("batches_total{{stage=\"rerank\"}} {count}\n");
            render(&[&metrics]).contains(&line)
        };
        let (first, second) = (Arc::new(()), Arc::new(()));
        count(&first);
        count(&second);
        drop(first);
        assert!(has(2), "{}", render(&[&metrics]));
        let late = Arc::downgrade(&second);
        drop(second);
        assert_eq!(render(&[&metrics]), "# EOF\n");
        batches.owned_by(&late, &["rerank"]).inc();
        assert_eq!(render(&[&metrics]), "# EOF\n");
        let third = Arc::new(());
        count(&third);
        assert!(has(1), "{}", render(&[&metrics]));
    }

    #[test]
    fn former_owners_of_a_time_series_use_no_memory() {
        let batches = Counters::new(Opts::new("batches_total", "Batches."), &["stage"]).unwrap();
        let mut last = Arc::new(());
        for _ in 0..5 {
            // The next owner comes before the last one is dropped, as when one revision replaces another.
            let next = Arc::new(());
            batches.owned_by(&Arc::downgrade(&next), &["rerank"]).inc();
            last = next;
        }
        let series = batches.0.series.read();
        assert_eq!((series[0].metric.get(), series[0].owners.len()), (5, 2));
        drop(last);
    }

    #[test]
    #[should_panic = "batches_total has the labels [\"stage\"]"]
    fn a_wrong_number_of_label_values_panics() {
        let batches = Counters::new(Opts::new("batches_total", "Batches."), &["stage"]).unwrap();
        batches.with_label_values(&["a", "b"]);
    }

    #[test]
    fn invalid_label_names_are_rejected() {
        assert!(Counters::new(Opts::new("a_total", "As."), &["stage", "stage"]).is_err());
        assert!(Gauges::new(Opts::new("a", "As."), &["no label"]).is_err());
    }

    proptest! {
        /// Each time series only counts its own increments since it was created.
        #[test]
        fn time_series_are_independent(steps in proptest::collection::vec(("[ab]{0,2}", "[ab]{0,2}", 0u64..4), 0..60)) {
            let family = Counters::new(Opts::new("a_total", "As."), &["one", "two"]).unwrap();
            let mut expected = std::collections::BTreeMap::new();
            for (one, two, increment) in steps {
                if increment == 0 {
                    family.remove(&[&one, &two]);
                    expected.remove(&(one, two));
                } else {
                    family.with_label_values(&[&one, &two]).inc_by(increment);
                    *expected.entry((one, two)).or_insert(0) += increment;
                }
            }
            let series = family.0.series.read();
            let found: Vec<_> = series.iter().map(|series| (series.values.clone(), series.metric.get())).collect();
            let expected: Vec<_> = expected.into_iter().map(|((one, two), count)| (vec![one, two], count)).collect();
            prop_assert_eq!(found, expected);
        }
    }
}
