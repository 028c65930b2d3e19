//! A cache of directories, such as unpacked bundles, that all replicas of a node share.
//!
//! A directory `name` is complete if the file `name.complete` is next to it. The modification times of these files give the
//! order of the last uses. Incomplete directories are removed when the cache is opened, or before the next attempt to create
//! them. [`integrity`](super::integrity) uses the content of this file, and the files `name.idle` and `name.trial`.

mod use_order;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use futures_util::future::{BoxFuture, WeakShared};
use futures_util::{FutureExt as _, TryFutureExt as _};
use mosec_files::{durable, tree};
use parking_lot::Mutex;

use self::use_order::UseOrder;
use super::eviction::{CacheLimits, UnusedDir, select_evicted, select_for_headroom, select_for_space};
use super::{CodeError, disk, space};

/// Suffix of the files that mark complete directories.
const COMPLETE_SUFFIX: &str = ".complete";
/// Suffix of the files that mark directories which no process uses.
const IDLE_SUFFIX: &str = ".idle";
/// Suffix of the files that mark replacements which are not accepted yet.
const TRIAL_SUFFIX: &str = ".trial";
/// Separates a name from the number of its replacement.
const REPLACEMENT_SEPARATOR: char = '~';
/// Prefix of directories that are being removed.
const REMOVED_PREFIX: &str = ".removed-";

/// The creation of a directory. All callers that wait for it get the same result.
type Creation = WeakShared<BoxFuture<'static, Result<(), CodeError>>>;

