//! Divides the input into parts, each of which is the file of one batch.

use std::fs::File;
use std::io::{self, Seek as _};
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, ensure};
use mosec_files::json_lines::{self, ReadError, Reader};
use ring::digest::{SHA256, digest};

use crate::options::stdio::is_stdio;

/// Limits for a part. They bound the memory of this command, and the results that wait in the store of the server.
const PART_LINES: u64 = 50_000;
const PART_BYTES: usize = 15 << 20;
const SHOWN_PROBLEMS: usize = 10;

#[derive(Default)]
pub(super) struct Part {
    /// The `custom_id` of a request is its line in the input. Empty lines keep the distances between them.
    pub(super) text: String,
    pub(super) first_line: usize,
    requests: u64,
}

impl Part {
    pub(super) fn hash(&self) -> String {
        hex::encode(digest(&SHA256, self.text.as_bytes()))
    }
}

/// An input whose lines have all been checked.
pub(super) struct Input {
    reader: Reader<'static>,
    next_index: usize,
    /// The hash of each part.
    pub(super) hashes: Vec<String>,
    pub(super) requests: u64,
    pub(super) warning: Option<&'static str>,
}

impl Input {
    pub(super) fn open(path: &Path) -> Result<Self> {
        let file = open_seekable(path)?;
        let from_start = || -> io::Result<_> {
            (&file).rewind()?;
            Ok(Reader::new(Box::new(file.try_clone()?)))
        };
        let (mut reader, mut hashes, mut requests) = (from_start()?, Vec::new(), 0);
        while let Some(part) = read_part(&mut reader).map_err(|first| list_problems(first, &mut reader))? {
            hashes.push(part.hash());
            requests += part.requests;
        }
        let first = from_start()?
            .next()
            .context("it is empty: write the JSON body of a request on each line")??;
        Ok(Self {
            reader: from_start()?,
            next_index: 0,
            hashes,
            requests,
            warning: suspect(&first.json, requests),
        })
    }

    /// Returns a part. The index must rise from call to call.
    pub(super) fn part(&mut self, index: usize) -> Result<Part> {
        const CHANGED: &str = "the input has changed while this command was running: run it again";
        let mut part = Part::default();
        while self.next_index <= index {
            part = read_part(&mut self.reader).context(CHANGED)?.context(CHANGED)?;
            self.next_index += 1;
        }
        ensure!(part.hash() == self.hashes[index], CHANGED);
        Ok(part)
    }
}

/// Opens a file, or copies a pipe, because the input is read twice.
fn open_seekable(path: &Path) -> io::Result<File> {
    let mut source: Box<dyn io::Read> = match is_stdio(path) {
        true => Box::new(io::stdin()),
        false if path.is_file() => return File::open(path),
        false => Box::new(File::open(path)?),
    };
    let mut copy = tempfile::tempfile()?;
    io::copy(&mut source, &mut copy)?;
    Ok(copy)
}

/// Reads the rest of the input after an error, so that the user can correct all lines at once.
fn list_problems(first: ReadError, rest: &mut Reader<'_>) -> anyhow::Error {
    let (mut shown, mut total) = (Vec::new(), 0);
    for error in std::iter::once(first).chain(rest.filter_map(Result::err)) {
        let ReadError::Invalid { message, .. } = error else {
            return error.into();
        };
        total += 1;
        if total <= SHOWN_PROBLEMS {
            shown.push(message);
        }
    }
    if total > SHOWN_PROBLEMS {
        shown.push(format!("and {} more", total - SHOWN_PROBLEMS));
    }
    if total > 1 {
        shown.insert(0, format!("{total} lines are invalid:"));
    }
    anyhow!(shown.join("\n  "))
}

fn read_part(reader: &mut Reader<'_>) -> Result<Option<Part>, ReadError> {
    let (mut part, mut previous) = (Part::default(), None);
    while part.requests < PART_LINES
        && part.text.len() < PART_BYTES
        && let Some(record) = reader.next().transpose()?
    {
        let (line, body) = (record.line, json_lines::on_one_line(&record.json));
        match previous.replace(line) {
            Some(previous) => part.text += &"\n".repeat(line - previous),
            None => part.first_line = line,
        }
        part.text += &format!(r#"{{"custom_id":"{line}","body":{body}}}"#);
        part.requests += 1;
    }
    Ok(previous.map(|_| part))
}

/// Returns a warning for a file that is valid, but probably has another format.
fn suspect(first: &str, requests: u64) -> Option<&'static str> {
    let fields = json_lines::fields(first).unwrap_or_default();
    if requests == 1 && first.starts_with('[') {
        Some("the input is one array, and so one request: convert a list of requests with `jq -c '.[]'`")
    } else if fields.contains_key("custom_id") && fields.contains_key("body") {
        Some("each whole line is sent as a body: convert a file in OpenAI's format with `jq -c .body`")
    } else {
        None
    }
}
