//! Reads the bodies of sample requests into memory, so that the disk is not part of the measurement.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use hyper::header::HeaderValue;
use mosec_cli::options::stdio::is_stdio;
use mosec_cli::options::uploads::{is_hidden, mime_of};
use mosec_files::json_lines::{Reader, Record};
use serde::de::IgnoredAny;

/// Limit for all samples together: four of the largest requests that a cluster accepts.
const MAX_BYTES: usize = 256 << 20;
const MAX_SAMPLES: usize = 1_000_000;
const JSON: &str = "application/json";

pub(crate) struct Sample {
    /// Its origin for messages, such as "line 3 of requests.jsonl".
    pub(crate) name: String,
    pub(crate) body: Bytes,
    pub(super) mime: Option<HeaderValue>,
}

impl Sample {
    pub(super) fn without_body() -> Self {
        Self {
            name: "the request".into(),
            body: Bytes::new(),
            mime: None,
        }
    }
}

#[derive(Default)]
pub(super) struct Samples {
    list: Vec<Sample>,
    bytes: usize,
}

impl Samples {
    pub(super) fn add(&mut self, name: String, body: Bytes, mime: &str) -> Result<()> {
        // A gateway responds to an empty body itself, so the result would say nothing about the model.
        ensure!(!body.is_empty(), "{name} is empty: a sample needs a body");
        self.bytes += body.len();
        ensure!(
            self.bytes <= MAX_BYTES && self.list.len() < MAX_SAMPLES,
            "{name} exceeds the limit of {MAX_SAMPLES} samples with {} MiB in total: use fewer",
            MAX_BYTES >> 20
        );
        self.list.push(Sample {
            name,
            body,
            mime: Some(mime.parse()?),
        });
        Ok(())
    }

    pub(super) fn add_text(&mut self, text: &str) -> Result<()> {
        let mime = match serde_json::from_str::<IgnoredAny>(text) {
            Ok(_) => JSON,
            // The default of curl.
            Err(_) => "application/x-www-form-urlencoded",
        };
        self.add(
            format!("sample {}", self.list.len() + 1),
            text.to_owned().into(),
            mime,
        )
    }

    pub(super) fn add_files(&mut self, path: &str, splits_json: bool) -> Result<()> {
        for file in list_files(path)? {
            let (name, bytes) = (name_of(&file), read(&file)?);
            let records = if splits_json {
                json_records(&file, &bytes)
            } else {
                Ok(None)
            };
            match records
                .with_context(|| format!("cannot read the samples in {name}"))?
                .as_deref()
            {
                None => self.add(name, bytes.into(), mime_of(&file))?,
                Some([]) => anyhow::bail!("{name} is empty: write one request on each line"),
                Some([only]) => self.add(name, only.json.clone().into(), JSON)?,
                Some(records) => {
                    for Record { line, json } in records {
                        self.add(format!("line {line} of {name}"), json.clone().into(), JSON)?;
                    }
                }
            }
        }
        Ok(())
    }

    pub(super) fn into_list(self) -> Vec<Sample> {
        self.list
    }
}

/// Returns the values of a file of JSON or JSON lines, or `None` for another format.
fn json_records(path: &Path, bytes: &[u8]) -> Result<Option<Vec<Record>>> {
    let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
    let parse = |limit| {
        Reader::new(Box::new(bytes))
            .take(limit)
            .collect::<Result<Vec<_>, _>>()
    };
    // Pipes have no extension, so the first value decides.
    let is_json = matches!(extension.to_str(), Some("json" | "jsonl" | "ndjson"))
        || (mosec_files::text::decode_lossy(&bytes[..bytes.len().min(256)])
            .trim_start()
            .starts_with(['{', '[', '"'])
            && parse(2).is_ok());
    Ok(is_json.then(|| parse(MAX_SAMPLES + 1)).transpose()?)
}

/// Returns the path itself, or the files of a directory by name, except those that file managers leave there.
pub(super) fn list_files(path: &str) -> Result<Vec<PathBuf>> {
    // Shells do not expand the tilde after an @.
    let path = match (path.strip_prefix("~/"), std::env::home_dir()) {
        (Some(rest), Some(home)) => home.join(rest),
        _ => PathBuf::from(path),
    };
    if !path.is_dir() {
        return Ok(vec![path]);
    }
    let entries = fs::read_dir(&path).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let mut files = Vec::new();
    for entry in entries.with_context(|| format!("cannot read {}", path.display()))? {
        if entry.path().is_file() && !is_hidden(&entry.file_name()) {
            files.push(entry.path());
        }
    }
    ensure!(
        !files.is_empty(),
        "{} has no files: name the directory that directly contains the samples",
        path.display()
    );
    files.sort();
    Ok(files)
}

pub(super) fn read(path: &Path) -> Result<Vec<u8>> {
    let (mut bytes, limit) = (Vec::new(), MAX_BYTES as u64 + 1);
    let size = match is_stdio(path) {
        true => io::stdin().take(limit).read_to_end(&mut bytes),
        false => File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes)),
    };
    let size = size.with_context(|| format!("cannot read {}", name_of(path)))?;
    ensure!(
        size <= MAX_BYTES,
        "{} is larger than {} MiB: use a part of it",
        name_of(path),
        MAX_BYTES >> 20
    );
    bytes.shrink_to_fit();
    Ok(bytes)
}

fn name_of(path: &Path) -> String {
    match is_stdio(path) {
        true => "standard input".into(),
        false => path.display().to_string(),
    }
}
