//! Errors of selecting and packing files.

use std::io;
use std::path::{Path, PathBuf};

use crate::limits::{IGNORE_FILE, MAX_ENTRIES};
use crate::links::LinkOutside;

/// Error when packing a directory.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PackError {
    #[error("{} is not a directory", .0.display())]
    NotADirectory(PathBuf),
    #[error("{} cannot be read", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("{} contains an invalid pattern", path.display())]
    Pattern { path: PathBuf, source: ignore::Error },
    #[error(transparent)]
    LinkOutside(#[from] LinkOutside),
    #[error("{} is {what}, but a bundle can only contain files, directories and links: exclude it with {IGNORE_FILE}", path.display())]
    Special { path: PathBuf, what: &'static str },
    #[error(
        "{path} contains a private key: add the line `/{path}` to {IGNORE_FILE} to exclude it, or `!/{path}` to upload it",
        path = .0.display()
    )]
    PrivateKey(PathBuf),
    #[error("{} changed while it was being packed: try again", .0.display())]
    Changed(PathBuf),
    #[error("the directory {} contains {found} files and directories, more than {MAX_ENTRIES}: exclude some with {IGNORE_FILE}", path.display())]
    TooMany { path: PathBuf, found: usize },
    #[error(
        "the directory {} is larger than {} {state}: exclude files with {IGNORE_FILE}; its largest files are {largest}",
        path.display(),
        format_size(*limit)
    )]
    TooLarge {
        path: PathBuf,
        limit: u64,
        /// `compressed` or `unpacked`.
        state: &'static str,
        largest: String,
    },
    #[error("cannot write the archive")]
    Write(#[source] io::Error),
}

impl PackError {
    pub(crate) fn io(path: &Path, source: io::Error) -> Self {
        Self::Io {
            path: path.to_owned(),
            source,
        }
    }
}

/// Formats a number of bytes, such as `1.5 MiB`.
pub fn format_size(bytes: u64) -> String {
    match bytes {
        0..1024 => format!("{bytes} B"),
        1024..1_048_576 => format!("{:.1} KiB", bytes as f64 / 1024.0),
        _ => format!("{:.1} MiB", bytes as f64 / 1_048_576.0),
    }
}
