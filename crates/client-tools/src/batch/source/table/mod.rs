//! Turns each row of CSV or TSV into an object with the names of the header.

mod cells;
mod header;
mod rows;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use mosec_files::json_lines::ReadError;
use serde_json::Value;

use self::rows::{Dialect, Row};
use super::stream::Stream;
use super::{Item, Items};
use crate::batch::schema::{Field, Schema};
use crate::batch::settings::Settings;

/// The number of rows that are searched for a decimal mark.
const MARK_ROWS: usize = 1000;

pub(in crate::batch) struct Table {
    stream: Stream,
    dialect: Dialect,
    header_line: usize,
    /// The names of all columns, as the header spells them.
    pub(in crate::batch) names: Vec<String>,
    pub(in crate::batch) decimal_mark: Option<char>,
    layout: Layout,
    model_column: Option<usize>,
    /// An error matters only if a row names this model.
    by_model: BTreeMap<String, Result<Layout>>,
}

#[derive(Default)]
struct Layout {
    /// The columns that the route gets.
    sent: Vec<Column>,
    /// The members of each object that come from `--field`, as JSON.
    constants: Vec<String>,
}

struct Column {
    index: usize,
    /// The name in a request, as JSON.
    key: String,
    field: Option<Field>,
}

impl Table {
    pub(super) fn open(
        mut stream: Stream,
        settings: &Settings,
        schema: &Schema,
        notes: &mut Vec<String>,
    ) -> Result<Self> {
        ensure!(
            schema
                .required()
                .all(|name| Some(name) != schema.upload.as_deref()),
            "the route takes uploads, not rows: name the directory that has the files"
        );
        stream.detect_utf16()?;
        let (mut dialect, header_line) = header::find(&stream, schema, settings.header_line)?;
        // Spreadsheets quote the cells of TSV, but most other programs do not.
        if dialect.separator == b'\t'
            && rows::read(&stream, dialect)?.any(|row| row.map_or(true, |row| row.joins_tsv_rows()))
        {
            dialect.has_quotes = false;
            notes.push("quotes are read as text, because some do not enclose a cell".into());
        }
        let mut table = Self {
            stream,
            dialect,
            header_line,
            names: Vec::new(),
            decimal_mark: None,
            layout: Layout::default(),
            model_column: None,
            by_model: BTreeMap::new(),
        };
        table.names = table.read_names()?;
        notes.push(format!(
            "the header on line {header_line} has {}",
            table.list_names()
        ));
        table.layout = table.assign_fields(settings, schema, notes)?;
        table.model_column = table
            .layout
            .sent
            .iter()
            .find(|it| it.key == r#""model""#)
            .map(|it| it.index);
        for (name, schema) in &schema.by_model {
            let layout = table.assign_fields(settings, schema, &mut Vec::new());
            table.by_model.insert(name.clone(), layout);
        }
        table.decimal_mark = table.find_decimal_mark()?;
        Ok(table)
    }

    pub(super) fn items(&self) -> Result<Items<'_>> {
        Ok(Box::new(self.rows_from(self.header_line + 1)?.map(|row| {
            let mut row = row?;
            let line = row.line;
            let json = self.to_object(&row).map_err(|problem| ReadError::Invalid {
                line,
                message: format!("{} {problem}", row.position()),
            })?;
            row.cells.truncate(self.names.len());
            Ok(Item {
                line,
                json,
                cells: row.cells,
                file: None,
            })
        })))
    }

    /// Adds the row in a spreadsheet to a text that begins with a place such as `line 7`.
    pub(in crate::batch) fn add_row_number(&self, text: &mut String) {
        let place = text.split(':').next().unwrap_or_default();
        if let Some(Ok(line)) = place.strip_prefix("line ").map(str::parse)
            && let Ok(Some(Ok(row))) = self.rows_from(line).map(|mut rows| rows.next())
            && row.line == line
        {
            text.replace_range(..place.len(), &row.position());
        }
    }

    pub(super) fn has_changed(&self) -> bool {
        self.stream.has_changed()
    }

    pub(in crate::batch) fn has_semicolons(&self) -> bool {
        self.dialect.separator == b';'
    }

    fn rows_from(&self, line: usize) -> io::Result<impl Iterator<Item = io::Result<Row>>> {
        let rows = rows::read(&self.stream, self.dialect)?;
        Ok(rows.skip_while(move |row| row.as_ref().is_ok_and(|row| row.line < line)))
    }

