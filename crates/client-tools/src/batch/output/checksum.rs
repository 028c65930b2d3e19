//! Shows whether the requests that have succeeded are unchanged, because their JSON lines have only line numbers.
//!
//! The hash is in a hidden file beside the output, and only while that has failed lines.

use std::ffi::OsString;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use mosec_files::json_lines::ReadError;
use ring::digest::{Context, SHA256};

use super::previous::{REMEDY, read_lines};
use crate::batch::input::CHANGED;
use crate::batch::source::Source;

pub(super) fn path(output: &Path) -> PathBuf {
    let mut name = OsString::from(".");
    name.push(output.file_name().unwrap_or_default());
    name.push(".hash");
    output.with_file_name(name)
}

pub(super) fn save(source: &Source, output: &Path) -> Result<()> {
    let hash = compute(source, output)?;
    ensure!(!source.has_changed(), CHANGED);
    Ok(fs::write(path(output), hash)?)
}

/// Fails if the requests differ, and returns whether the output has a hash.
pub(super) fn verify(source: &Source, output: &Path) -> Result<bool> {
    let Ok(saved) = fs::read_to_string(path(output)) else {
        return Ok(false);
    };
    match compute(source, output) {
        // The check of the input will list all such lines.
        Err(error) if matches!(error.downcast_ref(), Some(ReadError::Invalid { .. })) => {}
        hash => ensure!(
            hash? == saved,
            "requests that have succeeded have changed or moved: {REMEDY}. To keep their results anyway, delete {}",
            path(output).display()
        ),
    }
    Ok(true)
}

fn compute(source: &Source, output: &Path) -> Result<String> {
    let mut hash = Context::new(&SHA256);
    for (item, line) in source.items()?.zip(read_lines(File::open(output)?)) {
        let item = item?;
        if !line?.has_failed {
            // The JSON of a row also depends on the route's types, which the user may have corrected.
            let request = match source {
                Source::Table(_) => serde_json::to_string(&item.cells)?,
                _ => item.json,
            };
            hash.update(request.as_bytes());
        }
        hash.update(b"\n");
    }
    Ok(hex::encode(hash.finish()))
}
