//! Merges the output file and the error file of a batch, which are both in the order of the input.

use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, Write as _};

use anyhow::{Context as _, Result};
use mosec_files::json_lines::fields;

use super::journal::Written;

/// Length of the error that the command prints. The output has all of it.
const SHOWN_CHARS: usize = 300;

struct Line {
    number: u64,
    /// JSON, like `value`. It is `null` if the request has no response.
    status: String,
    value: String,
}

/// Appends the lines of both files to `results`, and syncs it.
pub(super) fn merge(output: File, errors: File, results: &File, written: &mut Written) -> Result<()> {
    let (mut output, mut errors) = (BufReader::new(output), BufReader::new(errors));
    let (mut success, mut failure) = (next_line(&mut output)?, next_line(&mut errors)?);
    let mut writer = BufWriter::new(results);
    loop {
        let next_success = success.as_ref().map_or(u64::MAX, |line| line.number);
        let (
            Line {
                number,
                status,
                value,
            },
            field,
        ) = if let Some(line) = failure.take_if(|line| line.number < next_success) {
            failure = next_line(&mut errors)?;
            written.failed += 1;
            written
                .first_failure
                .get_or_insert_with(|| format!("line {}: {:.SHOWN_CHARS$}", line.number, line.value));
            (line, "error")
        } else if let Some(line) = success {
            success = next_line(&mut output)?;
            (line, "result")
        } else {
            break;
        };
        writeln!(
            writer,
            r#"{{"line":{number},"status":{status},"{field}":{value}}}"#
        )?;
        written.lines += 1;
    }
    writer.flush()?;
    results.sync_all()?;
    written.bytes = results.metadata()?.len();
    Ok(())
}

fn next_line(file: &mut impl BufRead) -> Result<Option<Line>> {
    let text = file.lines().next().transpose()?;
    text.map(|text| parse(&text).context("the server has sent a line that is not a result"))
        .transpose()
}

fn parse(text: &str) -> Option<Line> {
    let line = fields(text)?;
    let (status, value) = match fields(line.get("response")?.get()) {
        Some(response) => (response.get("status_code")?.get(), response.get("body")?.get()),
        None => ("null", line.get("error")?.get()),
    };
    // The output has its own field `error`.
    let wrapper = (!status.starts_with('2'))
        .then(|| fields(value))
        .flatten()
        .filter(|body| body.len() == 1);
    let value = wrapper
        .and_then(|body| Some(body.get("error")?.get()))
        .unwrap_or(value);
    Some(Line {
        number: line.get("custom_id")?.get().trim_matches('"').parse().ok()?,
        status: status.into(),
        value: value.into(),
    })
}