    fn read_names(&self) -> Result<Vec<String>> {
        let mut rows = self.rows_from(self.header_line)?;
        let header = rows.next().context("it has no header")??;
        rows.next()
            .with_context(|| format!("it has no rows below the header on line {}", header.line))??;
        let names = header.cells[..header.width()].iter().zip(1..);
        Ok(Vec::from_iter(names.map(|(name, number)| match name.trim() {
            "" => format!("column {number}"),
            name => name.into(),
        })))
    }

    fn list_names(&self) -> String {
        let names = Vec::from_iter(self.names.iter().map(|name| format!("{name:?}")));
        format!("{:.500}", names.join(", "))
    }

    fn assign_fields(&self, settings: &Settings, schema: &Schema, notes: &mut Vec<String>) -> Result<Layout> {
        let (mut taken, mut layout) = (BTreeSet::new(), Layout::default());
        for (index, name) in self.names.iter().enumerate() {
            let similar = schema
                .field_for(name)
                .filter(|field| self.names.iter().all(|other| other != field));
            let name = similar.unwrap_or(name);
            ensure!(
                taken.insert(name),
                "the header on line {} has {name:?} twice: rename one column",
                self.header_line
            );
            match schema.fields.get(name).cloned() {
                None if schema.rejects(name) => notes.push(format!(
                    "the column {name:?} is not sent, because the route would reject it"
                )),
                field => layout.sent.push(Column {
                    index,
                    key: Value::from(name).to_string(),
                    field,
                }),
            }
        }
        for (name, value) in &settings.fields {
            ensure!(
                taken.insert(name),
                "each row already has {name:?}: remove --field {name}={value}"
            );
            let json = cells::to_json(value, schema.fields.get(name), Some('.'))
                .map_err(|remedy| anyhow!("--field {name} is {value:?}: {remedy}"))?;
            layout
                .constants
                .extend(json.map(|json| format!("{}:{json}", Value::from(name.as_str()))));
        }
        match schema.required().find(|name| !taken.contains(name)) {
            Some(name) => bail!(
                "the route requires {name:?}, but the header on line {} has only {}: rename a column, or add --field {name}=VALUE",
                self.header_line,
                self.list_names()
            ),
            None => Ok(layout),
        }
    }

    /// Spreadsheets use semicolons in the languages in which 1.234 is more than a thousand.
    fn find_decimal_mark(&self) -> Result<Option<char>> {
        if self.dialect.separator == b',' {
            return Ok(Some('.'));
        }
        let is_number = |column: &&Column| {
            column
                .field
                .as_ref()
                .is_some_and(|it| it.types.contains("number"))
        };
        let mut columns = Vec::from_iter(self.layout.sent.iter().filter(is_number));
        if columns.is_empty() {
            // The mark then matters only for the output.
            columns.extend(&self.layout.sent);
        }
        let mut rows = self
            .rows_from(self.header_line + 1)?
            .take(MARK_ROWS)
            .map_while(Result::ok);
        let found = rows.find_map(|row| {
            columns
                .iter()
                .find_map(|it| cells::decimal_mark(row.cells.get(it.index)?))
        });
        Ok(found.or((!self.has_semicolons()).then_some('.')))
    }

    /// An error continues a sentence about the line.
    fn to_object(&self, row: &Row) -> Result<String, String> {
        let columns = self.names.len();
        if row.cells.len() < columns || row.width() > columns {
            return Err(format!(
                "has {} instead of {columns} cells: give each column a name and each row all cells, \
                 and enclose text with {:?} or a line break in quotes",
                row.cells.len(),
                char::from(self.dialect.separator)
            ));
        } else if columns > 1 && row.cells[..columns] == self.names {
            return Err("repeats the header: remove it".into());
        }
        let own = self
            .model_column
            .and_then(|index| self.by_model.get(&row.cells[index]));
        let layout = own
            .map_or(Ok(&self.layout), Result::as_ref)
            .map_err(|error| format!("does not suit its model: {error}"))?;
        let mut members = layout.constants.clone();
        for Column { index, key, field } in &layout.sent {
            let cell = &row.cells[*index];
            let json = cells::to_json(cell, field.as_ref(), self.decimal_mark).map_err(|remedy| {
                let shown = format!("{cell:.60}");
                let otherwise = if cells::to_json("", field.as_ref(), None).is_ok() {
                    "leave the cell empty"
                } else {
                    "delete the row, or give the field a default in the worker and leave the cell empty"
                };
                format!(
                    "has {shown:?} in the column {:?}: {remedy}. If there is no value, {otherwise}",
                    self.names[*index]
                )
            })?;
            members.extend(json.map(|json| format!("{key}:{json}")));
        }
        Ok(format!("{{{}}}", members.join(",")))
    }
}
