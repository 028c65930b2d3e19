//! Decides whether batches change answers, and writes the report. Pure.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use serde::Serialize;
use serde_json::Value;

use super::answers::{Answer, BINARY};
use super::differences::{Difference, Field, Scales, Step, keys_of, remove_fields};
use super::incidental::is_incidental;
use super::sharing::Sharing;

/// An answer belongs to another sample if it is this many times as close to that one.
const CLOSER: f64 = 10.0;
/// Rounding in float32 stays far below this difference.
const FLOAT32_LIMIT: f64 = 0.001;
const MAX_VALUE_CHARACTERS: usize = 60;

const RANDOM_HINT: &str = "Call `eval()` on a PyTorch model, turn off sampling, or give each request a seed. \
    If this field may vary, add its name to the option `ignore`.";
const DIFFERENT_HINT: &str = "Check the padding and its mask, `eval()`, and each operation across the first axis. \
    If the difference is harmless, use the option `tolerance` or `ignore`.";
const FLOAT32_HINT: &str = "Rounding explains this only in a model with 16 bits or fewer. \
    With float32, set the option `tolerance` to 0.001.";
const SWAP_HINT: &str = "Return the results in the order of the inputs.";
const BINARY_HINT: &str = "Rounding can also change binary data, so compare the decoded values.";
const FEW_BATCHES_HINT: &str = "Raise `max_wait` or the option `concurrency`, and use samples that can share a batch, \
    such as short lists or tensors of one shape.";
const NO_STAGE: &str = "No stage of this route shows batches. Set `max_batch_size`. \
    A gateway with `--admin` hides batches, and a cluster hides those of a later `SSEWorker`.";

/// The differences that do not count.
#[derive(Debug)]
pub struct Rules {
    /// The share by which rounding may change a number.
    pub tolerance: f64,
    /// Names of fields that may differ.
    pub ignore: Vec<String>,
}

pub(super) struct Observations {
    pub(super) names: Vec<String>,
    /// In the order of time. Begins with one answer for each sample, in their order.
    pub(super) alone: Vec<Answer>,
    /// The answers of each burst.
    pub(super) together: Vec<Vec<Answer>>,
    pub(super) sharing: Vec<Sharing>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Same,
    Different,
    Random,
    Unknown,
}

#[derive(Debug, Serialize)]
pub struct Report {
    pub verdict: Verdict,
    pub lines: Vec<String>,
}

/// The largest difference between an answer and the first one of its sample.
struct Finding<'a> {
    sample: usize,
    difference: Difference<'a>,
    /// The sample whose answer it is.
    swapped_with: Option<usize>,
    error: Option<&'a str>,
}

pub(super) fn judge(mut seen: Observations, rules: &Rules) -> Report {
    remove_from_all(&mut seen, &|field| {
        field.last().is_some_and(|name| rules.ignore.contains(name))
    });
    let incidental = incidental_fields(&seen);
    remove_from_all(&mut seen, &|field| incidental.contains(field));
    let mut report = Judge::new(&seen, rules.tolerance).report();
    if !incidental.is_empty() {
        let names = BTreeSet::from_iter(incidental.iter().map(|field| field.join(".")));
        let names = Vec::from_iter(names).join(", ");
        let line = format!("Ignored as IDs, counters or times that also vary alone: {names}");
        report.lines.push(line);
    }
    report
}

fn remove_from_all(seen: &mut Observations, is_ignored: &dyn Fn(&Field) -> bool) {
    for answer in seen.alone.iter_mut().chain(seen.together.iter_mut().flatten()) {
        remove_fields(&mut answer.value, &mut Field::new(), is_ignored);
    }
}

fn incidental_fields(seen: &Observations) -> BTreeSet<Field> {
    let scales = Scales::default();
    let mut varying = BTreeSet::new();
    for answer in &seen.alone {
        let _ = scales.visit_differences(&seen.alone[answer.sample].value, &answer.value, |difference| {
            varying.insert(keys_of(&difference.place).map(String::from).collect());
            ControlFlow::Continue(())
        });
    }
    let values: Vec<_> = seen.alone.iter().map(|answer| &answer.value).collect();
    varying.retain(|field| is_incidental(field, &values));
    varying
}

