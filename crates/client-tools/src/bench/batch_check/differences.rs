//! Measures the differences between two answers. Pure.

use std::collections::{BTreeSet, HashMap};
use std::ops::ControlFlow;

use serde_json::Value;

/// The smallest normal number of float16. Smaller ones have few digits.
const MIN_SCALE: f64 = 1.0 / 16384.0;
/// A short array may hold numbers of several kinds. One that is always this many times smaller has its own scale.
const MAX_MIXED_LENGTH: usize = 16;
const OTHER_KIND_FACTOR: f64 = 20.0;

/// One of the keys and indexes that lead to a value in an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Step<'a> {
    Key(&'a str),
    Index(usize),
}

/// The keys of a place, without its indexes.
pub(super) type Field = Vec<String>;

#[derive(Debug, Clone)]
pub(super) struct Difference<'a> {
    /// A share of the size of the numbers. Infinite for all other values, because rounding cannot explain them.
    pub(super) size: f64,
    pub(super) place: Vec<Step<'a>>,
    /// `None` if only the other answer has this key.
    pub(super) expected: Option<&'a Value>,
    pub(super) found: Option<&'a Value>,
}

/// The typical size of the numbers at each place.
///
/// The rounding error of a number near zero is as large as that of its neighbors. The upper quartile is their typical
/// size, because a mask or another outlier would raise the mean and hide all differences.
#[derive(Default)]
pub(super) struct Scales<'a> {
    typical: HashMap<Vec<Step<'a>>, f64>,
    /// The largest size at each last index of an array.
    columns: HashMap<Vec<Step<'a>>, HashMap<usize, f64>>,
}

