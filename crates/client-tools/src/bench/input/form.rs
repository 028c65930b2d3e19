//! Builds `multipart/form-data` from fields in the notation of curl.

use std::hash::{BuildHasher as _, RandomState};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use mosec_cli::options::uploads::{escape, mime_of};

use super::samples::{Samples, list_files, read};

/// Adds one form, or one for each file of a directory. The values of `literal` have no special characters.
pub(super) fn add_forms(samples: &mut Samples, flags: &[String], literal: &[String]) -> Result<()> {
    let fields = literal.iter().map(|flag| Field::text(flag));
    let fields = fields.chain(flags.iter().map(|flag| Field::parse(flag)));
    let fields = fields.collect::<Result<Vec<_>>>()?;
    let Some(varying) = fields.iter().max_by_key(|field| field.files.len()) else {
        return Ok(());
    };
    let boundary = format!("mosectl-{:016x}", RandomState::new().hash_one(0));
    let mime = format!("multipart/form-data; boundary={boundary}");
    for index in 0..varying.files.len().max(1) {
        let mut body = Vec::new();
        for field in &fields {
            body.extend_from_slice(format!("--{boundary}\r\n{}\r\n\r\n", field.head(index)).as_bytes());
            body.append(&mut field.file(index).map_or_else(|| Ok(field.text.into()), read)?);
            body.extend_from_slice(b"\r\n");
        }
        body.extend_from_slice(format!("--{boundary}--\r\n").as_bytes());
        let name = match varying.file(index) {
            Some(file) => format!("the form with {}", file.display()),
            None => "the form".into(),
        };
        samples.add(name, body.into_boxed_slice().into(), &mime)?;
    }
    Ok(())
}

#[derive(Default)]
struct Field<'a> {
    name: &'a str,
    text: &'a str,
    /// If there are any, the value is one of these instead of the text.
    files: Vec<PathBuf>,
    is_upload: bool,
    mime: Option<&'a str>,
    filename: Option<&'a str>,
}

impl<'a> Field<'a> {
    fn text(flag: &'a str) -> Result<Self> {
        let parts = flag.split_once('=').filter(|(name, _)| !name.is_empty());
        let (name, text) = parts
            .with_context(|| format!("the field {flag:?} has no name: write NAME=TEXT or NAME=@FILE"))?;
        Ok(Self {
            name,
            text,
            ..Self::default()
        })
    }

    fn parse(flag: &'a str) -> Result<Self> {
        let mut field = Self::text(flag)?;
        while let Some(at) = field.text.rfind(";type=").max(field.text.rfind(";filename=")) {
            let (text, option) = field.text.split_at(at);
            field.mime = field.mime.or(option.strip_prefix(";type="));
            field.filename = field.filename.or(option.strip_prefix(";filename=").map(unquote));
            field.text = text;
        }
        ensure!(
            !field.mime.is_some_and(|mime| mime.contains(['\r', '\n'])),
            "the type of the field {:?} has a line break: remove it",
            field.name
        );
        field.is_upload = field.text.starts_with('@');
        match field.text.strip_prefix(['@', '<']) {
            Some(path) => field.files = list_files(unquote(path))?,
            None => field.text = unquote(field.text),
        }
        Ok(field)
    }

    fn file(&self, index: usize) -> Option<&Path> {
        Some(&self.files[index.checked_rem(self.files.len())?])
    }

    fn head(&self, index: usize) -> String {
        let upload = self.file(index).filter(|_| self.is_upload);
        let own_name = upload
            .and_then(Path::file_name)
            .map(|name| name.to_string_lossy());
        let mut head = format!("Content-Disposition: form-data; name=\"{}\"", escape(self.name));
        if let Some(filename) = self.filename.or(own_name.as_deref()) {
            head += &format!("; filename=\"{}\"", escape(filename));
        }
        if let Some(mime) = self.mime.or(upload.map(mime_of)) {
            head += &format!("\r\nContent-Type: {mime}");
        }
        head
    }
}

fn unquote(text: &str) -> &str {
    text.strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'))
        .unwrap_or(text)
}
