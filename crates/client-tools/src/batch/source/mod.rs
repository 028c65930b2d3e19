//! Reads the requests from JSON lines, a `table` or a `directory`. Each pass starts at the first request.

mod directory;
mod stream;
mod table;

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use mosec_files::formats::TABLE_ADVICE;
use mosec_files::json_lines::{self, ReadError, Reader, Record};

use self::directory::Directory;
use self::stream::Stream;
use self::table::Table;
use super::schema::Schema;
use super::settings::{Format, Settings};

/// One request.
#[derive(Debug, Default)]
pub(super) struct Item {
    /// The line on which it starts, or the number of its file.
    pub(super) line: usize,
    /// The body, on one line. It is empty for a file.
    pub(super) json: String,
    /// The row of a table.
    pub(super) cells: Vec<String>,
    pub(super) file: Option<InputFile>,
}

#[derive(Debug)]
pub(super) struct InputFile {
    /// The path within the directory, as text.
    pub(super) name: String,
    pub(super) path: PathBuf,
}

/// Only one may be in use at a time, because they share the position in the file.
pub(super) type Items<'a> = Box<dyn Iterator<Item = Result<Item, ReadError>> + 'a>;

pub(super) enum Source {
    Lines(Stream),
    Table(Box<Table>),
    Directory(Directory),
}

impl Source {
    /// Finds the format of a file, and adds its assumptions to `notes`. `format` overrides the name of the file.
    pub(super) fn of_file(
        settings: &Settings,
        format: Option<Format>,
        schema: &Schema,
        notes: &mut Vec<String>,
    ) -> Result<Self> {
        let stream = Stream::open(&settings.input, settings.encoding)?;
        let (mut start, named) = (Vec::new(), Format::of_name(&settings.input));
        let read = Reader::new(stream.read()?)
            .take(2)
            .try_for_each(|record| record.map(|it| start.push(it)));
        // JSON lines may have any name, but a string may also be the header of a single column.
        let is_json = start.first().is_some_and(|first| {
            first.json.starts_with(['{', '[']) || (read.is_ok() && !first.json.starts_with('"'))
        });
        if let Some(Format::Csv | Format::Tsv) = format.or(named.filter(|_| !is_json)) {
            let table = Table::open(stream, settings, schema, notes)?;
            return Ok(Self::Table(Box::new(table)));
        }
        ensure!(
            settings.fields.is_empty() && settings.header_line.is_none(),
            "--field and --header-line do not apply to JSON lines: remove them, or {TABLE_ADVICE}"
        );
        ensure!(
            settings.quotes.is_none(),
            "--quotes does not apply to JSON lines: remove it, or {TABLE_ADVICE}"
        );
        let warning = start
            .first()
            .and_then(|first| suspect(&first.json, start.len() == 1, format.or(named)));
        notes.extend(warning.map(|text| format!("warning: {text}")));
        Ok(Self::Lines(stream))
    }

    /// Writes the names of the files to `list`, unless an interrupted command continues with its list.
    pub(super) fn of_directory(
        settings: &Settings,
        list: &Path,
        continues: bool,
        notes: &mut Vec<String>,
    ) -> Result<Self> {
        ensure!(
            settings.from.is_none() && settings.encoding.is_none() && settings.header_line.is_none(),
            "each file of a directory is sent unchanged: remove --from, --encoding and --header-line"
        );
        ensure!(
            settings.quotes.is_none(),
            "each file of a directory is sent unchanged: remove --quotes"
        );
        Directory::open(settings, list, continues, notes).map(Self::Directory)
    }

    pub(super) fn items(&self) -> Result<Items<'_>> {
        match self {
            Self::Lines(stream) => Ok(Box::new(Reader::new(stream.read()?).map(move |record| {
                let Record { line, json } = record?;
                if stream.encoding.is_some() && json.contains(char::REPLACEMENT_CHARACTER) {
                    let message = format!("line {line} has bytes of another encoding: correct --encoding");
                    return Err(ReadError::Invalid { line, message });
                }
                Ok(Item {
                    line,
                    json: json_lines::on_one_line(&json),
                    ..Item::default()
                })
            }))),
            Self::Table(table) => table.items(),
            Self::Directory(directory) => directory.items(),
        }
    }

    /// Returns whether a program has written to the file since it was opened.
    pub(super) fn has_changed(&self) -> bool {
        match self {
            Self::Lines(stream) => stream.has_changed(),
            Self::Table(table) => table.has_changed(),
            Self::Directory(_) => false,
        }
    }

    /// Returns the word for one request.
    pub(super) fn unit(&self) -> &'static str {
        match self {
            Self::Lines(_) => "line",
            Self::Table(_) => "row",
            Self::Directory(_) => "file",
        }
    }
}

/// Returns a warning for valid JSON lines that probably have another format.
fn suspect(first: &str, is_alone: bool, declared: Option<Format>) -> Option<&'static str> {
    let fields = json_lines::fields(first).unwrap_or_default();
    if is_alone && first.starts_with('[') {
        Some("the input is one array, and so one request: convert a list of requests with `jq -c '.[]'`")
    } else if fields.contains_key("custom_id") && fields.contains_key("body") {
        Some("each whole line is sent as a body: convert a file in OpenAI's format with `jq -c .body`")
    } else if !is_alone && declared.is_none() && first.starts_with('"') {
        Some("the first line is sent as a JSON string: if it is the header of a table, add --from csv")
    } else if matches!(declared, Some(Format::Csv | Format::Tsv)) && !first.starts_with(['{', '[']) {
        Some("the first line is sent as a JSON value: if it is the header of a table, add --from csv")
    } else {
        None
    }
}