struct Judge<'a> {
    seen: &'a Observations,
    tolerance: f64,
    /// Equal inputs are rounded in the same way, and a swap is no rounding. For both, only this much is permitted.
    noise: f64,
    expected: Vec<&'a Value>,
    scales: Scales<'a>,
}

impl<'a> Judge<'a> {
    fn new(seen: &'a Observations, tolerance: f64) -> Self {
        let first_answers = seen.alone.iter().take(seen.names.len());
        let expected: Vec<_> = first_answers.map(|answer| &answer.value).collect();
        Self {
            seen,
            tolerance,
            noise: tolerance / 10.0,
            scales: Scales::new(&expected),
            expected,
        }
    }

    fn report(&self) -> Report {
        let alone = self.seen.alone.iter();
        let alone: Vec<_> = alone.filter_map(|answer| self.compare(answer, &[])).collect();
        if let Some(first) = first(
            alone
                .iter()
                .filter(|finding| finding.difference.size > self.noise),
        ) {
            return self.random(first);
        }
        let mut findings = Vec::new();
        for burst in &self.seen.together {
            findings.extend(burst.iter().filter_map(|answer| self.compare(answer, burst)));
        }
        if let Some(first) = first(findings.iter().filter(|finding| self.is_fault(finding))) {
            return self.different(first, &findings);
        }
        let doubts = self.doubts();
        if !doubts.is_empty() {
            let mut lines = vec!["Cannot tell whether batches change the answers.".into()];
            lines.extend(doubts);
            return Report {
                verdict: Verdict::Unknown,
                lines,
            };
        }
        let samples = self.expected.len();
        let mut lines = vec![format!("Batches do not change the answers of {samples} samples.")];
        lines.extend(self.seen.sharing.iter().map(describe_sharing));
        let largest = self.describe_largest(&findings);
        lines.push(largest.unwrap_or_else(|| "Largest difference: none.".into()));
        if findings
            .iter()
            .any(|finding| finding.difference.size > FLOAT32_LIMIT)
        {
            lines.push(FLOAT32_HINT.into());
        }
        Report {
            verdict: Verdict::Same,
            lines,
        }
    }

    fn compare(&self, answer: &'a Answer, burst: &[Answer]) -> Option<Finding<'a>> {
        let finding = |difference, swapped_with| Finding {
            sample: answer.sample,
            difference,
            swapped_with,
            error: answer.error.as_deref(),
        };
        if answer.error.is_some() {
            let difference = Difference {
                size: f64::INFINITY,
                place: Vec::new(),
                expected: None,
                found: None,
            };
            return Some(finding(difference, None));
        }
        let difference = self.scales.largest(self.expected[answer.sample], &answer.value)?;
        let mut swapped_with = None;
        if difference.size > self.noise {
            let limit = self.tolerance.min(difference.size / CLOSER);
            let mut others = BTreeSet::from_iter(burst.iter().map(|neighbor| neighbor.sample));
            others.remove(&answer.sample);
            let is_owner =
                |&other: &usize| self.scales.are_within(limit, self.expected[other], &answer.value);
            swapped_with = others.into_iter().find(is_owner);
        }
        Some(finding(difference, swapped_with))
    }

    fn is_fault(&self, finding: &Finding<'_>) -> bool {
        finding.difference.size > self.tolerance || finding.swapped_with.is_some()
    }

    fn random(&self, first: &Finding<'_>) -> Report {
        let lines = vec![
            "The answers vary even without batches, so batches cannot be checked.".into(),
            format!("First: {}", self.describe(first, "once", "another time")),
            RANDOM_HINT.into(),
        ];
        Report {
            verdict: Verdict::Random,
            lines,
        }
    }

    fn different(&self, first: &Finding<'_>, findings: &[Finding<'_>]) -> Report {
        let faults = findings.iter().filter(|finding| self.is_fault(finding));
        let changed = BTreeSet::from_iter(faults.map(|fault| fault.sample)).len();
        let samples = self.expected.len();
        let mut lines = vec![
            format!("Batches change the answers of {changed} of {samples} samples."),
            format!("First: {}", self.describe(first, "alone", "in a batch")),
        ];
        lines.extend(self.describe_largest(findings));
        lines.push(match first.swapped_with {
            Some(other) => format!("It got the answer of {}. {SWAP_HINT}", self.seen.names[other]),
            None if first.difference.found.is_some_and(is_binary) => BINARY_HINT.into(),
            None => DIFFERENT_HINT.into(),
        });
        Report {
            verdict: Verdict::Different,
            lines,
        }
    }

