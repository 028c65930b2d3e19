//! Reads a page in the text format of Prometheus.

use std::collections::{BTreeMap, HashSet};

use super::{Family, MAX_SERIES, ReplicaMetrics, Sample, Source, base_name};
use crate::metrics::escape::Escaped;

const KINDS: [&str; 4] = ["counter", "gauge", "histogram", "summary"];

/// Escaped values of labels, by name.
type Labels = BTreeMap<String, String>;

impl ReplicaMetrics {
    /// Reads a page, and adds `labels` to its time series. Ignores invalid lines.
    ///
    /// A line `# CUMULATIVE name` declares that the values of a metric count from the start of the process.
    pub fn parse(page: &str, source: Source, labels: &[(&str, String)]) -> Self {
        let mut metrics = Self::new(source);
        let mut known = HashSet::new();
        // Workers declare each metric in three lines.
        let lines = page.lines().take(4 * MAX_SERIES).map(str::trim);
        for line in lines.filter(|line| !line.contains('\0')) {
            let declared = |prefix| split_name(line.strip_prefix(prefix)?, "_:");
            if let Some((name, help)) = declared("# HELP ") {
                metrics.family(name).help = escape_help(help);
            } else if let Some((name, kind)) = declared("# TYPE ") {
                let family = metrics.family(name);
                // The time series that were read have been checked for the earlier type.
                if family.samples.is_empty() {
                    family.kind = KINDS.into_iter().find(|&known| known == kind);
                }
            } else if let Some(name) = line.strip_prefix("# CUMULATIVE ") {
                metrics.family(name).is_cumulative = true;
            } else if let Some((name, own_labels, value)) = parse_sample(line) {
                let (family, suffix) = metrics.family_of(name);
                if known.len() < MAX_SERIES && has_valid_bound(family, suffix, &own_labels) {
                    let labels = join_labels(own_labels, labels);
                    if known.insert((name, labels.clone())) {
                        family.samples.push(Sample {
                            suffix,
                            labels,
                            value,
                        });
                    }
                }
            }
        }
        metrics.families.retain(|_, family| !family.samples.is_empty());
        metrics
    }

    fn family(&mut self, name: &str) -> &mut Family {
        self.families.entry(name.to_owned()).or_default()
    }

    /// Returns the metric to which a time series with this name belongs, and the rest of the name.
    fn family_of(&mut self, name: &str) -> (&mut Family, &'static str) {
        let is_declared = |(base, suffix): &(&str, &str)| {
            let family = self.families.get(*base);
            family.is_some_and(|family| family.suffixes().contains(suffix))
        };
        let (name, suffix) = base_name(name).filter(is_declared).unwrap_or((name, ""));
        (self.family(name), suffix)
    }
}

/// Escapes the backslashes that are not part of a valid escape sequence.
fn escape_help(help: &str) -> String {
    let escape = |part: &str| part.replace('\\', r"\\").replace(r"\\n", r"\n");
    help.split(r"\\").map(escape).collect::<Vec<_>>().join(r"\\")
}

/// Returns false for a bucket or quantile without a number as its bound, and for a histogram without a suffix.
fn has_valid_bound(family: &Family, suffix: &str, labels: &Labels) -> bool {
    let (label, is_required) = match (family.kind, suffix) {
        (Some("histogram"), "") => return false,
        (Some("histogram"), _) => ("le", suffix == "_bucket"),
        (Some("summary"), _) => ("quantile", suffix.is_empty()),
        _ => return true,
    };
    labels
        .get(label)
        .map_or(!is_required, |bound| bound.parse::<f64>().is_ok())
}

/// Returns the name at the start of `text`, and the rest. `symbols`: allowed characters besides letters and digits.
fn split_name<'a>(text: &'a str, symbols: &str) -> Option<(&'a str, &'a str)> {
    let end = text.find(|next: char| !next.is_ascii_alphanumeric() && !symbols.contains(next))?;
    let (name, rest) = text.split_at(end);
    name.starts_with(|first: char| !first.is_ascii_digit())
        .then(|| (name, rest.trim_start()))
}

/// Parses a line such as `name{label="a"} 1`. Ignores a timestamp after the value.
pub(super) fn parse_sample(line: &str) -> Option<(&str, Labels, f64)> {
    let (name, mut rest) = split_name(line, "_:")?;
    let mut labels = Labels::new();
    if let Some(list) = rest.strip_prefix('{') {
        rest = list.trim_start();
        while !rest.starts_with('}') {
            let (label, after_name) = split_name(rest, "_")?;
            let (value, after_value) = split_quoted(after_name.strip_prefix('=')?.trim_start())?;
            // Prometheus reserves names with two underscores.
            if label.starts_with("__") || labels.insert(label.into(), value.into()).is_some() {
                return None;
            }
            rest = after_value.trim_start_matches([',', ' ']);
        }
        rest = &rest[1..];
    }
    Some((name, labels, rest.split_whitespace().next()?.parse().ok()?))
}

/// Returns the escaped text between the quotes at the start of `text`, and the rest.
fn split_quoted(text: &str) -> Option<(&str, &str)> {
    let text = text.strip_prefix('"')?;
    let mut bytes = text.bytes().enumerate();
    loop {
        match bytes.next()? {
            (end, b'"') => return Some((&text[..end], &text[end + 1..])),
            (_, b'\\') => {
                bytes.next().filter(|(_, escaped)| b"\\\"n".contains(escaped))?;
            }
            _ => {}
        }
    }
}

/// Formats both sets of labels. If a name is in both, the replica's label gets the prefix `exported_`, as in Prometheus.
fn join_labels(mut labels: Labels, added: &[(&str, String)]) -> String {
    for (name, value) in added {
        let (mut name, mut value) = ((*name).to_owned(), Escaped(value).to_string());
        while let Some(own) = labels.insert(name.clone(), value) {
            (name, value) = (format!("exported_{name}"), own);
        }
    }
    let pairs: Vec<_> = labels
        .iter()
        .map(|(name, value)| format!("{name}=\"{value}\""))
        .collect();
    pairs.join(",")
}
