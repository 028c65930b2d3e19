//! The context file. Other `mosectl` commands read it to find the control plane of a running `mosectl up`.
//!
//! The file is in `$XDG_RUNTIME_DIR/mosec` or `/tmp/mosec-<uid>`. Only the user may have access to this directory,
//! because a changed file could connect an operator to a malicious control plane.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use mosec_files::durable;
use rustix::process::{Pid, geteuid, test_kill_process};
use serde::{Deserialize, Serialize};

const FILE: &str = "context.json";

/// Addresses and identity of a running `mosectl up`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Context {
    /// Addresses of the control plane, as `host:port`.
    pub control_plane: Vec<String>,
    /// Directory with the operator's certificate and key.
    pub identity: PathBuf,
    /// URL of the gateway, such as `http://127.0.0.1:8000`.
    pub gateway: String,
    /// Id of the process that wrote this file.
    pub pid: u32,
}

/// Reason why the context file cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum ContextError {
    #[error("{} must be a directory that only this user can access", .0.display())]
    NotPrivate(PathBuf),
    #[error("cannot access {}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("{} is not a valid context file", path.display())]
    Content {
        path: PathBuf,
        source: serde_json::Error,
    },
}

/// Directory of the context file.
#[derive(Debug, Clone)]
pub struct ContextDir(PathBuf);

/// State of the context file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ContextState {
    Missing,
    /// The process that wrote the file has ended without removing the file.
    Stale(Context),
    Running(Context),
}

/// Published context file, which is removed on drop.
#[derive(Debug)]
pub struct PublishedContext {
    path: PathBuf,
}

impl ContextDir {
    /// Returns the current user's directory.
    pub fn for_current_user() -> Self {
        match std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from) {
            Some(dir) if dir.is_absolute() && dir.is_dir() => Self(dir.join("mosec")),
            _ => Self(PathBuf::from(format!("/tmp/mosec-{}", geteuid().as_raw()))),
        }
    }

    /// Reads the context file and checks whether its process is still running.
    pub(crate) fn find(&self) -> Result<ContextState, ContextError> {
        if !self.exists()? {
            return Ok(ContextState::Missing);
        }
        let path = self.0.join(FILE);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(ContextState::Missing),
            Err(source) => return Err(ContextError::Io { path, source }),
        };
        let context: Context =
            serde_json::from_str(&text).map_err(|source| ContextError::Content { path, source })?;
        Ok(if is_running(context.pid) {
            ContextState::Running(context)
        } else {
            ContextState::Stale(context)
        })
    }

    /// Writes the file. Returns `None` if another running process has published its own.
    pub fn publish(&self, context: &Context) -> Result<Option<PublishedContext>, ContextError> {
        let io_error = |path: &Path| {
            let path = path.to_owned();
            move |source| ContextError::Io { path, source }
        };
        match DirBuilder::new().mode(0o700).create(&self.0) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                return Err(io_error(&self.0)(error));
            }
            _ => {}
        }
        match self.find() {
            Ok(ContextState::Running(other)) if other.pid != context.pid => return Ok(None),
            // Replace an unreadable file.
            Ok(_) | Err(ContextError::Content { .. }) => {}
            Err(error) => return Err(error),
        }
        let path = self.0.join(FILE);
        let text = serde_json::to_string_pretty(context).map_err(|source| ContextError::Content {
            path: path.clone(),
            source,
        })?;
        durable::write(&path, text.as_bytes()).map_err(io_error(&path))?;
        Ok(Some(PublishedContext { path }))
    }

    /// Returns whether the directory exists.
    ///
    /// # Errors
    ///
    /// Returns an error if the path is not a directory, or if other users can access it.
    fn exists(&self) -> Result<bool, ContextError> {
        match fs::symlink_metadata(&self.0) {
            Ok(metadata) => {
                let is_private =
                    metadata.is_dir() && metadata.uid() == geteuid().as_raw() && metadata.mode() & 0o077 == 0;
                if is_private {
                    Ok(true)
                } else {
                    Err(ContextError::NotPrivate(self.0.clone()))
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(source) => Err(ContextError::Io {
                path: self.0.clone(),
                source,
            }),
        }
    }
}

impl Drop for PublishedContext {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
        // Fails if the directory contains other files.
        let _ = self.path.parent().map(fs::remove_dir);
    }
}

fn is_running(pid: u32) -> bool {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    // Returns false for another user's process, because such a process has not written this file.
    pid.is_some_and(|pid| test_kill_process(pid).is_ok())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn context(pid: u32) -> Context {
        Context {
            control_plane: vec!["127.0.0.1:7400".into()],
            identity: "/data/operator".into(),
            gateway: "http://127.0.0.1:8000".into(),
            pid,
        }
    }

    /// Process id that is never in use, because it exceeds the kernel's limit of 2^22.
    const UNUSED_PID: u32 = 1 << 30;

    #[test]
    fn a_published_context_is_found_until_it_is_dropped() {
        let parent = tempfile::tempdir().unwrap();
        let dir = ContextDir(parent.path().join("mosec"));
        assert_eq!(dir.find().unwrap(), ContextState::Missing);
        let mine = context(std::process::id());
        let published = dir.publish(&mine).unwrap().unwrap();
        assert_eq!(dir.find().unwrap(), ContextState::Running(mine));
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&dir.0), mode(&published.path)), (0o700, 0o600));
        assert!(
            dir.publish(&context(UNUSED_PID)).unwrap().is_none(),
            "the file of another process is not replaced"
        );
        drop(published);
        assert!(!dir.0.exists());
    }

    #[test]
    fn the_file_of_an_ended_process_is_stale_and_replaced() {
        let parent = tempfile::tempdir().unwrap();
        let dir = ContextDir(parent.path().join("mosec"));
        std::mem::forget(dir.publish(&context(UNUSED_PID)).unwrap().unwrap());
        assert_eq!(dir.find().unwrap(), ContextState::Stale(context(UNUSED_PID)));
        let mine = context(std::process::id());
        let _published = dir.publish(&mine).unwrap().unwrap();
        assert_eq!(dir.find().unwrap(), ContextState::Running(mine));
    }

    #[test]
    fn a_directory_open_to_others_is_rejected() {
        let parent = tempfile::tempdir().unwrap();
        let dir = ContextDir(parent.path().join("mosec"));
        fs::create_dir(&dir.0).unwrap();
        fs::set_permissions(&dir.0, fs::Permissions::from_mode(0o755)).unwrap();
        assert!(matches!(dir.find(), Err(ContextError::NotPrivate(_))));
        assert!(matches!(
            dir.publish(&context(1)),
            Err(ContextError::NotPrivate(_))
        ));
        fs::remove_dir(&dir.0).unwrap();
        std::os::unix::fs::symlink(parent.path(), &dir.0).unwrap();
        assert!(matches!(dir.find(), Err(ContextError::NotPrivate(_))));
    }

    #[test]
    fn an_invalid_file_causes_an_error_and_can_be_replaced() {
        let parent = tempfile::tempdir().unwrap();
        let dir = ContextDir(parent.path().join("mosec"));
        DirBuilder::new().mode(0o700).create(&dir.0).unwrap();
        fs::write(dir.0.join(FILE), "{").unwrap();
        assert!(matches!(dir.find(), Err(ContextError::Content { .. })));
        assert!(dir.publish(&context(std::process::id())).unwrap().is_some());
    }
}