    /// Returns the reasons why equal answers prove nothing.
    fn doubts(&self) -> Vec<String> {
        let equals_first = |other: &&'a Value| self.scales.are_within(self.noise, self.expected[0], other);
        if self.expected.iter().all(equals_first) {
            return vec!["All samples have the same answer. Add samples with other answers.".into()];
        }
        if self.seen.sharing.is_empty() {
            return vec![NO_STAGE.into()];
        }
        let unconfirmed = self.seen.sharing.iter().filter(|sharing| !sharing.is_confirmed());
        let mut lines: Vec<_> = unconfirmed.map(describe_sharing).collect();
        if !lines.is_empty() {
            lines.push(FEW_BATCHES_HINT.into());
        }
        lines
    }

    fn describe(&self, finding: &Finding<'_>, first_case: &str, second_case: &str) -> String {
        let name = &self.seen.names[finding.sample];
        if let Some(error) = finding.error {
            return format!("{name} succeeds {first_case}, but fails {second_case}: {error}");
        }
        let (expected, found) = (show(finding.difference.expected), show(finding.difference.found));
        let place = describe_place(&finding.difference);
        format!("{name} has {expected} {first_case} and {found} {second_case}{place}.")
    }

    /// Returns `None` if no answer differs only in numbers.
    fn describe_largest(&self, findings: &[Finding<'_>]) -> Option<String> {
        let numeric = findings
            .iter()
            .filter(|finding| finding.difference.size.is_finite());
        let largest = numeric.min_by(|left, right| larger_first(left, right))?;
        let (size, tolerance) = (percent(largest.difference.size), percent(self.tolerance));
        let (name, place) = (
            &self.seen.names[largest.sample],
            describe_place(&largest.difference),
        );
        Some(format!(
            "Largest difference: {size} in {name}{place}. The tolerance is {tolerance}."
        ))
    }
}

/// Returns the largest finding of the first sample.
fn first<'f, 'a>(findings: impl Iterator<Item = &'f Finding<'a>>) -> Option<&'f Finding<'a>> {
    findings.min_by(|left, right| left.sample.cmp(&right.sample).then(larger_first(left, right)))
}

fn larger_first(left: &Finding<'_>, right: &Finding<'_>) -> std::cmp::Ordering {
    right.difference.size.total_cmp(&left.difference.size)
}

fn describe_sharing(
    Sharing {
        stage,
        shared,
        requests,
    }: &Sharing,
) -> String {
    format!("Stage {stage} ran {shared} of {requests} requests together with other samples.")
}

fn describe_place(difference: &Difference<'_>) -> String {
    if difference.place.is_empty() {
        return String::new();
    }
    let steps = difference.place.iter().map(|step| match step {
        Step::Key(key) => format!(".{key}"),
        Step::Index(index) => format!("[{index}]"),
    });
    format!(", at ${}", String::from_iter(steps))
}

fn is_binary(value: &Value) -> bool {
    value.as_str().is_some_and(|text| text.starts_with(BINARY))
}

fn show(value: Option<&Value>) -> String {
    let text = match value {
        None => return "nothing".into(),
        Some(value @ Value::String(text)) if is_binary(value) => return text.clone(),
        Some(Value::Array(items)) => return format!("a list of {}", items.len()),
        Some(Value::Object(_)) => return "an object".into(),
        Some(value) if value.is_f64() => {
            Value::from(value.as_f64().map(|number| round(number, 6))).to_string()
        }
        Some(value) => value.to_string(),
    };
    match text.char_indices().nth(MAX_VALUE_CHARACTERS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}

fn percent(share: f64) -> String {
    if share > 0.0 && share < 1e-5 {
        return "less than 0.001%".into();
    }
    format!("{}%", round(share * 100.0, 2))
}

/// Keeps this number of significant digits.
fn round(number: f64, digits: usize) -> f64 {
    format!("{number:.*e}", digits - 1).parse().unwrap_or(number)
}
