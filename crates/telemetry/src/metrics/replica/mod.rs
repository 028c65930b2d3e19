//! Metrics of engines and workers, as part of the page of this process. Pure.
//!
//! Prometheus rejects a whole page if one line is invalid. Therefore, each line is parsed and written again.

mod parse;
#[cfg(test)]
mod tests;
mod totals;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};

pub use totals::ReplicaTotals;

/// Maximum number of time series on a page.
const MAX_SERIES: usize = 10_000;
/// Ends of the names of the time series of a histogram.
const SUFFIXES: [&str; 3] = ["_bucket", "_sum", "_count"];

/// The kind of process that has written a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Engine,
    Worker,
}

impl Source {
    /// Returns whether dashboards and alerts would take a metric with this name for one of this process.
    fn is_reserved(self, name: &str) -> bool {
        let prefixes: &[&str] = match self {
            Self::Engine => &["mosec", "process_", "scrape_"],
            // The pages of workers have no standard metrics, and `process_seconds` is a likely name in a service.
            Self::Worker => &[
                "mosec_",
                "scrape_duration_seconds",
                "scrape_samples_",
                "scrape_series_",
            ],
        };
        name == "up" || prefixes.iter().any(|prefix| name.starts_with(prefix))
    }

    fn prefix(self) -> &'static str {
        match self {
            Self::Engine => "engine_",
            Self::Worker => "worker_",
        }
    }
}

/// The metrics of one replica.
#[derive(Debug, Clone)]
pub struct ReplicaMetrics {
    source: Source,
    families: BTreeMap<String, Family>,
}

#[derive(Debug, Clone, Default)]
struct Family {
    help: String,
    /// `None` if the page declares no type.
    kind: Option<&'static str>,
    /// Whether the values count from the start of the process.
    is_cumulative: bool,
    samples: Vec<Sample>,
}

#[derive(Debug, Clone)]
struct Sample {
    /// Follows the name of the metric.
    suffix: &'static str,
    /// The text between the braces.
    labels: String,
    value: f64,
}

impl ReplicaMetrics {
    fn new(source: Source) -> Self {
        Self {
            source,
            families: BTreeMap::new(),
        }
    }

    /// Returns the name of a metric on the page of this process, or `None` if no name is free.
    fn public_name<'a>(&self, name: &'a str, is_used: impl Fn(&str) -> bool) -> Option<Cow<'a, str>> {
        let is_free =
            |name: &str| !self.source.is_reserved(name) && !related_names(name).any(|name| is_used(&name));
        if is_free(name) {
            return Some(name.into());
        }
        let renamed = format!("{}{name}", self.source.prefix());
        let is_on_page = related_names(&renamed).any(|name| self.families.contains_key(&name));
        (is_free(&renamed) && !is_on_page).then_some(renamed.into())
    }
}

impl Family {
    fn suffixes(&self) -> &'static [&'static str] {
        match self.kind {
            Some("histogram") => &SUFFIXES,
            Some("summary") => &SUFFIXES[1..],
            _ => &[],
        }
    }
}

/// Splits a name that ends like a time series of a histogram.
fn base_name(name: &str) -> Option<(&str, &'static str)> {
    SUFFIXES
        .into_iter()
        .find_map(|suffix| Some((name.strip_suffix(suffix)?, suffix)))
}

/// Returns the names of all metrics that could have a time series with the same name as one of this metric.
fn related_names(name: &str) -> impl Iterator<Item = String> {
    let longer = SUFFIXES.map(|suffix| format!("{name}{suffix}"));
    let base = base_name(name).map(|(base, _)| base.to_owned());
    [name.to_owned()].into_iter().chain(base).chain(longer)
}

/// Writes the metrics of several replicas, and declares each name once. `is_used` returns whether this process has a metric.
///
/// If replicas disagree about the type of a name, its time series are written without a type. Queries do not depend on it.
pub(crate) fn write_replicas<'a>(
    out: &mut String,
    replicas: impl Iterator<Item = &'a ReplicaMetrics>,
    is_used: impl Fn(&str) -> bool,
) -> fmt::Result {
    let mut families: BTreeMap<Cow<'_, str>, Vec<&Family>> = BTreeMap::new();
    for replica in replicas {
        for (name, family) in &replica.families {
            if let Some(name) = replica.public_name(name, &is_used) {
                families.entry(name).or_default().push(family);
            }
        }
    }
    let conflicts = find_conflicts(&families);
    let mut untyped: BTreeMap<String, String> = BTreeMap::new();
    for (name, parts) in &families {
        let has_conflict = conflicts.contains(&**name);
        if !has_conflict {
            // The order of the replicas changes between pages.
            if let Some(help) = parts
                .iter()
                .map(|part| &part.help)
                .max()
                .filter(|help| !help.is_empty())
            {
                writeln!(out, "# HELP {name} {help}")?;
            }
            writeln!(out, "# TYPE {name} {}", parts[0].kind.unwrap_or("untyped"))?;
        }
        for Sample {
            suffix,
            labels,
            value,
        } in parts.iter().flat_map(|part| &part.samples)
        {
            let lines = if has_conflict {
                untyped.entry(format!("{name}{suffix}")).or_default()
            } else {
                &mut *out
            };
            writeln!(lines, "{name}{suffix}{{{labels}}} {value:?}")?;
        }
    }
    for (name, lines) in untyped {
        write!(out, "# TYPE {name} untyped\n{lines}")?;
    }
    Ok(())
}

/// Returns the metrics that have several types, or whose time series have the name of another metric.
fn find_conflicts(families: &BTreeMap<Cow<'_, str>, Vec<&Family>>) -> BTreeSet<String> {
    let mut conflicts = BTreeSet::new();
    for (name, parts) in families {
        if parts.iter().any(|part| part.kind != parts[0].kind) {
            conflicts.insert(name.to_string());
        }
        if let Some((base, _)) = base_name(name)
            && let Some(others) = families.get(base)
            && others.iter().any(|other| !other.suffixes().is_empty())
        {
            conflicts.extend([base.to_owned(), name.to_string()]);
        }
    }
    conflicts
}
