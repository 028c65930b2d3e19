//! Finds the separator and the header of a table in its first rows.

use anyhow::{Result, bail, ensure};

use super::cells::is_number;
use super::rows::{self, Dialect, Row, is_blank};
use crate::batch::schema::Schema;
use crate::batch::settings::{Format, Quotes, Settings};
use crate::batch::source::stream::Stream;

const SAMPLE_ROWS: usize = 50;
/// If several fit equally well, the last one wins, because text has it least often.
const SEPARATORS: [u8; 4] = *b"|,;\t";
/// For a table with one column, whose cells may contain any of the others. No valid row has this byte.
pub(super) const NO_SEPARATOR: u8 = 0;

/// Returns the dialect and the line of the header. If the rows have another reading, it adds a warning to `notes`.
pub(super) fn find(
    stream: &Stream,
    schema: &Schema,
    settings: &Settings,
    notes: &mut Vec<String>,
) -> Result<(Dialect, usize)> {
    let (mut candidates, mut failure, line) = (Vec::new(), None, settings.header_line);
    let is_tsv = settings.input_format() == Some(Format::Tsv);
    let declared = declared_separator(stream)?.or(is_tsv.then_some(b'\t'));
    let unusual = declared.filter(|separator| !SEPARATORS.contains(separator));
    let separators = SEPARATORS.into_iter().chain(unusual);
    // Spaces after separators change the cells if quotes follow them.
    for (separator, is_spaced) in separators.flat_map(|it| [(it, true), (it, false)]) {
        let dialect = Dialect {
            separator,
            has_quotes: settings.quotes != Some(Quotes::Literal),
            is_spaced,
        };
        let rows = rows::read(stream, dialect)?.take(SAMPLE_ROWS + line.unwrap_or(0).min(1000));
        let mut rows = Vec::from_iter(rows.map_while(|row| row.map_err(|error| failure = Some(error)).ok()));
        rows.retain(|row| row.line > 1 || !row.cells[0].starts_with("sep="));
        candidates.extend(Candidate::new(dialect, rows, schema, line));
    }
    let Some(best) = candidates.iter().max_by_key(|it| it.score(declared)) else {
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
        excerpt(first),
        best.rows[best.header.max(1)].line
    );
    if line.is_none() {
        notes.extend(best.check_title(schema)?);
        notes.extend(best.check_names(schema, &candidates));
    }
    notes.extend(best.check_separator(declared, &candidates));
    let mut dialect = best.dialect;
    match &header.cells[1..] {
        [] => dialect.separator = NO_SEPARATOR,
        later => dialect.is_spaced |= later.iter().all(|name| name.starts_with(' ')),
    }
    if dialect.is_spaced {
        notes.push(
            "spaces at the start of cells are removed, because they follow the separators: \
             to keep them, enclose the cell in quotes"
                .into(),
        );
    }
    Ok((dialect, header.line))
}

/// Returns the separator of a first line such as `sep=;`, which Excel understands.
fn declared_separator(stream: &Stream) -> Result<Option<u8>> {
    let whole_lines = Dialect {
        separator: NO_SEPARATOR,
        has_quotes: false,
        is_spaced: false,
    };
    let Some(Ok(first)) = rows::read(stream, whole_lines)?.next() else {
        return Ok(None);
    };
    let named = first.cells[0]
        .strip_prefix("sep=")
        .and_then(|rest| rest.bytes().next());
    let is_usable = |byte: &u8| *byte == b'\t' || (byte.is_ascii_punctuation() && *byte != b'"');
    Ok(named.filter(|byte| first.line == 1 && is_usable(byte)))
}