/// Keeps a directory in the cache until all clones of this value are dropped.
#[derive(Debug, Clone)]
pub(crate) struct CachePin(#[expect(dead_code, reason = "only its lifetime matters")] Arc<()>);

/// A directory whose subdirectories are created when they are needed, and removed when they are no longer used.
pub(crate) struct Cache {
    dir: PathBuf,
    limits: CacheLimits,
    /// Pins of the directories in use. Unused directories are renamed while this is locked, so that no pin can be added
    /// at the same time. The renamed directories are deleted afterwards.
    pins: Mutex<HashMap<String, Weak<()>>>,
    creations: Mutex<HashMap<String, Creation>>,
    /// Locked during a removal, so that the space is free when a concurrent removal returns.
    removal: Mutex<()>,
    disk: disk::Queue,
    order: UseOrder,
}

impl Cache {
    /// Opens or creates the cache in `dir`, and removes incomplete directories.
    pub(crate) fn open(dir: PathBuf, limits: CacheLimits) -> io::Result<Self> {
        durable::create_dir(&dir)?;
        let this = Self {
            dir,
            limits,
            pins: Mutex::default(),
            creations: Mutex::default(),
            removal: Mutex::default(),
            disk: disk::Queue::default(),
            order: UseOrder::default(),
        };
        let complete: BTreeSet<_> = this.complete_dirs()?.into_iter().collect();
        for name in &complete {
            this.order.observe(&this.marker(name));
        }
        for name in this.file_names()? {
            let mut suffixes = [COMPLETE_SUFFIX, IDLE_SUFFIX, TRIAL_SUFFIX].into_iter();
            let dir = suffixes.find_map(|it| name.strip_suffix(it)).unwrap_or(&name);
            if !complete.contains(dir)
                && let Err(error) = remove(&this.path(&name))
            {
                tracing::warn!(%error, path = %this.path(&name).display(), "cannot remove unused files");
            }
        }
        Ok(this)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Returns the name of the newest accepted replacement of a directory, or else `name`.
    pub(super) fn current(&self, name: &str) -> String {
        self.current_and_next(name).0
    }

    /// Also returns the name for the next replacement. Running processes can then keep the current one.
    pub(super) fn current_and_next(&self, name: &str) -> (String, String) {
        let numbered = |number: u32| match number {
            0 => name.to_owned(),
            number => format!("{name}{REPLACEMENT_SEPARATOR}{number}"),
        };
        let number = self.replacements(name);
        (numbered(number), numbered(number.saturating_add(1)))
    }

    fn replacements(&self, name: &str) -> u32 {
        let number = |dir: String| {
            dir.strip_prefix(name)?
                .strip_prefix(REPLACEMENT_SEPARATOR)?
                .parse()
                .ok()
                .filter(|_| !self.trial_marker(&dir).exists())
        };
        let dirs = self.complete_dirs().unwrap_or_default();
        dirs.into_iter().filter_map(number).max().unwrap_or(0)
    }

    /// Makes sure that a directory exists, and pins it. If it does not exist, `create` creates it.
    ///
    /// Concurrent calls for the same directory share one `create`, and its error. `create` is cancelled if all callers stop
    /// waiting.
    pub(crate) async fn ensure(
        &self,
        name: &str,
        create: impl FnOnce(PathBuf) -> BoxFuture<'static, Result<(), CodeError>>,
    ) -> Result<CachePin, CodeError> {
        self.ensure_with_note(name, |path| create(path).map_ok(|()| Vec::new()).boxed())
            .await
    }

    /// Like [`Cache::ensure`], but `create` returns the content of the marker.
    pub(super) async fn ensure_with_note(
        &self,
        name: &str,
        create: impl FnOnce(PathBuf) -> BoxFuture<'static, Result<Vec<u8>, CodeError>>,
    ) -> Result<CachePin, CodeError> {
        let pin = self.pin(name);
        if self.is_complete(name) {
            self.record_use(name);
            return Ok(pin);
        }
        let creation = {
            let mut creations = self.creations.lock();
            creations.retain(|_, creation| creation.upgrade().is_some());
            match creations.get(name).and_then(WeakShared::upgrade) {
                Some(creation) => creation,
                None => {
                    let creation = self.create(name, create).shared();
                    creations.extend(creation.downgrade().map(|creation| (name.to_owned(), creation)));
                    creation
                }
            }
        };
        creation.await?;
        Ok(pin)
    }

    /// Like [`Cache::ensure`], for a directory that begins empty.
    pub(crate) async fn ensure_dir(&self, name: &str) -> Result<CachePin, CodeError> {
        let create = |dir: PathBuf| async move { disk::create_dir(&dir).await }.boxed();
        self.ensure(name, create).await
    }

    /// Runs `create`, and marks the directory as complete if this succeeds.
    fn create(
        &self,
        name: &str,
        create: impl FnOnce(PathBuf) -> BoxFuture<'static, Result<Vec<u8>, CodeError>>,
    ) -> BoxFuture<'static, Result<(), CodeError>> {
        let path = self.path(name);
        let (marker, order) = (self.marker(name), self.order.clone());
        let (disk, creation) = (self.disk.clone(), create(path.clone()));
        async move {
            // An earlier attempt may have been interrupted, even while it wrote the marker.
            let dir = path.clone();
            if disk
                .run(&marker, move |marker| Ok(is_complete(marker, &dir)))
                .await?
            {
                return Ok(());
            }
            disk.run(&path, remove).await?;
            let note = match creation.await {
                Ok(note) => note,
                Err(error) => {
                    // The incomplete directory is useless, and may be large.
                    let _ = disk.run(&path, remove).await;
                    return Err(error);
                }
            };
            let complete = move |marker: &Path| {
                durable::write(marker, &note)?;
                order.record(marker);
                Ok(())
            };
            disk.run(&marker, complete).await
        }
        .boxed()
    }

    fn pin(&self, name: &str) -> CachePin {
        let mut pins = self.pins.lock();
        pins.retain(|_, pin| pin.strong_count() > 0);
        if let Some(pin) = pins.get(name).and_then(Weak::upgrade) {
            return CachePin(pin);
        }
        let pin = Arc::new(());
        pins.insert(name.to_owned(), Arc::downgrade(&pin));
        CachePin(pin)
    }

    /// Removes unused directories that exceed the limits, except for those in `required`. Blocks.
    pub(crate) fn remove_unused(&self, required: &BTreeSet<String>) -> io::Result<()> {
        self.remove_beyond(self.limits, required)
    }

    /// Removes all directories that are not pinned. Blocks.
    pub(crate) fn clear(&self) -> io::Result<()> {
        self.remove_beyond(CacheLimits { count: 0, bytes: 0 }, &BTreeSet::new())
    }

    /// Removes one directory unless it is pinned. Blocks.
    pub(crate) fn remove_if_unused(&self, name: &str) -> io::Result<()> {
        let others = self.complete_dirs()?.into_iter().filter(|other| other != name);
        let select = |unused: Vec<UnusedDir>| {
            Vec::from_iter(unused.into_iter().map(|dir| dir.name).find(|it| it == name))
        };
        self.remove_selected(&others.collect(), select).map(drop)
    }

    /// Removes directories that are neither pinned nor `required`, if that frees `bytes`. Returns whether it does. Blocks.
    pub(crate) fn free(&self, bytes: u64, required: &BTreeSet<String>) -> io::Result<bool> {
        self.remove_by_gain(required, |unused| select_for_space(unused, bytes))
    }

    /// Removes such directories until the disk has its headroom, and has gained `at_least` bytes, if possible. Blocks.
    pub(crate) fn restore_headroom(&self, at_least: u64, required: &BTreeSet<String>) -> io::Result<()> {
        let space = space::measure(&self.dir)?;
        let needed = space.missing().max(at_least);
        if needed > 0 {
            self.remove_by_gain(required, |unused| {
                select_for_headroom(unused, needed, space.negligible())
            })?;
        }
        Ok(())
    }

    /// Like [`Self::remove_selected`], but the size of each directory is the space that its removal gains.
    fn remove_by_gain(
        &self,
        required: &BTreeSet<String>,
        select: impl FnOnce(Vec<UnusedDir>) -> Vec<String>,
    ) -> io::Result<bool> {
        let all = self.complete_dirs()?;
        self.remove_selected(required, |unused| {
            if unused.is_empty() {
                return Vec::new();
            }
            let mut seen = HashSet::new();
            for kept in all
                .iter()
                .filter(|name| unused.iter().all(|dir| dir.name != **name))
            {
                size_of_dir(&self.path(kept), &mut seen);
            }
            select(self.with_sizes(unused, seen))
        })
    }

    /// Measures directories without the inodes in `seen`. A file with several links counts for the one that is removed last.
    fn with_sizes(&self, mut unused: Vec<UnusedDir>, mut seen: HashSet<u64>) -> Vec<UnusedDir> {
        unused.sort_by_key(|dir| dir.unused_for);
        for dir in &mut unused {
            dir.bytes = size_of_dir(&self.path(&dir.name), &mut seen);
        }
        unused
    }

    fn remove_beyond(&self, limits: CacheLimits, required: &BTreeSet<String>) -> io::Result<()> {
        self.remove_selected(required, |unused| {
            select_evicted(self.with_sizes(unused, HashSet::new()), limits)
        })
        .map(drop)
    }

    /// Returns whether `select`, which gets the directories without their sizes, has returned a name.
    fn remove_selected(
        &self,
        required: &BTreeSet<String>,
        select: impl FnOnce(Vec<UnusedDir>) -> Vec<String>,
    ) -> io::Result<bool> {
        let _removal = self.removal.lock();
        let (mut unused, now) = (Vec::new(), self.order.now());
        for name in self.complete_dirs()? {
            if required.contains(&name) || is_pinned(&self.pins.lock(), &name) {
                continue;
            }
            let last_use = fs::metadata(self.marker(&name)).and_then(|metadata| metadata.modified())?;
            unused.push(UnusedDir {
                unused_for: now.duration_since(last_use).unwrap_or_default(),
                bytes: 0,
                name,
            });
        }
        let selected = select(unused);
        for name in &selected {
            if let Some(removed) = self.take_unused(name)? {
                tree::remove(&removed)?;
                tracing::info!(path = %self.path(name).display(), "removed unused files");
            }
        }
        Ok(!selected.is_empty())
    }

    /// Renames a directory so that it can be removed without a lock. Returns its new path, or `None` if it is used again.
    fn take_unused(&self, name: &str) -> io::Result<Option<PathBuf>> {
        let pins = self.pins.lock();
        if is_pinned(&pins, name) {
            return Ok(None);
        }
        let removed = self.dir.join(format!("{REMOVED_PREFIX}{name}"));
        remove(&self.idle_marker(name))?;
        fs::remove_file(self.marker(name))?;
        remove(&self.trial_marker(name))?;
        fs::rename(self.path(name), &removed)?;
        Ok(Some(removed))
    }

    pub(crate) fn is_complete(&self, name: &str) -> bool {
        is_complete(&self.marker(name), &self.path(name))
    }

    /// Sets the time of the last use in another thread. If this fails, the directory may only be removed earlier.
    pub(crate) fn record_use(&self, name: &str) {
        let (marker, order) = (self.marker(name), self.order.clone());
        disk::spawn(move || order.record(&marker));
    }

    pub(super) fn idle_marker(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}{IDLE_SUFFIX}"))
    }

    pub(super) fn trial_marker(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}{TRIAL_SUFFIX}"))
    }

    pub(super) fn marker(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}{COMPLETE_SUFFIX}"))
    }

    fn complete_dirs(&self) -> io::Result<Vec<String>> {
        let names = self.file_names()?.into_iter();
        let names = names.filter_map(|name| name.strip_suffix(COMPLETE_SUFFIX).map(str::to_owned));
        Ok(names.filter(|name| self.path(name).is_dir()).collect())
    }

    fn file_names(&self) -> io::Result<Vec<String>> {
        let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
        fs::read_dir(&self.dir)?.map(name).collect()
    }
}

fn is_complete(marker: &Path, dir: &Path) -> bool {
    marker.exists() && dir.is_dir()
}

fn is_pinned(pins: &HashMap<String, Weak<()>>, name: &str) -> bool {
    pins.get(name).is_some_and(|pin| pin.strong_count() > 0)
}

/// Removes a file or a directory if it exists.
fn remove(path: &Path) -> io::Result<()> {
    let metadata = match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        metadata => metadata?,
    };
    match metadata.is_dir() {
        true => tree::remove(path),
        false => fs::remove_file(path),
    }
}

/// Returns the total size of the files in a directory. Ignores unreadable files, and the inodes in `seen`.
fn size_of_dir(dir: &Path, seen: &mut HashSet<u64>) -> u64 {
    let mut bytes = 0;
    let mut remaining = vec![dir.to_owned()];
    while let Some(dir) = remaining.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => remaining.push(entry.path()),
                Ok(metadata) if seen.insert(metadata.ino()) => bytes += metadata.len(),
                _ => {}
            }
        }
    }
    bytes
}

#[cfg(test)]
mod tests;
