//! A directory for the temporary files and sockets of each pipeline.
//!
//! The path of a socket has at most 107 bytes, and Ray adds 68 to `TMPDIR`. The names are therefore so short that the
//! directory of an engine, such as `/tmp/mosec-Ab3dEf/0/_1`, is no longer than without isolation.

use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use mosec_files::temp::{LockedDir, remove_unlocked};
use mosec_types::PipelineName;
use parking_lot::Mutex;

/// Maximum length of the agent's `TMPDIR`. It leaves room for the sockets of Ray in a worker, and of vLLM in an engine.
const MAX_PARENT_BYTES: usize = 20;
const PREFIX: &str = "mosec-";

/// The temporary directories of an agent. Dropping this removes them.
#[derive(Debug)]
pub(super) struct TempDirs {
    root: LockedDir,
    /// The position of a pipeline is the name of its directory, because paths of sockets must be short.
    pipelines: Mutex<Vec<PipelineName>>,
    processes: AtomicU64,
}

impl TempDirs {
    /// Creates the directory of the agent that has locked `data_dir`, and removes those that it left when it was killed.
    /// `shared`: directories without links that all pipelines may write to.
    pub(super) fn open(data_dir: &Path, shared: &[PathBuf]) -> io::Result<Self> {
        let parent = choose_parent([std::env::temp_dir(), "/tmp".into(), "/var/tmp".into()], shared)?;
        let id = mosec_bundle::id_of(data_dir.as_os_str().as_bytes()).to_string();
        // A file with this name marks the directories of this agent. Earlier releases began their names with it.
        let mark = format!("{PREFIX}{id:.8}-");
        // The lock matters, because an agent in another container may have the same paths.
        remove_unlocked(&parent, PREFIX, rustix::process::geteuid().as_raw(), |dir| {
            let name = dir.file_name().unwrap_or_default();
            name.as_bytes().starts_with(mark.as_bytes()) || dir.join(&mark).exists()
        });
        let root = LockedDir::create(&parent, PREFIX, 0o700)?;
        File::create(root.path().join(mark))?;
        Ok(Self {
            root,
            pipelines: Mutex::default(),
            processes: AtomicU64::default(),
        })
    }

    pub(super) fn root(&self) -> &Path {
        self.root.path()
    }

    /// Returns a new name for the directory of a process.
    pub(super) fn next_name(&self) -> String {
        format!("_{:x}", self.processes.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns the directory of a pipeline, and creates it if necessary.
    pub(super) fn ensure(&self, pipeline: &PipelineName) -> io::Result<PathBuf> {
        let mut pipelines = self.pipelines.lock();
        let number = pipelines
            .iter()
            .position(|known| known == pipeline)
            .unwrap_or_else(|| {
                pipelines.push(pipeline.clone());
                pipelines.len() - 1
            });
        let dir = self.root().join(number.to_string());
        match fs::create_dir(&dir) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => Ok(dir),
        }
    }
}

/// Returns the first directory that is short enough, and in which files can be hidden.
fn choose_parent(candidates: impl IntoIterator<Item = PathBuf>, shared: &[PathBuf]) -> io::Result<PathBuf> {
    candidates
        .into_iter()
        .filter_map(|dir| dir.canonicalize().ok())
        .filter(|dir| !shared.iter().any(|shared| dir.starts_with(shared)))
        .min_by_key(|dir| dir.as_os_str().len() > MAX_PARENT_BYTES)
        .ok_or_else(|| io::Error::other("set TMPDIR to a directory outside of --worker-write"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parent_is_short_and_not_shared() {
        let long = tempfile::tempdir().unwrap();
        let long = tempfile::tempdir_in(&long).unwrap();
        let candidates = || [long.path().to_owned(), "/dev".into(), "/usr".into()];
        assert_eq!(choose_parent(candidates(), &[]).unwrap(), Path::new("/dev"));
        assert_eq!(
            choose_parent(candidates(), &["/dev".into()]).unwrap(),
            Path::new("/usr")
        );
        assert!(choose_parent(candidates(), &["/".into()]).is_err());
    }
}
