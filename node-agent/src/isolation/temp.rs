//! A directory for the temporary files and sockets of each pipeline.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use mosec_types::PipelineName;
use parking_lot::Mutex;
use tempfile::TempDir;

/// Maximum length of the agent's `TMPDIR`. A socket directory needs a parent of at most 47 bytes, and this module adds up
/// to 27.
const MAX_PARENT_BYTES: usize = 20;

/// The temporary directories of an agent. Dropping this removes them.
#[derive(Debug)]
pub(super) struct TempDirs {
    root: TempDir,
    /// systemd-tmpfiles does not clean a locked directory.
    _lock: File,
    /// The position of a pipeline is the name of its directory, because paths of sockets must be short.
    pipelines: Mutex<Vec<PipelineName>>,
}

impl TempDirs {
    /// Creates the directory of the agent that has locked `data_dir`, and removes those that it left when it was killed.
    pub(super) fn open(data_dir: &Path) -> io::Result<Self> {
        let parent = std::env::temp_dir().canonicalize().ok();
        let parent = parent.filter(|dir| dir.as_os_str().len() <= MAX_PARENT_BYTES);
        let parent = parent.map_or_else(|| Path::new("/tmp").canonicalize(), Ok)?;
        let id = mosec_bundle::id_of(data_dir.as_os_str().as_bytes()).to_string();
        let prefix = format!("mosec-{id:.8}-");
        for entry in fs::read_dir(&parent)?.flatten() {
            let is_own = entry.file_name().as_bytes().starts_with(prefix.as_bytes())
                && entry.file_type().is_ok_and(|kind| kind.is_dir());
            // An agent in another container may have the same paths.
            if is_own && File::open(entry.path()).is_ok_and(|dir| dir.try_lock().is_ok()) {
                let _ = fs::remove_dir_all(entry.path());
            }
        }
        let root = tempfile::Builder::new()
            .prefix(&prefix)
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(parent)?;
        let lock = File::open(root.path())?;
        // Some network file systems cannot lock directories.
        let _ = lock.try_lock();
        Ok(Self {
            root,
            _lock: lock,
            pipelines: Mutex::default(),
        })
    }

    pub(super) fn root(&self) -> &Path {
        self.root.path()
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
