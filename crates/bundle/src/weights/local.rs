//! Finds and reads the files of a path on the machine that deploys. All functions block.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use super::error::WeightsError;
use super::list::{FileList, ListedFile, MAX_FILES, Part, ranges};
use super::patterns::{Patterns, is_name};
use crate::id::id_of;
use crate::pack::private_keys;
use crate::select::{built_in_reason, is_env_file};

/// Limits the search, which links to directories can make exponential.
const MAX_VISITS: usize = 20 * MAX_FILES;
/// Notes of tools, which differ between copies of the same model.
const NOTES: [&str; 2] = [".cache/huggingface", ".DS_Store"];
/// A smaller target of a link also stays with the code, which may read it, for example as its settings.
const MIN_WEIGHTS_BYTES: u64 = 1 << 20;
const CHANGED: &str = "has changed during the deployment: deploy again when it is complete";

/// The selected files of a directory, or a single file. Links are followed, and ignore files do not apply.
#[derive(Debug)]
pub struct LocalFiles {
    path: PathBuf,
    /// `path`, or its parent if it is a file.
    dir: PathBuf,
    /// By their paths in `dir`.
    files: BTreeMap<PathBuf, Metadata>,
    empty_dirs: BTreeSet<PathBuf>,
}

impl LocalFiles {
    /// # Errors
    ///
    /// Returns an error if there are no files, or if a selected one cannot be uploaded.
    pub fn find(path: &Path, include: &[String], exclude: &[String]) -> Result<Self, WeightsError> {
        let metadata = fs::metadata(path).map_err(WeightsError::io(path))?;
        let mut search = Search {
            patterns: Patterns::new(include, exclude)?,
            files: BTreeMap::new(),
            empty_dirs: BTreeSet::new(),
            parents: Vec::new(),
            visits: 0,
        };
        let dir = if metadata.is_dir() {
            search.add_dir(path, "", &metadata)?;
            path
        } else {
            search.add(path, "")?;
            path.parent().unwrap_or(path)
        };
        if let Some(name) = include
            .iter()
            .find(|name| is_name(name) && !dir.join(name).exists())
        {
            return Err(WeightsError::NoMatch(name.clone()));
        }
        if search.files.is_empty() {
            return Err(WeightsError::file(
                path,
                "has no files to upload: check its content, `include` and `exclude`",
            ));
        }
        Ok(Self {
            path: path.to_owned(),
            dir: dir.to_owned(),
            files: search.files,
            empty_dirs: search.empty_dirs,
        })
    }

    /// Returns the paths that the files get on a node.
    pub fn names(&self) -> impl ExactSizeIterator<Item = &PathBuf> {
        self.files.keys()
    }

    pub fn size(&self) -> u64 {
        self.files
            .values()
            .map(Metadata::len)
            .fold(0, u64::saturating_add)
    }

    /// Returns the paths that the bundle of `source` must leave out, relative to it.
    ///
    /// # Errors
    ///
    /// Returns an error if these would be all of its files.
    pub fn paths_in(&self, source: &Path) -> Result<BTreeSet<PathBuf>, WeightsError> {
        let resolve = |path: &Path| path.canonicalize().map_err(WeightsError::io(path));
        let (source, target) = (resolve(source)?, resolve(&self.path)?);
        if source.starts_with(&target) {
            let problem =
                "contains the code of the pipeline: name a file, or move the model to its own directory";
            return Err(WeightsError::file(&self.path, problem));
        }
        let mut paths = vec![target];
        // A bundle cannot contain a link that leaves it, such as one to a disk with models.
        for link in self
            .path
            .ancestors()
            .map(|path| path.components().as_path())
            .filter(|path| path.is_symlink())
        {
            if let Some((parent, name)) = link.parent().zip(link.file_name())
                && (link == self.path || !resolve(link)?.starts_with(&source))
            {
                paths.push(resolve(parent)?.join(name));
            }
        }
        for (name, metadata) in &self.files {
            if metadata.len() >= MIN_WEIGHTS_BYTES {
                paths.push(resolve(&self.dir.join(name))?);
            }
        }
        let inside = paths.iter().filter_map(|path| path.strip_prefix(&source).ok());
        Ok(inside.map(Path::to_owned).collect())
    }

    /// Hashes all files. Calls `on_progress` with the number of bytes so far.
    ///
    /// # Errors
    ///
    /// Returns an error if a file cannot be read, has changed, or is a Git LFS pointer or a private key.
    pub fn list(&self, mut on_progress: impl FnMut(u64)) -> Result<FileList, WeightsError> {
        let (mut list, mut done) = (FileList::default(), 0);
        for (name, before) in &self.files {
            let (path, size, mut parts) = (self.dir.join(name), before.len(), Vec::new());
            for (offset, length) in ranges(size) {
                let bytes = read(&path, offset, length)?;
                if size <= private_keys::MAX_SEARCHED_BYTES {
                    check_small_file(&path, &bytes)?;
                }
                parts.push(id_of(&bytes));
                done += length as u64;
                on_progress(done);
            }
            // A training run may still write the file.
            let after = fs::metadata(&path).map_err(WeightsError::io(&path))?;
            if (after.len(), after.modified().ok()) != (size, before.modified().ok()) {
                return Err(WeightsError::file(&path, CHANGED));
            }
            let path = name.to_string_lossy().into_owned();
            let is_executable = before.mode() & 0o100 != 0;
            list.files.push(ListedFile {
                path,
                size,
                parts,
                is_executable,
            });
        }
        list.empty_dirs = Vec::from_iter(
            self.empty_dirs
                .iter()
                .map(|dir| dir.to_string_lossy().into_owned()),
        );
        Ok(list)
    }