impl<'a> Scales<'a> {
    pub(super) fn new(values: &[&'a Value]) -> Self {
        let mut sizes: HashMap<_, Vec<f64>> = HashMap::new();
        let mut columns: HashMap<_, HashMap<usize, f64>> = HashMap::new();
        for value in values {
            visit_leaves(value, &mut Vec::new(), &mut |place, leaf| {
                if let Some(number) = leaf.as_f64().filter(|&number| leaf.is_f64() && number != 0.0) {
                    let array = array_of(place).to_vec();
                    if let Some(&Step::Index(column)) = place.last() {
                        let largest = columns
                            .entry(array.clone())
                            .or_default()
                            .entry(column)
                            .or_default();
                        *largest = largest.max(number.abs());
                    }
                    sizes.entry(array).or_default().push(number.abs());
                }
            });
        }
        let mut typical = HashMap::new();
        for (array, mut numbers) in sizes {
            numbers.sort_by(f64::total_cmp);
            typical.insert(array, numbers[(numbers.len() - 1) * 3 / 4]);
        }
        Self { typical, columns }
    }

    /// Calls `visit` for each place with unequal values, until it breaks.
    pub(super) fn visit_differences(
        &self,
        expected: &'a Value,
        found: &'a Value,
        mut visit: impl FnMut(Difference<'a>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        self.walk(Some(expected), Some(found), &mut Vec::new(), &mut visit)
    }

    /// Returns the first of the largest differences.
    pub(super) fn largest(&self, expected: &'a Value, found: &'a Value) -> Option<Difference<'a>> {
        let mut largest: Option<Difference<'a>> = None;
        let _ = self.visit_differences(expected, found, |difference| {
            if largest.as_ref().is_none_or(|other| difference.size > other.size) {
                largest = Some(difference);
            }
            ControlFlow::Continue(())
        });
        largest
    }

    pub(super) fn are_within(&self, limit: f64, expected: &'a Value, found: &'a Value) -> bool {
        let flow = self.visit_differences(expected, found, |difference| match difference.size <= limit {
            true => ControlFlow::Continue(()),
            false => ControlFlow::Break(()),
        });
        flow.is_continue()
    }

    fn walk(
        &self,
        expected: Option<&'a Value>,
        found: Option<&'a Value>,
        place: &mut Vec<Step<'a>>,
        visit: &mut dyn FnMut(Difference<'a>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        match (expected, found) {
            (Some(Value::Object(left)), Some(Value::Object(right))) => {
                for key in BTreeSet::from_iter(left.keys().chain(right.keys())) {
                    place.push(Step::Key(key));
                    self.walk(left.get(key), right.get(key), place, visit)?;
                    place.pop();
                }
            }
            (Some(Value::Array(left)), Some(Value::Array(right))) if left.len() == right.len() => {
                for (index, (left, right)) in left.iter().zip(right).enumerate() {
                    place.push(Step::Index(index));
                    self.walk(Some(left), Some(right), place, visit)?;
                    place.pop();
                }
            }
            _ if expected == found => {}
            _ => {
                let size = self.size(expected, found, place);
                // It is zero for 1 and 1.0.
                if size > 0.0 {
                    visit(Difference {
                        size,
                        place: place.clone(),
                        expected,
                        found,
                    })?;
                }
            }
        }
        ControlFlow::Continue(())
    }

    fn size(&self, expected: Option<&Value>, found: Option<&Value>, place: &[Step<'a>]) -> f64 {
        // Two integers must be equal, because they may be classes or tokens.
        let has_float = expected.is_some_and(Value::is_f64) || found.is_some_and(Value::is_f64);
        match (expected.and_then(Value::as_f64), found.and_then(Value::as_f64)) {
            (Some(left), Some(right)) if has_float => {
                (left - right).abs() / left.abs().max(right.abs()).max(self.scale(place)).max(MIN_SCALE)
            }
            _ => f64::INFINITY,
        }
    }

    fn scale(&self, place: &[Step<'a>]) -> f64 {
        let typical = self.typical.get(array_of(place)).copied().unwrap_or(0.0);
        if let Some(Step::Index(column)) = place.last()
            && let Some(columns) = self.columns.get(array_of(place))
            && columns.len() <= MAX_MIXED_LENGTH
            && let Some(&largest) = columns.get(column)
            && largest * OTHER_KIND_FACTOR < typical
        {
            return largest;
        }
        typical
    }
}

/// Calls `visit` for all values that contain no others.
pub(super) fn visit_leaves<'a>(
    value: &'a Value,
    place: &mut Vec<Step<'a>>,
    visit: &mut dyn FnMut(&[Step<'a>], &'a Value),
) {
    match value {
        Value::Object(entries) => {
            for (key, item) in entries {
                place.push(Step::Key(key));
                visit_leaves(item, place, visit);
                place.pop();
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                place.push(Step::Index(index));
                visit_leaves(item, place, visit);
                place.pop();
            }
        }
        _ => visit(place, value),
    }
}

/// Removes some fields from a value. `field`: that of the value itself.
pub(super) fn remove_fields(value: &mut Value, field: &mut Field, is_ignored: &dyn Fn(&Field) -> bool) {
    match value {
        Value::Object(entries) => entries.retain(|key, item| {
            field.push(key.clone());
            let is_kept = !is_ignored(field);
            remove_fields(item, field, is_ignored);
            field.pop();
            is_kept
        }),
        Value::Array(items) => {
            for item in items {
                remove_fields(item, field, is_ignored);
            }
        }
        _ => {}
    }
}

pub(super) fn keys_of<'a>(place: &[Step<'a>]) -> impl Iterator<Item = &'a str> {
    place.iter().filter_map(|step| match *step {
        Step::Key(key) => Some(key),
        Step::Index(_) => None,
    })
}

/// Removes the indexes at the end, so that all numbers of a vector or a matrix have the same result.
fn array_of<'p, 'a>(mut place: &'p [Step<'a>]) -> &'p [Step<'a>] {
    while let [rest @ .., Step::Index(_)] = place {
        place = rest;
    }
    place
}
