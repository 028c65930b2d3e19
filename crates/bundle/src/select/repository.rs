//! Asks Git about a repository: its tracked files, and its ignore rules outside of `.gitignore`.
//!
//! The program `git` is used because only it reads every form of index, worktree and configuration. It does not select
//! the files, because `.mosecignore` overrides its rules, and because it misreads ignore files in UTF-16.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::ops::Bound;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, io};

/// Variables that Git sets for hooks. They would select another repository than the one that contains the directory.
const LOCATION_VARIABLES: [&str; 4] = ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_COMMON_DIR"];

/// The facts about a repository that decide which files Git ignores.
#[derive(Default)]
pub(crate) struct Repository {
    /// Absolute paths of the files and submodules in the index.
    tracked: BTreeSet<PathBuf>,
    /// `core.excludesFile` and `info/exclude`. The later one takes precedence.
    pub(crate) exclude_files: Vec<PathBuf>,
    /// `core.ignoreCase`.
    pub(crate) ignores_case: bool,
}

impl Repository {
    /// Reads the repository whose working tree begins at `top`.
    ///
    /// # Errors
    ///
    /// Returns an error if Git is not installed, or rejects the repository, for example because another user owns it.
    pub(crate) fn read(top: &Path) -> io::Result<Self> {
        let path = |bytes: &[u8]| top.join(OsStr::from_bytes(bytes));
        let line = |args: &[&str]| {
            let mut output = git(top, args)?;
            output.pop();
            io::Result::Ok(output)
        };
        let index = git(top, &["ls-files", "-z", "--cached"])?;
        let names = index.split(|&byte| byte == 0).filter(|name| !name.is_empty());
        let default = default_excludes_file();
        let default = format!("--default={}", default.unwrap_or_default().display());
        Ok(Self {
            tracked: names.map(path).collect(),
            exclude_files: vec![
                path(&line(&["config", "--path", &default, "core.excludesFile"])?),
                path(&line(&["rev-parse", "--git-path", "info/exclude"])?),
            ],
            ignores_case: line(&["config", "--bool", "--default=false", "core.ignoreCase"])? == b"true",
        })
    }

    /// Returns what is known about the repository at `top` without Git.
    pub(crate) fn without_git(top: &Path) -> Self {
        let files = default_excludes_file().into_iter();
        Self {
            exclude_files: files.chain([top.join(".git/info/exclude")]).collect(),
            ..Self::default()
        }
    }

    pub(crate) fn tracks(&self, path: &Path) -> bool {
        self.tracked.contains(path)
    }

    pub(crate) fn tracks_files_in(&self, dir: &Path) -> bool {
        // Paths are ordered by their components, so those in a directory directly follow it.
        let mut later = self
            .tracked
            .range::<Path, _>((Bound::Excluded(dir), Bound::Unbounded));
        later.next().is_some_and(|path| path.starts_with(dir))
    }
}

fn default_excludes_file() -> Option<PathBuf> {
    let dir = |name| env::var_os(name).filter(|dir| !dir.is_empty()).map(PathBuf::from);
    let config = dir("XDG_CONFIG_HOME").or_else(|| Some(dir("HOME")?.join(".config")))?;
    Some(config.join("git/ignore"))
}

/// Runs Git in the repository at `top`, and returns its output.
pub(crate) fn git(top: &Path, args: &[&str]) -> io::Result<Vec<u8>> {
    let mut command = Command::new("git");
    for name in LOCATION_VARIABLES {
        command.env_remove(name);
    }
    // If `top/.git` is damaged, Git must not use a repository further up.
    command.env("GIT_CEILING_DIRECTORIES", top.parent().unwrap_or(top));
    // Reading the index would run the program in this setting.
    command.args(["-c", "core.fsmonitor="]).args(args);
    let output = command.current_dir(top).stdin(Stdio::null()).output();
    let output = output.map_err(|error| io::Error::other(format!("cannot run git: {error}")))?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let message = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(message.lines().next().unwrap_or("git failed")))
}
