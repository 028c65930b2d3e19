//! Finds the separator and the header of a table in its first rows.

use anyhow::{Result, bail, ensure};

use super::rows::{self, Dialect, Row, is_blank};
use crate::batch::schema::Schema;
use crate::batch::source::stream::Stream;

const SAMPLE_ROWS: usize = 50;
/// If several fit equally well, the last one wins, because text has it least often.
const SEPARATORS: [u8; 4] = *b"|,;\t";
/// For a table with one column, whose cells may contain any of the others. No valid row has this byte.
const NO_SEPARATOR: u8 = 0;

/// Returns the dialect and the line of the header. `line` is the user's choice.
pub(super) fn find(stream: &Stream, schema: &Schema, line: Option<usize>) -> Result<(Dialect, usize)> {
    let (mut candidates, mut failure) = (Vec::new(), None);
    // Spaces after separators change the cells if quotes follow them.
    for (separator, is_spaced) in SEPARATORS.into_iter().flat_map(|it| [(it, true), (it, false)]) {
        let dialect = Dialect {
            separator,
            has_quotes: true,
            is_spaced,
        };
        let rows = rows::read(stream, dialect)?.take(SAMPLE_ROWS + line.unwrap_or(0).min(1000));
        let mut rows = Vec::from_iter(rows.map_while(|row| row.map_err(|error| failure = Some(error)).ok()));
        // Excel reads the separator from a first line such as `sep=;`.
        rows.retain(|row| row.line > 1 || !row.cells[0].starts_with("sep="));
        candidates.extend(Candidate::new(dialect, rows, schema, line));
    }
    let Some(best) = candidates.into_iter().max_by_key(Candidate::score) else {
        match (line, failure) {
            (_, Some(error)) => bail!(error),
            (Some(line), _) => bail!("no row starts on line {line}: correct --header-line"),
            _ => bail!("it is empty: write the names of the columns, and a row for each request"),
        }
    };
    let (first, header) = (&best.rows[0], &best.rows[best.header]);
    ensure!(
        line.is_some() || best.known_names > 0 || best.is_certain(),
        "line {} ({:?}) may be the header or a title: name the line of the header, as in --header-line {}",
        first.line,
        format!("{:.60}", first.cells[..first.width()].join(", ")),
        best.rows[best.header.max(1)].line
    );
    let mut dialect = best.dialect;
    match &header.cells[1..] {
        [] => dialect.separator = NO_SEPARATOR,
        later => dialect.is_spaced |= later.iter().all(|name| name.starts_with(' ')),
    }
    Ok((dialect, header.line))
}

/// The first rows, as one separator divides them.
struct Candidate {
    dialect: Dialect,
    rows: Vec<Row>,
    /// An index in `rows`.
    header: usize,
    /// The number of the route's fields in the header.
    known_names: usize,
}

impl Candidate {
    fn new(dialect: Dialect, rows: Vec<Row>, schema: &Schema, line: Option<usize>) -> Option<Self> {
        let known = |row: &Row| row.cells.iter().filter_map(|cell| schema.field_for(cell)).count();
        let mut counts = Vec::from_iter(rows.iter().map(filled));
        counts.sort_unstable();
        let usual = *counts.get(counts.len() / 2)?;
        let first_full = rows.iter().position(|row| filled(row) >= usual)?;
        // A later cell with the name of a field is a value, unless an empty row separates it from a title.
        let mut possible =
            (0..rows.len()).filter(|&index| index <= first_full + 1 || follows_gap(&rows, index));
        let most = possible.clone().map(|index| known(&rows[index])).max()?;
        let header = match line {
            Some(line) => rows.iter().position(|row| row.line == line)?,
            None if most > 0 => possible.find(|&index| known(&rows[index]) == most)?,
            None => first_full,
        };
        Some(Self {
            dialect,
            known_names: known(&rows[header]),
            rows,
            header,
        })
    }

    fn score(&self) -> (usize, usize, usize) {
        let columns = self.rows[self.header].cells.len();
        let fitting = self.rows[self.header..]
            .iter()
            .filter(|row| columns > 1 && row.cells.len() == columns);
        (self.known_names, fitting.count(), self.rows.len())
    }

    /// Returns whether the shape of the rows is enough to show the header.
    fn is_certain(&self) -> bool {
        let (rows, header) = (&self.rows, &self.rows[self.header]);
        if self.header == 0 {
            let may_be_title = filled(header) == 1 || header.cells[0].ends_with(':');
            return !(may_be_title && rows.len() > 2 && follows_gap(rows, 1));
        }
        // Spreadsheets fill the row of a title with empty cells.
        let is_title = |row: &Row| filled(row) == 1 && (row.cells.len() > 2 || row.cells[0].starts_with('#'));
        follows_gap(rows, self.header) || rows[..self.header].iter().all(is_title)
    }
}

/// Returns whether an empty row is before a row, but not after it as in a file with doubled line ends.
fn follows_gap(rows: &[Row], index: usize) -> bool {
    let has_gap = |index: usize| {
        let previous = &rows[index - 1];
        let end = previous.line + previous.cells.concat().matches('\n').count();
        rows.get(index).is_some_and(|row| row.line > end + 1)
    };
    has_gap(index) && !has_gap(index + 1)
}

/// Counts the cells with a value. The first one always counts, because pandas and R give their index no name.
fn filled(row: &Row) -> usize {
    1 + row.cells[1..].iter().filter(|cell| !is_blank(cell)).count()
}
