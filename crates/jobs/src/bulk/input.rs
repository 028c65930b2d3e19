//! Checks the lines of an input file, and groups them into parts.

use std::hash::{BuildHasher as _, RandomState};
use std::io::Read;

use mosec_files::formats::TABLE_ADVICE;
use mosec_files::json_lines::{ReadError, Reader, Record, fields};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::part::LineGroup;
use super::routes::{BulkTarget, Routes};

const MAX_LINES: usize = 1_000_000;
const MAX_ID_BYTES: usize = 512;
/// Enough to show whether one line is wrong, or all of them.
const MAX_PROBLEMS: usize = 10;

/// A mistake in a file, with the fields of OpenAI's API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    pub code: String,
    pub message: String,
    pub param: Option<String>,
    pub line: Option<usize>,
}

impl Problem {
    pub(super) fn new(code: &str, line: Option<usize>, message: String) -> Self {
        Self {
            code: code.into(),
            message,
            param: None,
            line,
        }
    }

    fn in_field(code: &str, line: usize, field: &str, text: &str) -> Self {
        Self {
            param: Some(field.into()),
            ..Self::new(code, Some(line), format!("line {line}: {text}"))
        }
    }
}

/// Passes the parts of a file to `emit` until it finds a problem, and returns the first problems. `is_wanted` gets each `custom_id`.
pub(super) fn check(
    file: impl Read,
    endpoint: &str,
    routes: &Routes,
    is_wanted: impl Fn(&str) -> bool,
    mut emit: impl FnMut(LineGroup),
) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut part = LineGroup::default();
    let mut ids = SeenIds::new();
    let mut number = 0;
    for (index, record) in Reader::new(Box::new(file)).enumerate() {
        let can_continue = matches!(record, Err(ReadError::Invalid { .. }));
        let record = match check_record(index, record) {
            Ok(record) => record,
            Err(problem) => {
                problems.push(problem);
                if can_continue && problems.len() < MAX_PROBLEMS {
                    continue;
                }
                break;
            }
        };
        match parse(&record, endpoint, routes) {
            Ok((custom_id, body, target)) => {
                ids.add(&custom_id, record.line);
                if problems.is_empty() && is_wanted(&custom_id) {
                    part.push(target, number, custom_id, body);
                    number += 1;
                }
            }
            Err(problem) => problems.push(problem),
        }
        if problems.len() == MAX_PROBLEMS {
            break;
        } else if part.is_full() {
            emit(std::mem::take(&mut part));
        }
    }
    if ids.entries.is_empty() && problems.is_empty() {
        problems.push(Problem::new(
            "empty_file",
            None,
            "the file is empty: write one request on each line".into(),
        ));
    }
    problems.extend(ids.first_duplicate());
    problems.sort_by_key(|problem| problem.line);
    if problems.is_empty() && part.lines > 0 {
        emit(part);
    }
    problems
}

/// Finds the problems that do not depend on the fields of a line.
fn check_record(index: usize, record: Result<Record, ReadError>) -> Result<Record, Problem> {
    match record {
        Ok(Record { line, .. }) if index >= MAX_LINES => {
            let text = format!("a batch may have {MAX_LINES} requests: split the file before line {line}");
            Err(Problem::new("too_many_requests", Some(line), text))
        }
        Ok(record) => Ok(record),
        Err(ReadError::Invalid { line, message } | ReadError::Unreadable { line, message }) => {
            Err(Problem::new("invalid_json_line", Some(line), message))
        }
        Err(error) => Err(Problem::new("invalid_json_line", None, error.to_string())),
    }
}

fn parse<'a>(
    record: &'a Record,
    endpoint: &str,
    routes: &'a Routes,
) -> Result<(String, &'a RawValue, &'a BulkTarget), Problem> {
    let problem = |code, field, text: &str| Problem::in_field(code, record.line, field, text);
    let string = |value: &RawValue| serde_json::from_str::<String>(value.get()).ok();
    if record.json.starts_with('[') {
        let text = "this is an array: convert a list of requests with `jq -c '.[]'`";
        return Err(problem("missing_required_parameter", "custom_id", text));
    }
    let line = fields(&record.json).unwrap_or_default();
    let required = |name| {
        line.get(name).copied().ok_or_else(|| {
            let mut text =
                format!(r#"{name} is missing: write each line as {{"custom_id": "a", "body": {{...}}}}"#);
            if record.json.starts_with('"') {
                text += &format!(", or {TABLE_ADVICE}");
            }
            problem("missing_required_parameter", name, &text)
        })
    };
    let id = required("custom_id")?;
    let body = required("body")?;
    let Some(custom_id) = string(id).filter(|id| id.len() <= MAX_ID_BYTES && !id.contains('\0')) else {
        let text = format!(
            "custom_id is {:.60}: use text in quotes, of up to {MAX_ID_BYTES} bytes",
            id.get()
        );
        return Err(problem("invalid_custom_id", "custom_id", &text));
    };
    if let Some(method) = line.get("method")
        && !string(method).is_some_and(|method| method.eq_ignore_ascii_case("POST"))
    {
        return Err(problem(
            "invalid_method",
            "method",
            &format!("method is {:.60}: use \"POST\"", method.get()),
        ));
    }
    if let Some(url) = line.get("url")
        && string(url).as_deref() != Some(endpoint)
    {
        let text = format!(
            "url is {:.200}: use the endpoint of the batch, {endpoint:?}",
            url.get()
        );
        return Err(problem("mismatched_endpoint", "url", &text));
    }
    let model = fields(body.get()).and_then(|body| string(body.get("model")?));
    let target = routes
        .find(model.as_deref())
        .map_err(|text| problem("model_not_found", "body.model", &format!("{text:.500}")))?;
    Ok((custom_id, body, target))
}

/// Finds equal IDs with 12 bytes for each line. The key of the hash is random, so one in 40 million files of the largest
/// size has a false match, and none at the next try.
struct SeenIds {
    hasher: RandomState,
    entries: Vec<([u32; 2], u32)>,
}

impl SeenIds {
    fn new() -> Self {
        // Unused capacity takes no memory, and growing would make a copy.
        Self {
            hasher: RandomState::new(),
            entries: Vec::with_capacity(MAX_LINES),
        }
    }

    fn add(&mut self, id: &str, line: usize) {
        let hash = self.hasher.hash_one(id);
        self.entries
            .push(([(hash >> 32) as u32, hash as u32], line as u32));
    }

    fn first_duplicate(mut self) -> Option<Problem> {
        self.entries.sort_unstable();
        let equal = self.entries.windows(2).filter(|pair| pair[0].0 == pair[1].0);
        let (line, first) = equal.map(|pair| (pair[1].1, pair[0].1)).min()?;
        let text = format!("custom_id is the same as on line {first}: give each line its own");
        Some(Problem::in_field(
            "duplicate_custom_id",
            line as usize,
            "custom_id",
            &text,
        ))
    }
}
