//! Arranges requests and results as the cells of a table that a spreadsheet can open.

use std::io::Write;

use anyhow::Result;
use indexmap::{IndexMap, IndexSet};
use mosec_files::json_lines::fields;
use serde_json::value::RawValue;

use crate::batch::settings::{Format, Settings};
use crate::batch::source::{Item, Source};

/// Results with more different fields, such as counts of words, stay JSON in one column.
const MAX_RESULT_COLUMNS: usize = 200;
/// The limit of Excel.
const MAX_COLUMNS: usize = 16_384;
/// Deeper values and longer lists stay JSON in one cell.
const MAX_DEPTH: usize = 4;
const MAX_LIST: usize = 10;

/// The cells of a row, by the names of their columns.
pub(super) type Cells = IndexMap<String, String>;
pub(super) type Rows<'a> = Box<dyn Iterator<Item = Result<Cells>> + 'a>;

#[derive(Clone, Copy)]
pub(super) struct Sheet {
    pub(super) separator: u8,
    has_decimal_comma: bool,
    depth: usize,
}

impl Sheet {
    /// Follows the conventions of the input, which are those of the user's spreadsheet.
    pub(super) fn new(settings: &Settings, source: &Source, format: Format, notes: &mut Vec<String>) -> Self {
        let separator = match source {
            _ if format == Format::Tsv => b'\t',
            Source::Table(table) if table.has_semicolons() => b';',
            _ => b',',
        };
        let mark = match (settings.decimal_mark, source) {
            (Some(mark), _) => mark,
            (None, Source::Table(table)) => table.decimal_mark_for_results(notes),
            (None, _) => '.',
        };
        Self {
            separator,
            has_decimal_comma: mark == ',',
            depth: MAX_DEPTH,
        }
    }

    pub(super) fn request(self, source: &Source, item: &Item) -> Cells {
        let cells = match (source, &item.file) {
            (_, Some(file)) => vec![("file".into(), file.name.clone())],
            (Source::Table(table), _) => table.names.iter().cloned().zip(item.cells.clone()).collect(),
            _ => match members(&item.json) {
                Some(members) => Vec::from_iter(
                    members
                        .into_iter()
                        .map(|(name, value)| (name, self.text(value.get()))),
                ),
                None => vec![("input".into(), self.text(&item.json))],
            },
        };
        let rename = |name: String| match group(&name) != Group::Request || name.starts_with("input.") {
            true => format!("input.{name}"),
            false => defuse(name),
        };
        cells
            .into_iter()
            .map(|(name, cell)| (rename(name), defuse(cell)))
            .collect()
    }

    /// Adds the cells for a line of the journal's results.
    pub(super) fn add_result(self, line: &str, cells: &mut Cells) {
        for (name, value) in members(line).unwrap_or_default() {
            match &*name {
                "result" | "result_file" | "status" => self.flatten(name, value.get(), self.depth, cells),
                "error" => {
                    let message =
                        fields(value.get()).and_then(|error| Some(self.text(error.get("message")?.get())));
                    // An empty cell would mean success.
                    let message = message.filter(|text| !text.is_empty());
                    cells.insert(name, defuse(message.unwrap_or_else(|| value.get().into())));
                }
                _ => {}
            }
        }
    }

    /// Reads the rows twice, because the header must have the columns of all of them.
    pub(super) fn write<'a>(
        self,
        rows: &dyn Fn(Self) -> Result<Rows<'a>>,
        file: &mut dyn Write,
    ) -> Result<()> {
        let (mut columns, mut results) = (IndexSet::from(["status", "error"].map(String::from)), 0);
        for row in rows(self)? {
            for name in row?.into_keys() {
                let is_result = group(&name) == Group::Result;
                results += usize::from(columns.insert(name) && is_result);
            }
            if results > MAX_RESULT_COLUMNS && self.depth > 0 {
                return Self { depth: 0, ..self }.write(rows, file);
            }
            anyhow::ensure!(
                columns.len() <= MAX_COLUMNS,
                "the table would have more than {MAX_COLUMNS} columns: continue with --to jsonl"
            );
        }
        columns.sort_by_cached_key(|name| group(name));
        // Without a BOM, Excel takes the file for one in its code page.
        file.write_all("\u{feff}".as_bytes())?;
        let mut writer = csv::WriterBuilder::new()
            .delimiter(self.separator)
            .from_writer(file);
        writer.write_record(&columns)?;
        for row in rows(self)? {
            let row = row?;
            writer.write_record(
                columns
                    .iter()
                    .map(|name| row.get(name).map_or("", String::as_str)),
            )?;
        }
        Ok(writer.flush()?)
    }

    fn flatten(self, name: String, json: &str, depth: usize, cells: &mut Cells) {
        let parts = members(json).or_else(|| short_list(json)).unwrap_or_default();
        // With a dot in a key, two values could get the same column.
        if depth == 0 || parts.is_empty() || parts.keys().any(|key| key.contains('.')) {
            cells.insert(name, defuse(self.text(json)));
            return;
        }
        for (key, value) in parts {
            self.flatten(format!("{name}.{key}"), value.get(), depth - 1, cells);
        }
    }

    fn text(self, json: &str) -> String {
        match json.as_bytes() {
            b"null" => String::new(),
            [b'"', ..] => serde_json::from_str(json).unwrap_or_else(|_| json.into()),
            [b'-' | b'0'..=b'9', ..] if self.has_decimal_comma => json.replace('.', ","),
            _ => json.into(),
        }
    }
}

/// The kinds of columns, in their order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Group {
    Request,
    Result,
    Outcome,
}

pub(super) fn group(column: &str) -> Group {
    match column {
        "status" | "error" => Group::Outcome,
        "result" | "result_file" => Group::Result,
        _ if column.starts_with("result.") => Group::Result,
        _ => Group::Request,
    }
}

fn members(json: &str) -> Option<IndexMap<String, &RawValue>> {
    json.starts_with('{').then(|| serde_json::from_str(json).ok())?
}

/// Returns a few objects, such as the best classes, by their index.
fn short_list(json: &str) -> Option<IndexMap<String, &RawValue>> {
    let has_objects = json.strip_prefix('[')?.trim_start().starts_with('{');
    let list: Vec<&RawValue> = has_objects.then(|| serde_json::from_str(json).ok())??;
    (list.len() <= MAX_LIST).then(|| (0..MAX_LIST).map(|index| index.to_string()).zip(list).collect())
}

/// Puts an apostrophe before text that a spreadsheet would run as a formula. Negative numbers stay numbers.
fn defuse(cell: String) -> String {
    let text = cell.trim();
    let is_number = || text.replace(',', ".").parse().is_ok_and(f64::is_finite);
    match text.starts_with(['=', '+', '-', '@']) && !is_number() {
        true => format!("'{cell}"),
        false => cell,
    }
}
