//! Turns each row of CSV or TSV into an object with the names of the header.
//!
//! A table does not state its conventions, so `header`, `quotes` and `marks` infer them. If its cells contradict a
//! reading, the table gets another one or an error. If they permit two, it gets the usual one and a warning.

mod cells;
mod doubts;
mod header;
mod marks;
mod quotes;
mod rows;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use mosec_files::json_lines::ReadError;
use serde_json::Value;

use self::doubts::Doubts;
use self::marks::Marks;
use self::rows::{Dialect, Row};
use super::stream::Stream;
use super::{Item, Items};
use crate::batch::schema::{Field, Schema};
use crate::batch::settings::{Format, Settings};

pub(in crate::batch) struct Table {
    stream: Stream,
    dialect: Dialect,
    header_line: usize,
    /// The names of all columns, as the header spells them.
    pub(in crate::batch) names: Vec<String>,
    marks: Marks,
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

impl Column {
    fn takes_decimals(&self) -> bool {
        self.field.as_ref().is_some_and(|it| it.types.contains("number"))
    }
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
        let (mut dialect, header_line) = header::find(&stream, schema, settings, notes)?;
        // A single column has no separator that would show the format.
        let is_tsv = match dialect.separator {
            header::NO_SEPARATOR => settings.input_format() == Some(Format::Tsv),
            separator => separator == b'\t',
        };
        if is_tsv && settings.quotes.is_none() {
            dialect.has_quotes = quotes::enclose_cells_of_tsv(&stream, dialect, notes)?;
        }
        let mut table = Self {
            stream,
            dialect,
            header_line,
            names: Vec::new(),
            marks: Marks::default(),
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
        table.marks = table.survey(settings, is_tsv, notes)?;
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

    /// Returns the decimal mark that the user's spreadsheet seems to use. If that is uncertain, `notes` says so.
    pub(in crate::batch) fn decimal_mark_for_results(&self, notes: &mut Vec<String>) -> char {
        // Columns of text count only if the route takes no decimals.
        let has_decimals = self.layout.sent.iter().any(Column::takes_decimals);
        let texts = self.layout.sent.iter().filter(|_| !has_decimals);
        self.marks.for_results(texts.map(|it| it.index), notes)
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
            let json = cells::to_json(
                value,
                schema.fields.get(name),
                settings.decimal_mark.or(Some('.')),
            )
            .map_err(|remedy| anyhow!("--field {name} is {value:?}: {remedy}"))?;
            layout
                .constants
                .extend(json.map(|json| format!("{}:{json}", Value::from(name.as_str()))));
        }
        for field in schema
            .fields
            .keys()
            .filter(|field| !taken.contains(field.as_str()))
        {
            let mut unknown = taken.iter().filter(|name| !schema.fields.contains_key(**name));
            if let Some(name) = unknown.find(|name| is_misspelling(name, field)) {
                notes.push(format!(
                    "warning: the route has no field {name:?}, and no column has its field {field:?}: rename the column if it is meant for that"
                ));
            }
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

    /// Reads all rows to find their decimal marks, and warns of those that have another reading.
    fn survey(&self, settings: &Settings, is_tsv: bool, notes: &mut Vec<String>) -> Result<Marks> {
        // Errors appear later, when the rows are converted.
        let mut rows = rows::read_all(&self.stream, self.dialect)?.map_while(Result::ok);
        let header = rows
            .find(|row| row.line == self.header_line)
            .context("it has no header")?;
        let mut marks = Marks::new(&self.names, self.dialect.separator, settings.decimal_mark);
        let mut quotes = quotes::Evidence::new(&header, self.dialect.separator, is_tsv);
        let mut doubts = Doubts::new(&header, self.stream.encoding);
        for row in rows.filter(|row| row.cells.len() >= self.names.len()) {
            // A row may be blank only because its quotes are removed.
            quotes.add(&row);
            if row.width() == 0 {
                continue;
            }
            doubts.add_row(&row);
            let mut takes_decimals = vec![false; self.names.len()];
            for column in self.layout_of(&row).into_iter().flat_map(|it| &it.sent) {
                takes_decimals[column.index] = column.takes_decimals();
                if let Some(field) = &column.field {
                    doubts.add_cell(&row, column.index, &self.names[column.index], field);
                }
            }
            marks.add(&row, &takes_decimals);
        }
        notes.extend(quotes.warning().filter(|_| settings.quotes.is_none()));
        notes.extend(doubts.warnings());
        notes.extend(marks.decide());
        Ok(marks)
    }

    fn layout_of(&self, row: &Row) -> Result<&Layout, &anyhow::Error> {
        let own = self
            .model_column
            .and_then(|index| self.by_model.get(&row.cells[index]));
        own.map_or(Ok(&self.layout), Result::as_ref)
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
        let layout = self
            .layout_of(row)
            .map_err(|error| format!("does not suit its model: {error}"))?;
        let mut members = layout.constants.clone();
        for Column { index, key, field } in &layout.sent {
            let cell = &row.cells[*index];
            let mark = self.marks.of_column(*index);
            let json = cells::to_json(cell, field.as_ref(), mark).map_err(|remedy| {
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

/// Short names such as `x1` and `x2` are often similar without a mistake.
fn is_misspelling(column: &str, field: &str) -> bool {
    field.len() >= 4 && strsim::osa_distance(&column.to_lowercase(), &field.to_lowercase()) == 1
}
