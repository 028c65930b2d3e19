//! Matches the results of an earlier run with the requests, for `--retry-failed`. Both have the same order.

use std::fs::File;
use std::iter::Peekable;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use mosec_files::json_lines::{Reader, fields, on_one_line};

use super::sheet::{Cells, Group, Rows, Sheet, group};
use crate::batch::source::{Item, Source};

const FOREIGN: &str = "--retry-failed needs the results as the same command has written them";
pub(super) const REMEDY: &str = "restore the input, and change only the requests that have failed";

/// A result, in the format of the output.
pub(super) enum Kept {
    Line(String),
    Row(Cells),
}

pub(super) struct Line {
    /// Such as `line 3` or `file "a.png"`.
    place: String,
    json: String,
    pub(super) has_failed: bool,
}

pub(super) enum Previous {
    None,
    Lines(Peekable<Box<dyn Iterator<Item = Result<Line>>>>),
    /// Only the successful rows.
    Rows(Sheet, Peekable<Rows<'static>>),
}

impl Previous {
    pub(super) fn open(path: &Path, sheet: Option<Sheet>) -> Result<Self> {
        let file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
        let Some(sheet) = sheet else {
            let lines = read_lines(file);
            // Files have names, so a broken one may be deleted. Lines have only their numbers.
            let is_needed = |line: &Result<Line>| !matches!(line, Ok(it) if it.has_failed && it.place.starts_with("file"));
            let lines: Box<dyn Iterator<Item = _>> = Box::new(lines.filter(is_needed));
            return Ok(Self::Lines(lines.peekable()));
        };
        let mut reader = csv::ReaderBuilder::new()
            .delimiter(sheet.separator)
            .from_reader(file);
        let names = Vec::from_iter(reader.headers().context(FOREIGN)?.iter().map(String::from));
        ensure!(names.ends_with(&["status".into(), "error".into()]), FOREIGN);
        let rows = reader.into_records().map(move |record| -> Result<Cells> {
            Ok(Cells::from_iter(
                names
                    .iter()
                    .cloned()
                    .zip(record.context(FOREIGN)?.iter().map(String::from)),
            ))
        });
        let rows: Rows<'_> = Box::new(rows.filter(|row| !matches!(row, Ok(row) if !row["error"].is_empty())));
        Ok(Self::Rows(sheet, rows.peekable()))
    }

    /// Returns the result of the next request, or `None` if it must run. With a checksum, its line number may differ.
    pub(super) fn take(&mut self, source: &Source, item: &Item, has_checksum: bool) -> Result<Option<Kept>> {
        match self {
            Self::None => Ok(None),
            Self::Lines(lines) => {
                let place = match &item.file {
                    Some(file) => format!("file {:?}", file.name),
                    None => format!("line {}", item.line),
                };
                let line =
                    lines.next_if(|line| has_checksum || !matches!(line, Ok(line) if line.place != place));
                ensure!(
                    line.is_some() || item.file.is_some(),
                    "its {place} is not the next one in the results: {REMEDY}"
                );
                Ok(line
                    .transpose()?
                    .filter(|line| !line.has_failed)
                    .map(|line| Kept::Line(renumber(line.json, item.line))))
            }
            Self::Rows(sheet, rows) => {
                let request = request_of(&sheet.request(source, item));
                let row = rows.next_if(|row| !matches!(row, Ok(row) if request_of(row) != request));
                Ok(row.transpose()?.map(Kept::Row))
            }
        }
    }

    /// Fails if a result has no request, because the new output would lose it.
    pub(super) fn finish(&mut self) -> Result<()> {
        let other_cause = match self {
            Self::Rows(..) => {
                ". If a spreadsheet has saved the results, it may have changed cells such as 007: restore the results instead"
            }
            _ => "",
        };
        let rest = match std::mem::replace(self, Self::None) {
            Self::None => None,
            Self::Lines(mut lines) => lines.next().transpose()?.map(|line| line.place),
            Self::Rows(_, mut rows) => rows
                .next()
                .transpose()?
                .map(|row| format!("the row {:?}", request_of(&row))),
        };
        match rest {
            Some(place) => {
                bail!(
                    "the results have {place:.200}, which the input does not have at this place: {REMEDY}{other_cause}"
                )
            }
            None => Ok(()),
        }
    }
}

pub(super) fn read_lines(file: File) -> impl Iterator<Item = Result<Line>> {
    Reader::new(Box::new(file)).map(|record| parse(&record.context(FOREIGN)?.json).context(FOREIGN))
}

fn parse(json: &str) -> Option<Line> {
    let line = fields(json).filter(|line| line.contains_key("status"))?;
    let place = match line.get("file") {
        Some(file) => format!("file {:?}", serde_json::from_str::<String>(file.get()).ok()?),
        None => format!("line {}", line.get("line")?),
    };
    Some(Line {
        place,
        json: on_one_line(json),
        has_failed: line.contains_key("error"),
    })
}

fn renumber(json: String, line: usize) -> String {
    match json.split_once(',') {
        Some((first, rest)) if first.starts_with(r#"{"line":"#) => format!(r#"{{"line":{line},{rest}"#),
        _ => json,
    }
}

fn request_of(row: &Cells) -> Cells {
    let cells = row
        .iter()
        .filter(|(name, cell)| group(name) == Group::Request && !cell.is_empty());
    cells.map(|(name, cell)| (name.clone(), cell.clone())).collect()
}
