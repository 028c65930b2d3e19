//! The files of a directory that belong in its bundle, and those that were left out.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use crate::limits::IGNORE_FILE;

/// The result of [`select`](super::select). All paths are relative to the directory, unless their description differs.
#[derive(Debug, Default)]
pub struct Selection {
    pub(crate) root: PathBuf,
    /// The archive has the same order.
    pub(crate) entries: BTreeMap<PathBuf, Entry>,
    /// Excluded files and directories, without the content of these directories. Sorted by path.
    pub left_out: Vec<LeftOut>,
    pub warnings: Vec<Warning>,
}

impl Selection {
    /// Returns the selected files and links, sorted by path.
    pub fn files(&self) -> impl Iterator<Item = &Path> {
        let files = self
            .entries
            .iter()
            .filter(|(_, entry)| **entry != Entry::Directory);
        files.map(|(path, _)| path.as_path())
    }
}

/// One entry of a bundle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Entry {
    Directory,
    File { bytes: u64, executable: bool },
    Link { target: PathBuf },
}

/// A file or directory that is not part of the bundle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeftOut {
    pub path: PathBuf,
    pub is_dir: bool,
    pub reason: Reason,
}

/// The rule that excludes a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reason {
    Mosecignore,
    /// A pattern of Git, in the file with this absolute path.
    Git(PathBuf),
    /// `.git`, compiled Python files and virtual environments, which other hosts cannot use.
    Generated,
    CondaEnvironment,
    /// A directory with certificates and keys of a cluster, which must stay secret.
    Identity,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Mosecignore => write!(f, "excluded by {IGNORE_FILE}"),
            Self::Git(file) => write!(f, "ignored by {}", file.display()),
            Self::Generated => f.write_str("only useful on this host"),
            Self::CondaEnvironment => f.write_str("a conda environment"),
            Self::Identity => f.write_str("contains keys of a cluster"),
        }
    }
}

/// A sign that the bundle contains other files than the user wants.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Warning {
    /// Git cannot read the repository with this absolute path.
    GitFailed { repository: PathBuf, cause: String },
    /// A selected file has a name such as `.env`.
    EnvFile(PathBuf),
    /// A path is selected only because Git does not expand the braces of a pattern.
    Braces { pattern: String, path: PathBuf },
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::GitFailed { repository, cause } => write!(
                f,
                "cannot ask Git about {}, so ignore rules also exclude tracked files, and Git's settings do not apply: {cause}",
                repository.display()
            ),
            Self::EnvFile(path) => write!(
                f,
                "{path} may contain secrets, and is uploaded to members, nodes and backups: add the line `/{path}` to \
                 {IGNORE_FILE} to exclude it, or `!/{path}` to confirm it",
                path = path.display()
            ),
            Self::Braces { pattern, path } => write!(
                f,
                "`{pattern}` in .gitignore does not exclude {}, because Git does not expand braces: write one line for \
                 each alternative",
                path.display()
            ),
        }
    }
}
