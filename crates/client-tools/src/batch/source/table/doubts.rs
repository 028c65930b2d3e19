//! Warns of rows and cells that are valid, but may mean something other than what is sent. Pure.

use std::collections::BTreeMap;

use encoding_rs::Encoding;

use super::cells;
use super::rows::Row;
use crate::batch::schema::Field;

pub(super) struct Doubts {
    /// The number of cells in the header, including empty ones at its end.
    columns: usize,
    /// The encoding of the file, if it accepts any bytes.
    code_page: Option<&'static Encoding>,
    /// The last line of the previous row.
    previous_line: usize,
    /// The first empty line between the rows of a single column.
    empty_line: Option<usize>,
    /// Whether some rows have no empty line between them, unlike in a file with doubled line ends.
    has_adjacent_rows: bool,
    /// Whether the first row follows a carriage return alone.
    uses_lone_cr: Option<bool>,
    /// Only the first warning of each kind.
    warnings: BTreeMap<Kind, String>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Encoding,
    ExtraCell,
    Tab,
    LineEnd,
    /// Has the index of the column.
    Union(usize),
}

impl Doubts {
    pub(super) fn new(header: &Row, encoding: Option<&'static Encoding>) -> Self {
        Self {
            columns: header.cells.len(),
            code_page: encoding.filter(|encoding| encoding.is_single_byte()),
            previous_line: header.last_line(),
            empty_line: None,
            has_adjacent_rows: false,
            uses_lone_cr: None,
            warnings: BTreeMap::new(),
        }
    }

    pub(super) fn add_row(&mut self, row: &Row) {
        if let Some(encoding) = self.code_page
            && let Some(cell) = row.cells.iter().find(|cell| was_utf8(cell, encoding))
        {
            self.warn(Kind::Encoding, row, || {
                format!(
                    "has {:?}, which looks like UTF-8 that is read as {}: \
                     remove --encoding, and save the whole file as UTF-8",
                    format!("{cell:.60}"),
                    encoding.name()
                )
            });
        }
        if row.cells.len() > self.columns {
            self.warn(Kind::ExtraCell, row, || {
                "has more separators than the header, so its values may be in the wrong columns: \
                 enclose text and numbers that contain the separator in quotes, or remove it from the end of the row"
                    .into()
            });
        }
        if self.columns == 1 {
            self.add_single_cell(row);
        }
    }

    pub(super) fn add_cell(&mut self, row: &Row, index: usize, name: &str, field: &Field) {
        let cell = &row.cells[index];
        if let Some(other) = cells::other_reading(cell, field) {
            self.warn(Kind::Union(index), row, || {
                format!(
                    "has {:?} in the column {name:?}, which is sent as text, although its field also accepts {other}: \
                     to send {other}, use JSON lines, or remove `str` from the type of the field",
                    format!("{cell:.60}")
                )
            });
        }
    }

    pub(super) fn warnings(self) -> impl Iterator<Item = String> {
        let empty = self.empty_line.filter(|_| self.has_adjacent_rows).map(|line| {
            format!(
                "warning: empty cells of the only column are skipped and get no result, first on line {line}: \
                 delete them, or add a column such as an ID"
            )
        });
        self.warnings.into_values().chain(empty)
    }

    /// With one column, the number of cells cannot show that a row is divided wrongly.
    fn add_single_cell(&mut self, row: &Row) {
        if row.cells[0].trim().contains('\t') && !row.spelling.has_quoted_cell {
            self.warn(Kind::Tab, row, || {
                "has a tab, which is sent as text, because the header has one name: \
                 give each column a name, or enclose the cell in quotes"
                    .into()
            });
        }
        let follows_lone_cr = row.spelling.follows_lone_cr;
        if *self.uses_lone_cr.get_or_insert(follows_lone_cr) != follows_lone_cr {
            self.warn(Kind::LineEnd, row, || {
                "follows another kind of line end than the first row, so a carriage return may have divided a cell: \
                 remove it, or enclose the cell in quotes"
                    .into()
            });
        }
        let next_line = self.previous_line + 1;
        if row.line == next_line {
            self.has_adjacent_rows = true;
        } else {
            self.empty_line.get_or_insert(next_line);
        }
        self.previous_line = row.last_line();
    }

    /// `problem` continues a sentence about the row.
    fn warn(&mut self, kind: Kind, row: &Row, problem: impl FnOnce() -> String) {
        let warning = || format!("warning: {} {}", row.position(), problem());
        self.warnings.entry(kind).or_insert_with(warning);
    }
}

/// Returns whether the bytes of a cell are also UTF-8 with other letters, which is rare by chance.
fn was_utf8(cell: &str, encoding: &'static Encoding) -> bool {
    let (bytes, _, has_errors) = encoding.encode(cell);
    !has_errors && !bytes.is_ascii() && str::from_utf8(&bytes).is_ok()
}
