//! Divides the input into parts, each of which is the file of one batch.

use anyhow::{Context as _, Result, anyhow, ensure};
use mosec_files::json_lines::ReadError;
use ring::digest::{SHA256, digest};

use super::source::Items;

pub(super) const CHANGED: &str = "the input has changed while this command was running: run it again";

/// Limits for a part. They bound the memory of this command, and the results that wait in the store of the server.
const PART_LINES: u64 = 50_000;
pub(super) const PART_BYTES: usize = 15 << 20;
const SHOWN_PROBLEMS: usize = 10;

#[derive(Default)]
pub(super) struct Part {
    /// The `custom_id` of a request is its line in the input. Empty lines keep the distances between them.
    pub(super) text: String,
    pub(super) first_line: usize,
    requests: u64,
}

pub(super) fn hash(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA256, bytes))
}

/// An input whose lines have all been checked.
pub(super) struct Input<'a> {
    pub(super) items: Items<'a>,
    next_index: usize,
    /// The hash of each part.
    pub(super) hashes: Vec<String>,
    pub(super) requests: u64,
}

impl<'a> Input<'a> {
    pub(super) fn check(from_start: impl Fn() -> Result<Items<'a>>) -> Result<Self> {
        let (mut items, mut hashes, mut requests) = (from_start()?, Vec::new(), 0);
        while let Some(part) = read_part(&mut items).map_err(|first| list_problems(first, &mut items))? {
            hashes.push(hash(part.text.as_bytes()));
            requests += part.requests;
        }
        Ok(Self {
            items: from_start()?,
            next_index: 0,
            hashes,
            requests,
        })
    }

    /// Returns a part. The index must rise from call to call.
    pub(super) fn part(&mut self, index: usize) -> Result<Part> {
        let mut part = Part::default();
        while self.next_index <= index {
            part = read_part(&mut self.items).context(CHANGED)?.context(CHANGED)?;
            self.next_index += 1;
        }
        ensure!(hash(part.text.as_bytes()) == self.hashes[index], CHANGED);
        Ok(part)
    }
}

/// Reads the rest of the input after an error, so that the user can correct all lines at once.
fn list_problems(first: ReadError, rest: &mut Items<'_>) -> anyhow::Error {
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

fn read_part(items: &mut Items<'_>) -> Result<Option<Part>, ReadError> {
    let (mut part, mut previous) = (Part::default(), None);
    while part.requests < PART_LINES
        && part.text.len() < PART_BYTES
        && let Some(item) = items.next().transpose()?
    {
        let (line, body) = (item.line, item.json);
        match previous.replace(line) {
            Some(previous) => part.text += &"\n".repeat(line - previous),
            None => part.first_line = line,
        }
        part.text += &format!(r#"{{"custom_id":"{line}","body":{body}}}"#);
        part.requests += 1;
    }
    Ok(previous.map(|_| part))
}
