//! Creates the body of a job: JSON, a file, or a form with a file.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;

use crate::batch::schema::Schema;
use crate::batch::settings::{EACH_FILE, Settings};
use crate::batch::source::Item;
use crate::options::uploads::{escape, mime_of};

/// The largest request that a cluster accepts.
const MAX_FILE_BYTES: u64 = 64 << 20;

/// The fields that are sent with each file. Without any, the file is the body.
pub(super) struct Form(Vec<(String, String)>);

impl Form {
    pub(super) fn new(settings: &Settings, schema: &Schema) -> Result<Self> {
        let mut fields = settings.fields.clone();
        if !settings.input.is_dir() || (fields.is_empty() && schema.upload.is_none()) {
            return Ok(Self(Vec::new()));
        }
        if fields.iter().all(|(_, value)| value != EACH_FILE) {
            let name = schema.upload.clone().context(
                "the route describes no upload: name the field for the files, as in --field file=@",
            )?;
            fields.push((name, EACH_FILE.into()));
            for name in schema.required() {
                let is_given = fields.iter().any(|(given, _)| given == name);
                ensure!(
                    is_given,
                    "the route requires {name:?} with each file: add --field {name}=VALUE"
                );
            }
        }
        Ok(Self(fields))
    }

    /// Returns the content type and the body. `boundary` is random, so that no file contains it.
    pub(super) fn encode(&self, item: &Item, boundary: &str) -> Result<(String, Bytes)> {
        let Some(file) = &item.file else {
            return Ok(("application/json".into(), item.json.clone().into()));
        };
        ensure!(
            size(item) <= MAX_FILE_BYTES,
            "the file is larger than 64 MiB: split it"
        );
        let (mime, data) = (
            mime_of(&file.path),
            fs::read(&file.path).context("cannot read the file")?,
        );
        if self.0.is_empty() {
            // A gateway would respond with 200 by itself.
            ensure!(!data.is_empty(), "the file is empty");
            return Ok((mime.into(), data.into()));
        }
        let filename = escape(file.name.rsplit('/').next().unwrap_or_default());
        let mut body = Vec::new();
        for (name, value) in &self.0 {
            let (more, content) = match value == EACH_FILE {
                true => (
                    format!("; filename=\"{filename}\"\r\nContent-Type: {mime}"),
                    &data[..],
                ),
                false => (String::new(), value.as_bytes()),
            };
            let head = format!(
                "--{boundary}\r\nContent-Disposition: form-data; name=\"{}\"{more}\r\n\r\n",
                escape(name)
            );
            for piece in [head.as_bytes(), content, b"\r\n"] {
                body.extend_from_slice(piece);
            }
        }
        body.extend_from_slice(format!("--{boundary}--\r\n").as_bytes());
        Ok((format!("multipart/form-data; boundary={boundary}"), body.into()))
    }
}

pub(super) fn size(item: &Item) -> u64 {
    let metadata = item.file.as_ref().and_then(|file| file.path.metadata().ok());
    metadata.map_or(item.json.len() as u64, |metadata| metadata.len())
}
