//! Creates the body of a job: JSON, a file, or a form with a file.

use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, Result, ensure};
use mosec_cli::options::uploads::{escape, mime_of};

use crate::batch::body::{Piece, Submission};
use crate::batch::input::hash;
use crate::batch::schema::Schema;
use crate::batch::settings::{EACH_FILE, Settings};
use crate::batch::source::Item;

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

    /// `run` is random, so it also serves as a boundary that no file contains.
    pub(super) fn encode(&self, item: &Item, run: &str) -> Result<Submission> {
        let submission = |version: &str, mime: &str, body| Submission {
            key: format!("{run}-{}-{}", item.line, hash(version.as_bytes())),
            mime: mime.into(),
            body,
        };
        let Some(file) = &item.file else {
            return Ok(submission(
                &item.json,
                "application/json",
                vec![Piece::Text(item.json.clone())],
            ));
        };
        let metadata = file.path.metadata().context("cannot read the file")?;
        let (mime, bytes) = (mime_of(&file.path), metadata.len());
        let version = format!("{bytes} {} {}", metadata.mtime(), metadata.mtime_nsec());
        let path = std::path::absolute(&file.path)?.into();
        let content = Piece::File { path, bytes };
        if self.0.is_empty() {
            // A gateway would respond with 200 by itself.
            ensure!(bytes > 0, "the file is empty");
            return Ok(submission(&version, mime, vec![content]));
        }
        let filename = escape(file.name.rsplit('/').next().unwrap_or_default());
        let mut body = Vec::new();
        for (name, value) in &self.0 {
            let (more, content) = match value == EACH_FILE {
                true => (
                    format!("; filename=\"{filename}\"\r\nContent-Type: {mime}"),
                    content.clone(),
                ),
                false => (String::new(), Piece::Text(value.clone())),
            };
            let name = escape(name);
            let head = format!("--{run}\r\nContent-Disposition: form-data; name=\"{name}\"{more}\r\n\r\n");
            body.extend([Piece::Text(head), content, Piece::Text("\r\n".into())]);
        }
        body.push(Piece::Text(format!("--{run}--\r\n")));
        Ok(submission(
            &version,
            &format!("multipart/form-data; boundary={run}"),
            body,
        ))
    }
}

pub(super) fn size(item: &Item) -> u64 {
    let metadata = item.file.as_ref().and_then(|file| file.path.metadata().ok());
    metadata.map_or(item.json.len() as u64, |metadata| metadata.len())
}
