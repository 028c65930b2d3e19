//! Reads the metadata and the checksums of files, without following links. All functions block.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::code::no_follow;

/// The owner's permissions to read and to execute.
const NEEDED_PERMISSIONS: u32 = 0o500;
const READ_BYTES: usize = 256 << 10;

/// The metadata of a file or a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stamp {
    pub(super) size: u64,
    mode: u32,
    /// Seconds and nanoseconds. Only compared for equality, so the clock does not matter.
    modified: (i64, i64),
    /// Reveals that a similar file has taken its name.
    inode: u64,
}

impl Stamp {
    fn of(found: &Metadata) -> Self {
        Self {
            size: found.len(),
            mode: found.mode(),
            modified: (found.mtime(), found.mtime_nsec()),
            inode: found.ino(),
        }
    }

    /// Ignores the inode, which some file systems change at each mount.
    pub(super) fn looks_like(&self, other: &Self) -> bool {
        (self.size, self.mode, self.modified) == (other.size, other.mode, other.modified)
    }

    /// `None` stands for a missing file.
    pub(super) fn are_alike(first: Option<&Self>, second: Option<&Self>) -> bool {
        match (first, second) {
            (Some(first), Some(second)) => first.looks_like(second),
            _ => first.is_none() && second.is_none(),
        }
    }

    pub(super) fn has_permissions_of(&self, original: &Self) -> bool {
        let needed = original.mode & NEEDED_PERMISSIONS;
        self.mode & needed == needed
    }

    pub(super) fn is_code(&self, name: &str) -> bool {
        let file = name.rsplit('/').next().unwrap_or(name);
        let is_source = [".py", ".pth", ".so", ".dylib", "pyvenv.cfg"]
            .iter()
            .any(|end| file.ends_with(end));
        // Archives from Windows make all files executable, also data.
        let is_program = self.mode & 0o100 != 0 && (file.ends_with(".sh") || name.contains("bin/"));
        is_source || is_program || file.contains(".so.")
    }

    fn is_link(&self) -> bool {
        const FILE_TYPE: u32 = 0o170_000;
        const LINK: u32 = 0o120_000;
        self.mode & FILE_TYPE == LINK
    }
}

pub(super) fn is_bytecode(name: &str) -> bool {
    name.ends_with(".pyc") && name.rsplit('/').nth(1) == Some("__pycache__")
}

/// Returns all files and links by their relative paths. Skips directories that cannot be read.
pub(super) fn list_files(root: &Path) -> io::Result<BTreeMap<String, Stamp>> {
    let (mut files, mut remaining) = (BTreeMap::new(), vec![(String::new(), root.to_owned())]);
    while let Some((prefix, dir)) = remaining.pop() {
        let entries = match fs::read_dir(dir) {
            Err(_) if !prefix.is_empty() => continue,
            entries => entries?,
        };
        for entry in entries.flatten() {
            let (Ok(name), Ok(found)) = (entry.file_name().into_string(), entry.metadata()) else {
                continue;
            };
            if found.is_dir() {
                remaining.push((format!("{prefix}{name}/"), entry.path()));
            } else if found.is_file() || found.is_symlink() {
                files.insert(format!("{prefix}{name}"), Stamp::of(&found));
            }
        }
    }
    Ok(files)
}

/// Returns the CRC-32 of the first `stamp.size` bytes of a file, or of the target of a link. `None` if it is unreadable.
pub(super) fn checksum(dir: &Path, name: &str, stamp: &Stamp) -> Option<u32> {
    if stamp.is_link() {
        return Some(crc32fast::hash(&no_follow::read_link(dir, name).ok()?));
    }
    let mut hasher = crc32fast::Hasher::new();
    let add = |bytes: &[u8]| {
        hasher.update(bytes);
        true
    };
    read_while(dir, name, stamp.size, add).ok()?;
    Some(hasher.finalize())
}

pub(super) fn has_only_zeros(dir: &Path, name: &str, stamp: &Stamp) -> bool {
    read_while(dir, name, stamp.size, |bytes| bytes.iter().all(|&it| it == 0)).unwrap_or(false)
}

/// Passes up to `size` bytes of a file to `visit`. Returns whether it has returned true for all of them.
fn read_while(dir: &Path, name: &str, size: u64, mut visit: impl FnMut(&[u8]) -> bool) -> io::Result<bool> {
    let capacity = usize::try_from(size).map_or(READ_BYTES, |size| size.clamp(1, READ_BYTES));
    let mut reader = BufReader::with_capacity(capacity, no_follow::open_file(dir, name)?).take(size);
    loop {
        let bytes = reader.fill_buf()?;
        let length = bytes.len();
        if length == 0 || !visit(bytes) {
            return Ok(length == 0);
        }
        reader.consume(length);
    }
}
