//! Turns the response of a job into a value for the output, or into a file.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use anyhow::{Context as _, Result};
use hyper::Response;
use hyper::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use mosec_files::durable;
use mosec_files::formats::{Binary, is_json, why_not_json};
use mosec_files::json_lines::on_one_line;
use serde_json::Value;

use crate::batch::input::hash;
use crate::batch::journal::Outcome;
use crate::batch::results::{failure, unwrap_error};
use crate::batch::settings::Settings;
use crate::batch::source::Item;

/// Leaves room for an extension within the 255 bytes of a name.
const MAX_NAME_BYTES: usize = 240;
/// A larger result becomes a file, even if it is text.
const MAX_VALUE_BYTES: usize = 16 << 20;

pub(super) fn store(response: Response<impl Read>, item: &Item, settings: &Settings) -> Result<Outcome> {
    let ((head, mut rest), mut start) = (response.into_parts(), Vec::new());
    rest.by_ref()
        .take(MAX_VALUE_BYTES as u64 + 1)
        .read_to_end(&mut start)?;
    let (status, body, headers) = (head.status, &start[..], &head.headers);
    let mime = headers
        .get(CONTENT_TYPE)
        .and_then(|mime| mime.to_str().ok()?.split(';').next());
    let mime = mime.unwrap_or("text/plain").trim();
    let is_value = settings.result_files.is_none()
        && body.len() <= MAX_VALUE_BYTES
        && !headers.contains_key(CONTENT_DISPOSITION)
        && (mime.starts_with("text/") || mime.contains("json"));
    let (field, value, warning) = match (status.is_success(), str::from_utf8(body)) {
        (false, Ok(text)) if is_json(text) => ("error", on_one_line(unwrap_error(text)), None),
        (false, _) => ("error", failure(None, &String::from_utf8_lossy(body)).value, None),
        (true, Ok(text)) if is_value && is_json(text) => ("result", on_one_line(text), None),
        (true, Ok(text)) if is_value => ("result", Value::from(text).to_string(), why_not_json(text)),
        (true, _) => {
            let path = settings
                .result_dir()
                .join(format!("{}.{}", stem(item), extension(mime, body)));
            write(&path, body.chain(rest)).with_context(|| format!("cannot write {}", path.display()))?;
            (
                "result_file",
                Value::from(path.to_string_lossy()).to_string(),
                None,
            )
        }
    };
    Ok(Outcome {
        status: status.as_str().into(),
        field: field.into(),
        value,
        warning: warning.map(String::from),
        request_id: headers
            .get("x-request-id")
            .and_then(|id| id.to_str().ok())
            .map(String::from),
    })
}

/// The server has no say in the name. It keeps the extension of the input, because `a.jpg` may be beside `a.png`.
fn stem(item: &Item) -> String {
    match &item.file {
        Some(file) if file.name.split('/').all(|part| part.len() <= MAX_NAME_BYTES) => file.name.clone(),
        Some(file) => hash(file.name.as_bytes()),
        // Rows may move before a retry, which must not overwrite the result of another request.
        None => format!("{}-{:.8}", item.line, hash(item.json.as_bytes())),
    }
}

fn extension(mime: &str, body: &[u8]) -> &'static str {
    let detected = Binary::of(body).map(|format| format.extension);
    let declared: &[&str] = match mime {
        "application/json" if body.len() > MAX_VALUE_BYTES && matches!(body[0], b'{' | b'[') => &["json"],
        // Workers with their own `serialize` declare JSON by default.
        "application/json" if !str::from_utf8(body).is_ok_and(is_json) => &[],
        "application/octet-stream" => &[],
        "text/plain" => &["txt"],
        "audio/mpeg" => &["mp3"],
        _ => mime_guess::get_mime_extensions_str(mime).unwrap_or_default(),
    };
    let find = |wanted: Option<&str>| declared.iter().copied().find(|known| Some(*known) == wanted);
    let best = find(detected).or(find(mime.rsplit('/').next()));
    best.or(declared.first().copied()).or(detected).unwrap_or("bin")
}

fn write(path: &Path, mut content: impl Read) -> io::Result<()> {
    durable::create_dir(durable::parent(path))?;
    io::copy(&mut content, &mut File::create(path)?)?;
    durable::sync(path)?;
    durable::sync(durable::parent(path))
}
