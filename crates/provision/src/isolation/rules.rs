//! Selects the paths that a sandbox may read and write.
//!
//! Landlock can only allow a directory with all that it contains. To hide `/a/b`, the rules therefore allow the other
//! entries of `/` and of `/a`. Entries that appear there later are missing until the next start of a process.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mosec_os::host::Access;

/// Directory for semaphores and for the shared memory of libraries. They accept no other one.
pub(super) const SHARED_MEMORY: &str = "/dev/shm";
/// CUDA opens devices for writing, and fails if it cannot name its threads in `/proc`.
const KERNEL_FILES: [&str; 2] = ["/dev", "/proc"];

/// The paths that are the same for all pipelines. They contain no links.
#[derive(Debug)]
pub(super) struct Paths {
    hidden: Vec<PathBuf>,
    /// A hidden directory without sockets, which is usually in `/run`.
    secrets_dir: Option<PathBuf>,
    /// Exceptions in hidden directories.
    readable: Vec<PathBuf>,
    writable: Vec<PathBuf>,
}

impl Paths {
    /// # Errors
    ///
    /// Returns an error if a directory in `writable` is missing, or if it would expose a hidden path.
    pub(super) fn new(
        hidden: impl IntoIterator<Item = PathBuf>,
        secrets_dir: Option<&Path>,
        readable: Vec<PathBuf>,
        writable: &[PathBuf],
    ) -> anyhow::Result<Self> {
        let secrets_dir = secrets_dir.map(resolve).transpose()?;
        let hidden = hidden
            .into_iter()
            .chain(secrets_dir.clone())
            .map(|path| resolve(&path));
        let hidden = hidden.collect::<anyhow::Result<Vec<_>>>()?;
        let mut dirs = vec![resolve(SHARED_MEMORY.as_ref())?];
        for given in writable {
            let dir = resolve(given)?;
            anyhow::ensure!(
                dir.is_dir(),
                "--worker-write {} is not a directory: create it",
                given.display()
            );
            // Workers could replace the inner directory with a link, which the next start of the agent would follow.
            if let Some(other) = dirs
                .iter()
                .find(|other| other.starts_with(&dir) || dir.starts_with(other))
            {
                anyhow::bail!(
                    "--worker-write {} overlaps with {}, which workers can write to: name only separate directories",
                    given.display(),
                    other.display()
                );
            }
            dirs.push(dir);
        }
        for dir in &dirs {
            if let Some(path) = hidden.iter().find(|path| path.starts_with(dir)) {
                anyhow::bail!(
                    "cannot hide {} from workers, because they can write to {}: move one of them",
                    path.display(),
                    dir.display()
                );
            }
        }
        Ok(Self {
            hidden,
            secrets_dir,
            readable,
            writable: dirs,
        })
    }

    /// Returns the hidden paths in a directory without links.
    pub(super) fn hidden_in(&self, dir: &Path) -> impl Iterator<Item = &PathBuf> {
        self.hidden.iter().filter(move |hidden| hidden.starts_with(dir))
    }

    /// Returns whether all pipelines may write to a path without links.
    pub(super) fn is_writable(&self, path: &Path) -> bool {
        self.writable.iter().any(|dir| path.starts_with(dir))
    }

    /// Returns whether all pipelines may read a path without links.
    pub(super) fn is_readable(&self, path: &Path) -> bool {
        let depth = |dirs: &[PathBuf]| {
            let parents = dirs.iter().filter(|dir| path.starts_with(dir));
            parents.map(|dir| dir.components().count()).max()
        };
        // The innermost directory decides.
        depth(&self.hidden).is_none_or(|hidden| depth(&self.readable) > Some(hidden))
    }

    /// Returns the rules for a process that may also write to the directories `own`. Blocks.
    pub(super) fn rules(&self, own: &[PathBuf]) -> io::Result<Vec<(PathBuf, Access)>> {
        // A rule applies to an inode. One for a bind mount or a hard link would also apply to the original.
        let parents = self.hidden.iter().flat_map(|path| path.ancestors());
        let closed: Vec<_> = parents
            .filter_map(|path| fs::metadata(path).ok())
            .map(|found| inode(&found))
            .collect();
        let mut remaining = self.readable.clone();
        remaining.push("/".into());
        let mut rules = Vec::new();
        while let Some(path) = remaining.pop() {
            let Ok(metadata) = fs::symlink_metadata(&path) else {
                continue;
            };
            if metadata.is_symlink() || self.hidden.contains(&path) {
                continue;
            }
            if self.hidden_in(&path).next().is_some() {
                // A service such as Redis gets a new directory in `/run` at each start.
                if self.hidden_in(&path).eq(&self.secrets_dir) {
                    rules.push((path.clone(), Access::Connect));
                }
                // If the agent cannot list a directory, nothing in it is allowed.
                remaining.extend(
                    fs::read_dir(&path)
                        .into_iter()
                        .flatten()
                        .flatten()
                        .map(|entry| entry.path()),
                );
            } else if !closed.contains(&inode(&metadata)) {
                let is_kernel = KERNEL_FILES.iter().any(|dir| path.starts_with(dir));
                rules.push((path, if is_kernel { Access::Change } else { Access::Read }));
            }
        }
        for dir in own {
            rules.push((dir.canonicalize()?, Access::Write));
        }
        rules.extend(self.writable.iter().map(|dir| (dir.clone(), Access::Write)));
        Ok(rules)
    }
}

