//! The files of a directory that belong in its bundle, and those that were left out.

use std::collections::{BTreeMap, BTreeSet};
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

    /// Leaves out the regular files for whose full path `is_excluded` returns true.
    pub fn leave_out_files(&mut self, reason: &Reason, is_excluded: impl Fn(&Path) -> bool) {
        self.entries.retain(|path, entry| {
            let stays = !matches!(entry, Entry::File { .. }) || !is_excluded(&self.root.join(path));
            if !stays {
                let (path, reason) = (path.clone(), reason.clone());
                self.left_out.push(LeftOut {
                    path,
                    is_dir: false,
                    reason,
                });
            }
            stays
        });
    }

    pub(super) fn leave_out_models(&mut self, models: &BTreeSet<PathBuf>) {
        let is_model = |path: &Path| path.ancestors().any(|path| models.contains(path));
        let modules = self.entries.iter().filter(|(path, entry)| {
            matches!(entry, Entry::File { .. })
                && path.extension().is_some_and(|end| end == "py")
                && is_model(path)
        });
        let kept: BTreeSet<_> = modules
            .flat_map(|(path, _)| path.ancestors())
            .map(Path::to_owned)
            .collect();
        self.entries
            .retain(|path, _| !is_model(path) || kept.contains(path));
        self.left_out.retain(|entry| !is_model(&entry.path));
        let outermost = models.iter().filter(|path| !path.parent().is_some_and(is_model));
        self.left_out.extend(outermost.map(|path| LeftOut {
            path: path.clone(),
            is_dir: self.root.join(path).is_dir(),
            reason: Reason::ModelFiles,
        }));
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
    /// `.git`, compiled Python files, virtual environments and manifests of scripts, which other hosts cannot use.
    Generated,
    CondaEnvironment,
    /// A directory with certificates and keys of a cluster, which must stay secret.
    Identity,
    /// A path of `model_files`, which is uploaded separately.
    ModelFiles,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Mosecignore => write!(f, "excluded by {IGNORE_FILE}"),
            Self::Git(file) => write!(f, "ignored by {}", file.display()),
            Self::Generated => f.write_str("only useful on this host"),
            Self::CondaEnvironment => f.write_str("a conda environment"),
            Self::Identity => f.write_str("contains keys of a cluster"),
            Self::ModelFiles => f.write_str("uploaded as `model_files`"),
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
