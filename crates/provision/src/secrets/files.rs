//! Private directories for the files with secrets that processes read.
//!
//! An agent has one directory, which exists while it has a subdirectory for a process. Each subdirectory holds a shared
//! lock on it. So a directory without a lock is left from a crash, and the next agent of this user removes it.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, Mode, OFlags};

/// Start of the name of an agent's directory.
const PREFIX: &str = "mosec-secrets-";
/// Variables with a directory in memory for this user. systemd sets the first for `RuntimeDirectory=`, and the second for
/// a login.
const RUNTIME_VARIABLES: [&str; 2] = ["RUNTIME_DIRECTORY", "XDG_RUNTIME_DIR"];
const SHARED_MEMORY: &str = "/dev/shm";
/// Attempts to create a subdirectory. One fails if another thread or agent removes the empty parent at that moment.
const ATTEMPTS: u32 = 5;

/// The directory of this agent.
#[derive(Clone)]
pub struct FilesRoot(PathBuf);

/// The directory of one process. Dropping this removes it.
pub(super) struct FilesDir {
    path: PathBuf,
    root_lock: File,
}

/// Returns the directory for the secrets of this user's agents, if the user has a runtime directory. It may not exist yet.
pub fn runtime_dir() -> Option<PathBuf> {
    // systemd separates several directories with colons.
    let first = |name| std::env::split_paths(&std::env::var_os(name)?).next();
    let mut dirs = RUNTIME_VARIABLES.into_iter().filter_map(first);
    let dir = dirs.find(|dir| is_writable(dir) && !dir.starts_with(SHARED_MEMORY))?;
    Some(dir.join("mosec-secrets"))
}

fn is_writable(dir: &Path) -> bool {
    dir.is_absolute() && rustix::fs::access(dir, Access::WRITE_OK).is_ok()
}

impl FilesRoot {
    /// Chooses a place, if possible in memory.
    ///
    /// `hidden`: a directory that isolated workers cannot read. It replaces `/dev/shm`, which all of them can read.
    pub fn choose(hidden: Option<&Path>) -> Self {
        let shared = || Some(PathBuf::from(SHARED_MEMORY)).filter(|dir| is_writable(dir));
        let parent = runtime_dir().or(hidden.map(Path::to_owned)).or_else(shared);
        Self::below(&parent.unwrap_or_else(std::env::temp_dir))
    }

    /// Chooses a name in `parent`, and removes the directories that crashed agents have left there.
    pub(super) fn below(parent: &Path) -> Self {
        for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(PREFIX)
                && let Ok(dir) = open_own_dir(&entry.path())
                && dir.try_lock().is_ok()
                && let Err(error) = fs::remove_dir_all(entry.path())
            {
                tracing::warn!(path = %entry.path().display(), %error, "cannot remove old files with secrets");
            }
        }
        Self(parent.join(format!("{PREFIX}{:016x}", rand::random::<u64>())))
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    /// Creates an empty directory for one process.
    pub(super) fn create_dir(&self) -> io::Result<FilesDir> {
        let mut attempts = (1..ATTEMPTS).map(|_| self.try_create_dir());
        let is_removed = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
        let result = attempts.find(|result| !result.as_ref().is_err_and(is_removed));
        result.unwrap_or_else(|| self.try_create_dir())
    }

    fn try_create_dir(&self) -> io::Result<FilesDir> {
        DirBuilder::new().mode(0o700).recursive(true).create(&self.0)?;
        let root_lock = open_own_dir(&self.0)?;
        // Only an agent that removes the directory has an exclusive lock.
        if matches!(root_lock.try_lock_shared(), Err(TryLockError::WouldBlock))
            || root_lock.metadata()?.nlink() == 0
        {
            return Err(io::ErrorKind::NotFound.into());
        }
        let path = self.0.join(format!("{:016x}", rand::random::<u64>()));
        DirBuilder::new().mode(0o700).create(&path)?;
        Ok(FilesDir { path, root_lock })
    }
}

/// Opens a directory that only this user can use. Other users may create directories and links in `/dev/shm`.
fn open_own_dir(path: &Path) -> io::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let dir = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let metadata = dir.metadata()?;
    if metadata.uid() != rustix::process::geteuid().as_raw() || metadata.mode() & 0o077 != 0 {
        return Err(io::Error::other("other users have access to this directory"));
    }
    Ok(dir)
}

impl FilesDir {
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Creates a file that only this user can read, unless it exists. Returns its path.
    pub(super) fn add(&self, name: &str, content: &[u8]) -> io::Result<PathBuf> {
        let path = self.path.join(name);
        if !path.exists() {
            let mut options = File::options();
            let mut file = options.write(true).create_new(true).mode(0o400).open(&path)?;
            file.write_all(content)?;
        }
        Ok(path)
    }
}

impl Drop for FilesDir {
    fn drop(&mut self) {
        match fs::remove_dir_all(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(path = %self.path.display(), %error, "cannot remove files with secrets");
            }
            _ => {}
        }
        if let Some(root) = self.path.parent() {
            // This fails while other processes have a directory.
            let _ = fs::remove_dir(root);
        }
        // A child process has a copy of the descriptor until it runs its program.
        let _ = self.root_lock.unlock();
    }
}