fn inode(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

/// Returns an absolute path without links. Its last parts may not exist yet.
pub(super) fn resolve(path: &Path) -> anyhow::Result<PathBuf> {
    let absolute = std::path::absolute(path).with_context(|| format!("invalid path {path:?}"))?;
    let resolved = absolute.ancestors().find_map(|parent| {
        let rest = absolute.strip_prefix(parent).ok()?;
        let parent = parent.canonicalize().ok()?;
        Some(parent.components().chain(rest.components()).collect::<PathBuf>())
    });
    let resolved = resolved.filter(|path| path.iter().all(|part| part != ".."));
    resolved.with_context(|| format!("cannot resolve {}: write the path without `..`", path.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// Returns a directory with these files.
    fn tree(files: &[&str]) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        for file in files.iter().map(|file| root.join(file)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "").unwrap();
        }
        (dir, root)
    }

    #[test]
    fn no_rule_covers_a_hidden_path_under_any_name() {
        let (_dir, root) = tree(&[
            "etc/id/key",
            "etc/hosts",
            "token",
            "data/state",
            "data/.cache/a",
            "models/a",
        ]);
        symlink("etc/id", root.join("link")).unwrap();
        symlink("etc", root.join("parent")).unwrap();
        fs::hard_link(root.join("token"), root.join("copy")).unwrap();
        let hidden = ["link", "token", "data", "etc/later/key"].map(|name| root.join(name));
        let paths = Paths::new(hidden, None, vec![root.join("data/.cache")], &[]).unwrap();
        let rules = paths.rules(&[]).unwrap();
        assert!(rules.iter().all(|(path, _)| !root.starts_with(path)));
        let mut allowed: Vec<_> = rules
            .iter()
            .filter_map(|(path, _)| path.strip_prefix(&root).ok())
            .collect();
        allowed.sort();
        assert_eq!(allowed, ["data/.cache", "etc/hosts", "models"].map(Path::new));
        for (name, expected) in [
            ("data/.cache/a", true),
            ("data/state", false),
            ("etc/id/key", false),
            ("models/a", true),
        ] {
            assert_eq!(paths.is_readable(&root.join(name)), expected, "{name}");
        }
    }

    #[test]
    fn later_sockets_are_allowed_only_if_no_hidden_path_can_have_one() {
        let (_dir, root) = tree(&["run/agent/secrets/a", "run/private.sock", "data/a"]);
        let allows_run = |hidden: &str| {
            let secrets = root.join("run/agent/secrets");
            let paths = Paths::new([root.join(hidden)], Some(&secrets), Vec::new(), &[]).unwrap();
            paths
                .rules(&[])
                .unwrap()
                .contains(&(root.join("run"), Access::Connect))
        };
        assert!(allows_run("data"));
        assert!(!allows_run("run/private.sock"));
    }

    #[test]
    fn writable_directories_that_would_expose_hidden_paths_are_rejected() {
        let (_dir, root) = tree(&["etc/id/key", "out/inner/a"]);
        let error = |hidden: &str, writable: &[&str]| {
            let writable: Vec<_> = writable.iter().map(|name| root.join(name)).collect();
            Paths::new([root.join(hidden)], None, Vec::new(), &writable)
                .unwrap_err()
                .to_string()
        };
        assert!(error("etc/id", &["etc"]).starts_with("cannot hide "));
        assert!(error("/dev/shm/id", &[]).starts_with("cannot hide "));
        assert!(error("etc/id", &["out", "out/inner"]).contains("overlaps"));
        assert!(error("etc/id", &["missing"]).ends_with("is not a directory: create it"));
        assert!(error("missing/../etc/id", &[]).starts_with("cannot resolve "));
    }
}
