//! Finds the decimal marks of a table. Pure.
//!
//! They matter for numbers such as 1.234, which is more than a thousand in some languages, and for the results. The other
//! numbers of the same column count first, then those of other columns, and then the separator of the cells.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::cells;
use super::rows::{Row, is_blank};

#[derive(Default)]
pub(super) struct Marks {
    names: Vec<String>,
    separator: u8,
    /// The user's choice.
    chosen: Option<char>,
    /// For each column, the cells whose field takes decimals.
    numbers: Vec<Sightings>,
    /// For each column, the other cells. There, 2,14 may also be a list, and 1.2 a version.
    texts: Vec<Sightings>,
    /// The mark of each column, once all rows are added.
    decided: Vec<Option<char>>,
}

#[derive(Clone, Default)]
struct Sightings {
    /// For each mark, the first number in which it cannot separate thousands.
    certain: BTreeMap<char, Example>,
    /// For each mark, the first number in which it can.
    ambiguous: BTreeMap<char, Example>,
    /// The marks that a cell has several times, as in 1,2,3.
    repeated: BTreeSet<char>,
    /// Whether a cell has a value without any mark.
    has_plain_cell: bool,
}

/// The order is that of the file.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Example {
    line: usize,
    index: usize,
    column: String,
    cell: String,
    mark: char,
}

impl Marks {
    pub(super) fn new(names: &[String], separator: u8, chosen: Option<char>) -> Self {
        Self {
            names: names.to_vec(),
            separator,
            chosen,
            numbers: vec![Sightings::default(); names.len()],
            texts: vec![Sightings::default(); names.len()],
            decided: Vec::new(),
        }
    }

    /// `takes_decimals` has an entry for each column.
    pub(super) fn add(&mut self, row: &Row, takes_decimals: &[bool]) {
        for (index, (cell, is_number)) in row.cells.iter().zip(takes_decimals).enumerate() {
            let sightings = match is_number {
                true => &mut self.numbers[index],
                false => &mut self.texts[index],
            };
            if !cell.contains('.') && !cell.contains(',') {
                sightings.has_plain_cell |= !is_blank(cell);
                continue;
            }
            let example = |mark| Example {
                line: row.line,
                index,
                column: self.names[index].clone(),
                cell: format!("{cell:.60}"),
                mark,
            };
            if let Some(mark) = cells::decimal_mark(cell) {
                sightings.certain.entry(mark).or_insert_with(|| example(mark));
            } else if let Some(mark) = cells::ambiguous_mark(cell) {
                sightings.ambiguous.entry(mark).or_insert_with(|| example(mark));
            } else {
                sightings.repeated.extend(repeated_mark(cell));
            }
        }
    }

    /// Gives each column its mark, and returns warnings for the numbers that depend on an uncertain one.
    pub(super) fn decide(&mut self) -> Vec<String> {
        let (of_table, mut warnings) = (self.of_table(), Vec::new());
        for column in &self.numbers {
            let own = column.certain.keys().next().filter(|_| column.certain.len() == 1);
            let certain = self.chosen.or(own.copied());
            self.decided.push(certain.or(of_table));
            if certain.is_some() {
                continue;
            }
            if let Some(number) = of_table.and_then(|mark| column.ambiguous.get(&mark))
                && let Some(reason) = self.reason_to_doubt(number)
            {
                warnings.push(format!(
                    "warning: {number} is sent with three decimals, but {reason}: \
                     remove the separator if it marks thousands, or confirm it with --decimal-mark {}",
                    number.mark
                ));
            } else if let (Some(point), Some(comma)) = (column.certain.get(&'.'), column.certain.get(&',')) {
                warnings.push(format!(
                    "warning: {point} and {:?} on line {} are both sent with decimals, but have different marks: \
                     check them, and use one mark",
                    comma.cell, comma.line
                ));
            }
        }
        warnings
    }

    pub(super) fn of_column(&self, index: usize) -> Option<char> {
        self.decided[index]
    }

    /// `texts` are the columns that count if no number shows a mark. An uncertain mark is named in `notes`.
    pub(super) fn for_results(&self, texts: impl Iterator<Item = usize>, notes: &mut Vec<String>) -> char {
        const CHOICE: &str = "choose with --decimal-mark . or --decimal-mark ,";
        if self.separator == b',' {
            return '.';
        }
        if let Some(number) = certain(&self.numbers).min() {
            return number.mark;
        }
        // Spreadsheets use semicolons in the languages that have decimal commas.
        let usual = if self.separator == b';' { ',' } else { '.' };
        match certain(texts.map(|index| &self.texts[index])).min() {
            Some(text) if text.mark != usual => {
                notes.push(format!(
                    "warning: the results get the decimal mark {:?} because of {text}, which may not be a number: {CHOICE}",
                    text.mark
                ));
                text.mark
            }
            _ if usual == ',' => {
                notes.push(format!(
                    "the results get decimal commas, because the table has semicolons: {CHOICE}"
                ));
                usual
            }
            _ => usual,
        }
    }

    /// Returns the mark for the columns that do not show their own.
    fn of_table(&self) -> Option<char> {
        match (self.separator, certain(&self.numbers).min()) {
            (b',', _) => Some('.'),
            (_, Some(number)) => Some(number.mark),
            (b';', None) => None,
            (_, None) => Some('.'),
        }
    }

    fn reason_to_doubt(&self, number: &Example) -> Option<String> {
        let other_in = |columns| certain(columns).filter(|it| it.mark != number.mark).min();
        if let Some(other) = other_in(&self.numbers) {
            Some(format!("{other} has another decimal mark"))
        } else if certain(&self.numbers).next().is_some() {
            None
        } else if let Some(text) = other_in(&self.texts) {
            Some(format!("{text} has another decimal mark"))
        } else if self.separator == b',' && !self.numbers[number.index].has_plain_cell {
            // This is the usual form of CSV, with a fixed number of decimals.
            None
        } else {
            Some("no other number shows the decimal mark".into())
        }
    }
}

impl fmt::Display for Example {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            cell, column, line, ..
        } = self;
        write!(formatter, "{cell:?} in the column {column:?} on line {line}")
    }
}

/// Returns the numbers that show a decimal mark, except in columns that use this mark for something else.
fn certain<'a>(columns: impl IntoIterator<Item = &'a Sightings>) -> impl Iterator<Item = &'a Example> {
    columns.into_iter().flat_map(|column| {
        let examples = column.certain.values();
        examples.filter(|example| !column.repeated.contains(&example.mark))
    })
}

fn repeated_mark(cell: &str) -> Option<char> {
    ['.', ','].into_iter().find(|&mark| {
        let has_only_digits = cell
            .chars()
            .all(|letter| letter == mark || letter.is_ascii_digit());
        has_only_digits && cell.matches(mark).count() > 1
    })
}
