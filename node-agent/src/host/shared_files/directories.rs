//! Keeps the directories that several replicas use, and their subdirectories, in a watch.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::path::{Path, PathBuf};

use mosec_os::host::{DirectoryWatch, FileAction, FileEvent};

/// All programs of a user share a limit for watches, which may be as low as 8,192.
const MAX_DIRECTORIES: usize = 1024;
/// Limits the search below one root, which may be a home directory.
const MAX_DIRECTORIES_OF_ROOT: usize = 64;
const MAX_ENTRIES_OF_DIRECTORY: usize = 2000;
/// Programs read the files in these directories, but keep no data there.
const SKIPPED: [&str; 4] = ["__pycache__", ".git", "node_modules", "site-packages"];

/// A directory with the number of levels below it that are watched too.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WatchedRoot {
    pub(crate) path: PathBuf,
    pub(crate) depth: usize,
}

pub(super) struct WatchedDirectories {
    pub(super) watch: DirectoryWatch,
    roots: BTreeSet<WatchedRoot>,
    paths: HashMap<i32, PathBuf>,
}

impl WatchedRoot {
    fn contains(&self, directory: &Path) -> bool {
        let below = directory.strip_prefix(&self.path);
        below.is_ok_and(|below| below.components().count() <= self.depth)
    }
}

impl WatchedDirectories {
    pub(super) fn new(watch: DirectoryWatch) -> Self {
        Self {
            watch,
            roots: BTreeSet::new(),
            paths: HashMap::new(),
        }
    }

    pub(super) fn set_roots(&mut self, roots: BTreeSet<WatchedRoot>) {
        self.paths.retain(|&number, path| {
            let is_needed = roots.iter().any(|root| root.contains(path));
            if !is_needed {
                self.watch.remove(number);
            }
            is_needed
        });
        let new = Vec::from_iter(roots.difference(&self.roots).cloned());
        self.roots = roots;
        for root in new {
            self.add_tree(root.path);
        }
    }

    /// Follows the creation and deletion of directories.
    pub(super) fn apply(&mut self, event: &FileEvent) {
        if event.action == FileAction::WatchEnded {
            self.paths.remove(&event.directory);
        } else if event.action == FileAction::DirectoryCreated
            && let Some(parent) = self.path_of(event.directory)
        {
            self.add_tree(parent.join(&event.name));
        }
    }

    pub(super) fn path_of(&self, directory: i32) -> Option<&Path> {
        self.paths.get(&directory).map(PathBuf::as_path)
    }

    fn add_tree(&mut self, top: PathBuf) {
        let limit = MAX_DIRECTORIES.min(self.paths.len() + MAX_DIRECTORIES_OF_ROOT);
        let mut remaining = VecDeque::from([top]);
        while self.paths.len() < limit
            && let Some(path) = remaining.pop_front()
        {
            let is_skipped = SKIPPED.iter().any(|name| path.ends_with(name));
            if is_skipped || !self.roots.iter().any(|root| root.contains(&path)) {
                continue;
            }
            // It may be unreadable, or already deleted.
            let Ok(number) = self.watch.add(&path) else {
                continue;
            };
            remaining.extend(subdirectories(&path));
            self.paths.insert(number, path);
        }
    }
}

fn subdirectories(path: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    entries
        .take(MAX_ENTRIES_OF_DIRECTORY)
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
}