/// The first rows, as one separator divides them.
struct Candidate {
    dialect: Dialect,
    rows: Vec<Row>,
    /// An index in `rows`.
    header: usize,
    /// The number of the route's fields in the header.
    known_names: usize,
    /// The line of a later and wider row that has as many of the route's fields.
    rival_line: Option<usize>,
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
        let has_rival = header < first_full && known(&rows[first_full]) == most;
        Some(Self {
            rival_line: has_rival.then_some(rows[first_full].line),
            dialect,
            known_names: known(&rows[header]),
            rows,
            header,
        })
    }

    fn score(&self, declared: Option<u8>) -> (usize, usize, bool, usize) {
        let is_declared = declared == Some(self.dialect.separator) && self.fitting_rows() > 0;
        (
            self.known_names,
            self.fitting_rows(),
            is_declared,
            self.rows.len(),
        )
    }

    /// Counts the rows that the separator divides as it divides the header.
    fn fitting_rows(&self) -> usize {
        let columns = self.rows[self.header].cells.len();
        let fitting = self.rows[self.header..]
            .iter()
            .filter(|row| columns > 1 && row.cells.len() == columns);
        fitting.count()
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

    /// Returns a warning if a row above the header may be the real one. Fails if the rows below confirm this.
    fn check_title(&self, schema: &Schema) -> Result<Option<String>> {
        let (header, below) = (&self.rows[self.header], &self.rows[self.header + 1..]);
        let is_known = |cell: &String| schema.field_for(cell).is_some();
        let has_gap = self.header > 0 && follows_gap(&self.rows, self.header);
        let may_be_header = |row: &&Row| {
            let is_label = row.cells[0].ends_with(':');
            let is_lone_title = filled(row) == 1 && self.header == 1 && has_gap;
            let is_wide = filled(row) >= filled(header) && !is_lone_title;
            let is_attached = filled(row) > 1 && !has_gap;
            !is_label && (is_wide || is_attached || row.cells.iter().any(is_known))
        };
        let Some(title) = self.rows[..self.header].iter().find(may_be_header) else {
            return Ok(None);
        };
        let (line, shown) = (title.line, excerpt(title));
        let mut names = header.cells.iter().enumerate();
        if let Some((_, name)) = names.find(|(index, name)| is_known(name) && has_cell(below, *index, name))
            && filled(header) > 1
            && filled(title) >= filled(header)
        {
            bail!(
                "line {} has {name:?}, which is a field of the route, but also a value of later rows: \
                 if line {line} ({shown:?}) is the header, rename one of its columns. \
                 Otherwise, add --header-line {0}",
                header.line
            );
        }
        Ok(Some(format!(
            "warning: line {line} ({shown:?}) is skipped as a title, but may be the header: \
             choose with --header-line {line} or --header-line {}",
            header.line
        )))
    }

    /// Returns a warning if the header may be a title or a row of values.
    fn check_names(&self, schema: &Schema, all: &[Self]) -> Option<String> {
        let (header, below) = (&self.rows[self.header], &self.rows[self.header + 1..]);
        let (line, shown) = (header.line, excerpt(header));
        if self.known_names > 0 {
            let mut equals = all.iter().filter(|other| other.known_names == self.known_names);
            let rival = equals.find_map(|other| other.rival_line)?;
            return Some(format!(
                "warning: line {line} ({shown:?}) is the header, but may be a title: \
                 choose with --header-line {line} or --header-line {rival}"
            ));
        }
        let mut names = header
            .cells
            .iter()
            .enumerate()
            .filter(|(_, name)| !is_blank(name));
        let reason = if names.any(|(index, name)| is_number(name) || has_cell(below, index, name)) {
            "it looks like a row of values"
        } else if schema.fields.keys().any(|name| name != "model") {
            "it names no field of the route"
        } else {
            return None;
        };
        Some(format!(
            "warning: line {line} ({shown:?}) is the header and gets no result, but {reason}: \
             add a line with the names of the columns, or confirm it with --header-line {line}"
        ))
    }

    /// Returns a warning if another separator fits as well, or if the file states another one.
    fn check_separator(&self, declared: Option<u8>, all: &[Self]) -> Option<String> {
        let (header, separator) = (&self.rows[self.header], self.dialect.separator);
        if header.cells.len() == 1 || header.spelling.has_quoted_cell || declared == Some(separator) {
            return None;
        }
        let fits_as_well = |other: &&Self| {
            other.dialect.separator != separator
                && other.known_names == self.known_names
                && other.rows[other.header].line == header.line
                && other.fitting_rows() == other.rows.len() - other.header
        };
        let rival = all.iter().find(fits_as_well).map(|other| other.dialect.separator);
        let rival = rival.or(declared.filter(|_| self.known_names < filled(header)))?;
        Some(format!(
            "warning: the cells are separated at {:?}, but the separator may be {:?}: \
             to show it, enclose each name on line {} in quotes",
            char::from(separator),
            char::from(rival),
            header.line
        ))
    }
}

/// Returns whether an empty row is before a row, but not after it as in a file with doubled line ends.
fn follows_gap(rows: &[Row], index: usize) -> bool {
    let has_gap = |index: usize| {
        let end = rows[index - 1].last_line();
        rows.get(index).is_some_and(|row| row.line > end + 1)
    };
    has_gap(index) && !has_gap(index + 1)
}

fn has_cell(rows: &[Row], index: usize, text: &str) -> bool {
    rows.iter()
        .any(|row| row.cells.get(index).is_some_and(|cell| cell == text))
}

fn excerpt(row: &Row) -> String {
    format!("{:.60}", row.cells[..row.width()].join(", "))
}

/// Counts the cells with a value. The first one always counts, because pandas and R give their index no name.
fn filled(row: &Row) -> usize {
    1 + row.cells[1..].iter().filter(|cell| !is_blank(cell)).count()
}