    /// Reads a part of a file of [`Self::list`].
    ///
    /// # Errors
    ///
    /// Returns an error if the file cannot be read, or no longer has these bytes.
    pub fn read(&self, file: &ListedFile, part: Part) -> Result<Vec<u8>, WeightsError> {
        let path = self.dir.join(&file.path);
        let bytes = read(&path, part.offset, part.size)?;
        match id_of(&bytes) == part.id {
            true => Ok(bytes),
            false => Err(WeightsError::file(&path, CHANGED)),
        }
    }
}

struct Search {
    patterns: Patterns,
    files: BTreeMap<PathBuf, Metadata>,
    empty_dirs: BTreeSet<PathBuf>,
    /// Device and inode of the directories that are being read.
    parents: Vec<(u64, u64)>,
    visits: usize,
}

impl Search {
    /// `prefix`: the beginning of the names of the files in `dir`.
    fn add_dir(&mut self, dir: &Path, prefix: &str, metadata: &Metadata) -> Result<(), WeightsError> {
        let (inode, io) = ((metadata.dev(), metadata.ino()), WeightsError::io(dir));
        if self.parents.contains(&inode) {
            return Err(WeightsError::file(
                dir,
                "is part of a loop of links: add it to `exclude`",
            ));
        }
        self.parents.push(inode);
        let mut is_empty = true;
        for entry in fs::read_dir(dir).map_err(io)? {
            let path = entry.map_err(io)?.path();
            self.visits += 1;
            if self.visits > MAX_VISITS {
                let (limit, found) = (format!("{MAX_VISITS} entries of directories"), "more".into());
                return Err(WeightsError::TooLarge { limit, found });
            }
            let (is_note, is_dir) = (NOTES.iter().any(|name| path.ends_with(name)), path.is_dir());
            if !is_note && (is_dir || !is_env_file(&path)) && built_in_reason(&path, is_dir).is_none() {
                is_empty = false;
                self.add(&path, prefix)?;
            }
        }
        if is_empty && self.patterns.selects(prefix) {
            self.empty_dirs
                .extend(prefix.strip_suffix('/').map(PathBuf::from));
        }
        self.parents.pop();
        Ok(())
    }

    fn add(&mut self, path: &Path, prefix: &str) -> Result<(), WeightsError> {
        let file_name = path.file_name().unwrap_or_default();
        let metadata = fs::metadata(path);
        let is_dir = metadata.as_ref().is_ok_and(Metadata::is_dir);
        let name = format!("{prefix}{}{}", file_name.display(), if is_dir { "/" } else { "" });
        let is_wanted = if is_dir {
            self.patterns.enters(&name)
        } else {
            self.patterns.selects(&name)
        };
        let problem = match metadata {
            _ if !is_wanted => return Ok(()),
            _ if file_name.to_str().is_none() => "has a name that is not UTF-8: rename it",
            Ok(metadata) if is_dir => return self.add_dir(path, &name, &metadata),
            Ok(metadata) if metadata.is_file() => {
                self.files.insert(name.into(), metadata);
                return Ok(());
            }
            Ok(_) => "is neither a file nor a directory: add it to `exclude`",
            Err(_) if path.is_symlink() => {
                "is a broken link: copy the model with `cp -RL`, or add it to `exclude`"
            }
            Err(error) => return Err(WeightsError::io(path)(error)),
        };
        Err(WeightsError::file(path, problem))
    }
}

fn read(path: &Path, offset: u64, size: usize) -> Result<Vec<u8>, WeightsError> {
    let mut bytes = vec![0; size];
    match File::open(path).and_then(|file| file.read_exact_at(&mut bytes, offset)) {
        Ok(()) => Ok(bytes),
        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
            Err(WeightsError::file(path, CHANGED))
        }
        Err(error) => Err(WeightsError::io(path)(error)),
    }
}

fn check_small_file(path: &Path, content: &[u8]) -> Result<(), WeightsError> {
    let problem = if content.starts_with(b"version https://git-lfs.github.com/spec/") {
        "is only a pointer of Git LFS: run `git lfs pull`, or add it to `exclude`"
    } else if private_keys::is_in(content) {
        "contains a private key: add it to `exclude`"
    } else {
        return Ok(());
    };
    Err(WeightsError::file(path, problem))
}
