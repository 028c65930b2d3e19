//! Appends outcomes to the results in the journal, as JSON lines in the order of the input.

use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, Write as _};

use anyhow::{Context as _, Result};
use mosec_files::json_lines::{escape_line_separators, fields};
use serde_json::{Value, json};

use super::journal::{Outcome, Written};

/// Length of the error that the command prints. The output has all of it.
const SHOWN_CHARS: usize = 300;

pub(super) struct Appender<'a> {
    writer: BufWriter<&'a File>,
    written: &'a mut Written,
}

impl<'a> Appender<'a> {
    pub(super) fn new(results: &'a File, written: &'a mut Written) -> Self {
        Self {
            writer: BufWriter::new(results),
            written,
        }
    }

    /// The name of a file takes the place of `line`.
    pub(super) fn add(&mut self, line: u64, file: Option<&str>, outcome: &Outcome) -> Result<()> {
        let Outcome {
            status,
            field,
            value,
            warning,
            request_id,
        } = outcome;
        let (unit, place) = file.map_or(("line", Value::from(line)), |name| ("file", name.into()));
        let mut text = format!(r#"{{"{unit}":{place},"status":{status},"{field}":{value}}}"#);
        escape_line_separators(&mut text);
        writeln!(self.writer, "{text}")?;
        let written = &mut *self.written;
        written.lines += 1;
        if field == "error" {
            written.failed += 1;
            written
                .first_failure
                .get_or_insert_with(|| format!("{unit} {place}: {:.SHOWN_CHARS$}", shown_error(value)));
        }
        if status.starts_with('5')
            && let Some(id) = request_id.as_ref().filter(|id| !id.is_empty())
        {
            written
                .first_server_error
                .get_or_insert_with(|| (format!("{unit} {place}"), id.clone()));
        }
        if let Some(warning) = warning {
            let entry = written.warnings.entry(warning.clone());
            entry.or_insert_with(|| (0, format!("{unit} {place}"))).0 += 1;
        }
        Ok(())
    }

    pub(super) fn sync(mut self) -> Result<()> {
        self.writer.flush()?;
        self.writer.get_ref().sync_all()?;
        self.written.bytes = self.writer.get_ref().metadata()?.len();
        Ok(())
    }
}

/// Returns the message of an error that has nothing else. It stays a JSON string, and so on one line.
fn shown_error(error: &str) -> &str {
    only_field(error, "message").unwrap_or(error)
}

fn only_field<'a>(object: &'a str, name: &str) -> Option<&'a str> {
    Some(fields(object).filter(|all| all.len() == 1)?.get(name)?.get())
}

/// Appends the output file and the error file of a batch, which are both in the order of the input.
pub(super) fn merge(output: File, errors: File, results: &File, written: &mut Written) -> Result<()> {
    let (mut output, mut errors) = (BufReader::new(output), BufReader::new(errors));
    let (mut success, mut failure) = (next_line(&mut output)?, next_line(&mut errors)?);
    let mut results = Appender::new(results, written);
    loop {
        let next_success = success.as_ref().map_or(u64::MAX, |(line, _)| *line);
        if let Some((line, outcome)) = failure.take_if(|(line, _)| *line < next_success) {
            results.add(line, None, &outcome)?;
            failure = next_line(&mut errors)?;
        } else if let Some((line, outcome)) = success {
            results.add(line, None, &outcome)?;
            success = next_line(&mut output)?;
        } else {
            return results.sync();
        }
    }
}

pub(super) fn failure(status: Option<u16>, message: &str) -> Outcome {
    Outcome {
        status: Value::from(status).to_string(),
        field: "error".into(),
        value: json!({"message": message}).to_string(),
        warning: None,
        request_id: None,
    }
}

/// Removes `{"error": ...}` around a body, because the output has its own field of this name.
pub(super) fn unwrap_error(body: &str) -> &str {
    only_field(body, "error").unwrap_or(body)
}

fn next_line(file: &mut impl BufRead) -> Result<Option<(u64, Outcome)>> {
    let text = file.lines().next().transpose()?;
    text.map(|text| parse(&text).context("the server has sent a line that is not a result"))
        .transpose()
}

fn parse(text: &str) -> Option<(u64, Outcome)> {
    let line = fields(text)?;
    let response = fields(line.get("response")?.get());
    let (status, value) = match &response {
        Some(response) => (response.get("status_code")?.get(), response.get("body")?.get()),
        None => ("null", line.get("error")?.get()),
    };
    let (field, value) = match status.starts_with('2') {
        true => ("result", value),
        false => ("error", unwrap_error(value)),
    };
    let outcome = Outcome {
        status: status.into(),
        field: field.into(),
        value: value.into(),
        request_id: response
            .and_then(|response| serde_json::from_str(response.get("request_id")?.get()).ok()),
        warning: line
            .get("warning")
            .and_then(|text| serde_json::from_str(text.get()).ok()),
    };
    Some((
        line.get("custom_id")?.get().trim_matches('"').parse().ok()?,
        outcome,
    ))
}
