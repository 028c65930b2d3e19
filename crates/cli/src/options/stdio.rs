//! Reads a backup from standard input, or writes it to standard output, if its path is `-`. Both use a temporary file,
//! because a backup must be complete before it is used.

use std::fs::File;
use std::io::{self, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use tempfile::NamedTempFile;

use crate::failure::{Failure, Result};

/// Returns whether the path is `-`, which means standard input or output. A file with this name is `./-`.
pub fn is_stdio(path: &Path) -> bool {
    path == Path::new("-")
}

/// File to read: the named one, or a copy of standard input.
#[derive(Debug)]
pub enum Input {
    Named(PathBuf),
    Copied(NamedTempFile),
}

impl Input {
    /// Opens the file. For `-`, it blocks until standard input ends.
    pub fn open(path: PathBuf) -> Result<Self> {
        if !is_stdio(&path) {
            return Ok(Self::Named(path));
        }
        let mut input = io::stdin().lock();
        if input.is_terminal() {
            return Err(Failure::usage(
                "cannot read a backup from a terminal: redirect standard input",
            ));
        }
        // The prefix tells users where the backup came from, because errors contain the file name.
        let mut file = tempfile::Builder::new()
            .prefix("standard-input-")
            .tempfile()
            .context("cannot create a temporary file")?;
        let copied = io::copy(&mut input, &mut file);
        copied.with_context(|| format!("cannot copy standard input to {}", file.path().display()))?;
        Ok(Self::Copied(file))
    }

    pub fn path(&self) -> &Path {
        match self {
            Self::Named(path) => path,
            Self::Copied(file) => file.path(),
        }
    }
}

/// Returns an error if standard output is a terminal, because backups are binary.
pub fn reject_terminal() -> Result {
    if io::stdout().is_terminal() {
        let message = "cannot write a backup to a terminal";
        return Err(Failure::usage(message).hint("redirect it with `mosectl backup - > FILE`"));
    }
    Ok(())
}

/// Writes a file to standard output. Fails if the reader closes it early, because the backup would be incomplete.
pub fn copy_to_stdout(path: &Path) -> Result {
    let mut out = io::stdout().lock();
    let written = File::open(path).and_then(|mut file| io::copy(&mut file, &mut out));
    written
        .and_then(|_| out.flush())
        .context("cannot write the backup to standard output")?;
    Ok(())
}
