//! Deletes each `TemporaryDirectory` of a preloaded module. No process can do this, because all forks share them.

use std::path::{Path, PathBuf};

/// Dropping this deletes the directories.
pub(super) struct Directories(Vec<PathBuf>);

impl Directories {
    /// `only_in`: the temporary directory of an isolated pipeline, which must not make the agent delete anything else.
    pub(super) fn new(mut paths: Vec<PathBuf>, only_in: Option<&Path>) -> Self {
        paths.retain(|path| path.file_name().is_some() && (only_in.is_none() || path.parent() == only_in));
        // With a trailing slash, the deletion would follow a symbolic link.
        Self(paths.iter().map(|path| path.components().collect()).collect())
    }
}

impl Drop for Directories {
    fn drop(&mut self) {
        for path in &self.0 {
            // User code may have deleted it.
            let _ = std::fs::remove_dir_all(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_isolated_pipeline_loses_only_its_own_directories() {
        let root = tempfile::tempdir().unwrap();
        let own = root.path().join("own");
        for name in ["own/model", "other/data"] {
            std::fs::create_dir_all(root.path().join(name)).unwrap();
        }
        std::os::unix::fs::symlink("../other", own.join("link")).unwrap();
        let paths =
            ["model", "..", "../other", "link/data", "link/.", "link/", "link"].map(|name| own.join(name));
        drop(Directories::new(paths.into(), Some(&own)));
        assert!(!own.join("model").exists() && root.path().join("other/data").exists());
    }
}
