//! Finds the crates and the source files of the workspace.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

pub(crate) fn cargo_metadata() -> anyhow::Result<Value> {
    let output = cargo(&["metadata", "--no-deps", "--offline", "--format-version", "1"])?;
    Ok(serde_json::from_str(&output)?)
}

/// Runs Cargo in the workspace, and returns its output.
pub(crate) fn cargo(args: &[&str]) -> anyhow::Result<String> {
    let output = Command::new(env!("CARGO"))
        .args(args)
        .current_dir(root())
        .output()?;
    anyhow::ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

pub(crate) fn rows(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

pub(crate) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Returns all Rust source files of the workspace.
pub(crate) fn source_files() -> anyhow::Result<Vec<PathBuf>> {
    let metadata = cargo_metadata()?;
    let crates = rows(&metadata["packages"]).map(|package| text(&package["manifest_path"]));
    let mut dirs: Vec<_> = crates
        .map(|manifest| Path::new(&manifest).with_file_name("src"))
        .filter(|dir| dir.is_dir())
        .collect();
    let mut sources = Vec::new();
    while let Some(dir) = dirs.pop() {
        for entry in dir.read_dir()? {
            let path = entry?.path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                sources.push(path);
            }
        }
    }
    Ok(sources)
}
