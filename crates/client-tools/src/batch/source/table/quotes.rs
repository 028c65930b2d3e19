//! Decides whether quotes enclose cells or are part of their text.
//!
//! Spreadsheets quote the cells of TSV, but most other programs do not. Two stray quotes then look like a cell with line
//! breaks, and a quotation looks like a cell in quotes.

use std::io;

use super::rows::{self, Dialect, Row, is_blank};
use crate::batch::source::stream::Stream;

const CHOICE: &str = "choose with --quotes enclosing or --quotes literal";

/// Returns false if a row contradicts that quotes enclose cells, and adds the reason to `notes`.
pub(super) fn enclose_cells_of_tsv(
    stream: &Stream,
    dialect: Dialect,
    notes: &mut Vec<String>,
) -> io::Result<bool> {
    for row in rows::read(stream, dialect)? {
        match row {
            Err(_) => {
                notes.push(
                    "quotes are read as text, because some do not enclose a cell: \
                     to find those, add --quotes enclosing"
                        .into(),
                );
                return Ok(false);
            }
            // With one column, every cell with a line break would look like this.
            Ok(row) if dialect.separator == b'\t' && has_only_whole_lines(&row) => {
                notes.push(format!(
                    "warning: quotes are read as text, because they would join lines {} to {}, \
                     each of which has all cells: {CHOICE}",
                    row.line,
                    row.last_line()
                ));
                return Ok(false);
            }
            Ok(_) => {}
        }
    }
    Ok(true)
}

fn has_only_whole_lines(row: &Row) -> bool {
    let text = row.cells.join("\t");
    let is_whole = |line: &str| line.split('\t').count() == row.cells.len();
    text.contains('\n') && text.split('\n').all(is_whole)
}

/// The rows that speak for and against the reading that quotes enclose cells.
pub(super) struct Evidence {
    separator: String,
    is_tsv: bool,
    /// Whether a row shows that the program that wrote the table quotes cells.
    is_proven: bool,
    /// The first and last line of the first row that may be several.
    joined_lines: Option<(usize, usize)>,
    /// The first line with quotes that it would not need.
    unquoted_line: Option<usize>,
}

impl Evidence {
    pub(super) fn new(header: &Row, separator: u8, is_tsv: bool) -> Self {
        Self {
            separator: char::from(separator).into(),
            is_tsv,
            is_proven: header.spelling.has_quoted_cell,
            joined_lines: None,
            unquoted_line: None,
        }
    }

    pub(super) fn add(&mut self, row: &Row) {
        if self.is_proven || !row.spelling.has_quoted_cell {
            return;
        }
        let needs_quotes = row.cells.iter().any(|cell| cell.contains(['\t', '\n']));
        if row.spelling.has_doubled_quote {
            self.is_proven = true;
        } else if self.may_be_several(row) {
            self.joined_lines.get_or_insert((row.line, row.last_line()));
        } else if self.is_tsv && !needs_quotes {
            self.unquoted_line.get_or_insert(row.line);
        } else {
            self.is_proven = true;
        }
    }

    pub(super) fn warning(&self) -> Option<String> {
        if self.is_proven {
            return None;
        }
        if let Some((first, last)) = self.joined_lines {
            return Some(format!(
                "warning: quotes join lines {first} to {last} into one row, but each line may be a row: {CHOICE}"
            ));
        }
        let line = self.unquoted_line?;
        Some(format!(
            "warning: quotes around cells are removed, first on line {line}, but they may be part of the text: {CHOICE}"
        ))
    }

    /// Returns whether a row has several lines, each of which has all cells or is empty.
    fn may_be_several(&self, row: &Row) -> bool {
        let text = row.cells.join(&self.separator);
        let is_whole = |line: &str| line.split(&self.separator).count() == row.cells.len();
        match Vec::from_iter(text.split('\n'))[..] {
            [first, ref middle @ .., last] => {
                is_whole(first)
                    && is_whole(last)
                    && middle.iter().all(|line| is_whole(line) || is_blank(line))
            }
            _ => false,
        }
    }
}
