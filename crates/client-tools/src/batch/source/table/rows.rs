//! Splits a table into rows of cells.
//!
//! The `csv` crate accepts any text, so one stray quote would turn all later rows into one cell. It also leaves empty
//! lines out of the position of a row. [`Checked`] therefore passes it one row at a time.

use std::io::{self, BufReader, Cursor, Read};

use crate::batch::source::stream::Stream;

/// The largest request that a cluster accepts.
const MAX_ROW_BYTES: usize = 64 << 20;
const BOM: &[u8] = "\u{feff}".as_bytes();

#[derive(Clone, Copy)]
pub(super) struct Dialect {
    pub(super) separator: u8,
    /// If false, quotes are ordinary text.
    pub(super) has_quotes: bool,
    /// Whether spaces follow the separators.
    pub(super) is_spaced: bool,
}

pub(super) struct Row {
    pub(super) line: usize,
    /// The number that a spreadsheet shows, for which line breaks in cells do not count.
    pub(super) number: usize,
    pub(super) cells: Vec<String>,
    pub(super) spelling: Spelling,
}

/// Facts about the text of a row that its cells do not show.
#[derive(Clone, Copy, Default)]
pub(super) struct Spelling {
    pub(super) has_quoted_cell: bool,
    pub(super) has_doubled_quote: bool,
    /// Whether the previous line ends with a carriage return alone.
    pub(super) follows_lone_cr: bool,
}

impl Row {
    pub(super) fn position(&self) -> String {
        if self.number == self.line {
            format!("line {}", self.line)
        } else {
            format!("line {} (row {} in a spreadsheet)", self.line, self.number)
        }
    }

    pub(super) fn last_line(&self) -> usize {
        self.line + self.cells.concat().matches('\n').count()
    }

    /// Returns the number of cells up to the last one with a value.
    pub(super) fn width(&self) -> usize {
        self.cells
            .iter()
            .rposition(|cell| !is_blank(cell))
            .map_or(0, |last| last + 1)
    }
}

pub(super) fn is_blank(cell: &str) -> bool {
    // DOS marks the end of a file with this character.
    matches!(cell.trim(), "" | "\u{1a}")
}

/// Returns the rows that have a value. Must not be used after an error.
pub(super) fn read(stream: &Stream, dialect: Dialect) -> io::Result<impl Iterator<Item = io::Result<Row>>> {
    Ok(read_all(stream, dialect)?.filter(|row| !matches!(row, Ok(row) if row.width() == 0)))
}

/// Like [`read`], but also returns the rows whose cells are all blank.
pub(super) fn read_all(
    stream: &Stream,
    dialect: Dialect,
) -> io::Result<impl Iterator<Item = io::Result<Row>>> {
    let mut reader = csv::ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .delimiter(dialect.separator)
        .quoting(dialect.has_quotes)
        .from_reader(Checked {
            bytes: BufReader::new(stream.read()?).bytes(),
            dialect,
            is_decoded: stream.encoding.is_some(),
            row: Cursor::default(),
            row_line: 1,
            row_number: 0,
            line: 1,
            is_after_cr: false,
            spelling: Spelling::default(),
        });
    let mut record = csv::StringRecord::new();
    let rows = std::iter::from_fn(move || match reader.read_record(&mut record) {
        Ok(false) => None,
        Ok(true) => Some(Ok(Row {
            line: reader.get_ref().row_line,
            number: reader.get_ref().row_number,
            cells: record.iter().map(String::from).collect(),
            spelling: reader.get_ref().spelling,
        })),
        Err(error) => Some(Err(io::Error::other(error.to_string()))),
    });
    Ok(rows)
}

/// Checks the quotes and the encoding of each row, and converts its line ends to `\n`.
struct Checked {
    bytes: io::Bytes<BufReader<Box<dyn Read>>>,
    dialect: Dialect,
    is_decoded: bool,
    row: Cursor<Vec<u8>>,
    row_line: usize,
    row_number: usize,
    /// The line of the next byte.
    line: usize,
    is_after_cr: bool,
    spelling: Spelling,
}

/// A position in a cell.
#[derive(Clone, Copy, PartialEq)]
enum Place {
    Start,
    Plain,
    InQuotes,
    AfterQuote,
}

impl Checked {
    /// Returns no bytes at the end of the file.
    fn next_row(&mut self) -> io::Result<Vec<u8>> {
        const QUOTE: &str = "has a cell that starts with a quote, but does not end with one: \
            enclose the cell in quotes, and write each quote inside it twice. \
            If all quotes of the file are part of the text, add --quotes literal";
        let (mut row, mut place) = (Vec::new(), Place::Start);
        self.row_line = self.line;
        self.spelling = Spelling {
            follows_lone_cr: self.is_after_cr,
            ..Spelling::default()
        };
        while let Some(byte) = self.bytes.next().transpose()? {
            if std::mem::replace(&mut self.is_after_cr, byte == b'\r') && byte == b'\n' {
                self.spelling.follows_lone_cr &= !row.is_empty();
                continue;
            }
            let byte = if byte == b'\r' { b'\n' } else { byte };
            self.line += usize::from(byte == b'\n');
            place = match (place, byte) {
                (Place::InQuotes, b'"') => Place::AfterQuote,
                (Place::InQuotes, _) => Place::InQuotes,
                (Place::Start, b'"') if self.dialect.has_quotes => {
                    self.spelling.has_quoted_cell = true;
                    Place::InQuotes
                }
                (Place::AfterQuote, b'"') => {
                    self.spelling.has_doubled_quote = true;
                    Place::InQuotes
                }
                (Place::Start, b' ') if self.dialect.is_spaced => continue,
                (_, b'\n') => break,
                _ if byte == self.dialect.separator => Place::Start,
                (Place::AfterQuote, _) => return Err(self.error(QUOTE)),
                _ => Place::Plain,
            };
            row.push(byte);
            if row.len() == BOM.len() && row == BOM {
                (row, place) = (Vec::new(), Place::Start);
            } else if row.len() > MAX_ROW_BYTES {
                return Err(self.error("has more than 64 MiB: look for a quote that is not closed"));
            }
        }
        if place == Place::InQuotes {
            return Err(self.error(QUOTE));
        }
        if !row.is_empty() || self.line > self.row_line {
            row.push(b'\n');
        }
        Ok(row)
    }

    fn check_encoding(&self, row: &[u8]) -> io::Result<()> {
        let problem = match str::from_utf8(row) {
            Err(error) => format!("the byte {:#04X}, which is not UTF-8", row[error.valid_up_to()]),
            Ok(text) if text.contains('\0') => "a null byte".into(),
            Ok(text) if self.is_decoded && text.contains(char::REPLACEMENT_CHARACTER) => {
                "bytes of another encoding".into()
            }
            Ok(_) => return Ok(()),
        };
        Err(self.error(&format!(
            "has {problem}: save the file as \"CSV UTF-8\", or name its encoding, \
             such as --encoding windows-1252 for Excel in Western languages"
        )))
    }

    fn error(&self, text: &str) -> io::Error {
        io::Error::other(format!("the row on line {} {text}", self.row_line))
    }
}

impl Read for Checked {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.row.position() == self.row.get_ref().len() as u64 {
            let row = self.next_row()?;
            self.check_encoding(&row)?;
            // Excel hides a first line that names the separator.
            self.row_number += usize::from(self.row_line > 1 || !row.starts_with(b"sep="));
            self.row = Cursor::new(row);
        }
        self.row.read(buffer)
    }
}
