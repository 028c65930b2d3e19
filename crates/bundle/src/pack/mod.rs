//! Packs a directory into a bundle.

pub(crate) mod private_keys;

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, Read as _, Write};
use std::path::{Path, PathBuf};

use mosec_types::BundleId;
use tar::{EntryType, Header};

use crate::error::{PackError, format_size};
use crate::id::id_of;
use crate::limits::{MAX_ENTRIES, MAX_UNPACKED_BYTES};
use crate::select;
use crate::select::selection::{Entry, Selection};

/// Compression level for zstd. This is its default; higher levels take much longer and save little.
const COMPRESSION_LEVEL: i32 = 3;
/// Modification time of every file: 1980-01-01. Tools may put the files into zip archives, such as Python wheels, which
/// cannot store earlier times.
const MODIFIED_AT: u64 = 315_532_800;
/// Number of files to list in the error if the directory is too large.
const MAX_LISTED_FILES: usize = 5;

/// A packed bundle.
#[derive(Clone)]
pub struct Packed {
    pub id: BundleId,
    pub bytes: Vec<u8>,
    /// Number of regular files.
    pub files: usize,
    /// Total size of the unpacked files.
    pub unpacked_bytes: u64,
}

impl fmt::Debug for Packed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Packed({}, {} files)", self.id, self.files)
    }
}

/// Packs the directory `root` into a bundle of at most `max_bytes`.
///
/// The same content always gives the same bytes, independent of the directory's location.
///
/// # Errors
///
/// Returns an error if the directory cannot be read, is too large or contains something that a bundle cannot contain.
pub fn pack(root: &Path, max_bytes: u64) -> Result<Packed, PackError> {
    pack_selection(&select::select(root)?, max_bytes)
}

/// Like [`pack`], for files that are already selected.
pub fn pack_selection(selection: &Selection, max_bytes: u64) -> Result<Packed, PackError> {
    let Selection { root, entries, .. } = selection;
    if entries.len() > MAX_ENTRIES {
        return Err(PackError::TooMany {
            path: root.to_owned(),
            found: entries.len(),
        });
    }
    let too_large = |limit, state| PackError::TooLarge {
        path: root.to_owned(),
        limit,
        state,
        largest: largest_files(entries),
    };
    let sizes = entries.values().map(size_of);
    let unpacked_bytes = sizes.sum();
    if unpacked_bytes > MAX_UNPACKED_BYTES {
        return Err(too_large(MAX_UNPACKED_BYTES, "unpacked"));
    }
    private_keys::check(root, entries)?;
    let buffer = LimitedBuffer {
        bytes: Vec::new(),
        limit: usize::try_from(max_bytes).unwrap_or(usize::MAX),
        is_full: false,
    };
    let encoder = zstd::Encoder::new(buffer, COMPRESSION_LEVEL).map_err(PackError::Write)?;
    let mut archive = tar::Builder::new(encoder);
    for (path, entry) in entries {
        if let Err(error) = add(&mut archive, root, path, entry) {
            let is_full = archive.get_ref().get_ref().is_full;
            return Err(if is_full {
                too_large(max_bytes, "compressed")
            } else {
                error
            });
        }
    }
    let buffer = archive.into_inner().and_then(zstd::Encoder::finish);
    let bytes = match buffer {
        Ok(buffer) => buffer.bytes,
        // The limit can also be exceeded when the remaining compressed data is written.
        Err(error) if error.kind() == io::ErrorKind::FileTooLarge => {
            return Err(too_large(max_bytes, "compressed"));
        }
        Err(error) => return Err(PackError::Write(error)),
    };
    Ok(Packed {
        id: id_of(&bytes),
        bytes,
        files: entries
            .values()
            .filter(|entry| matches!(entry, Entry::File { .. }))
            .count(),
        unpacked_bytes,
    })
}

type Archive<'a> = tar::Builder<zstd::Encoder<'a, LimitedBuffer>>;

fn add(archive: &mut Archive<'_>, root: &Path, path: &Path, entry: &Entry) -> Result<(), PackError> {
    match entry {
        Entry::Directory => {
            let mut header = header(EntryType::Directory, 0o755, 0);
            archive.append_data(&mut header, path, io::empty())
        }
        Entry::Link { target } => {
            let mut header = header(EntryType::Symlink, 0o777, 0);
            archive.append_link(&mut header, path, target)
        }
        Entry::File { bytes, executable } => return add_file(archive, root, path, *bytes, *executable),
    }
    .map_err(PackError::Write)
}

fn add_file(
    archive: &mut Archive<'_>,
    root: &Path,
    path: &Path,
    bytes: u64,
    executable: bool,
) -> Result<(), PackError> {
    let full = root.join(path);
    let file = File::open(&full).map_err(|source| PackError::io(&full, source))?;
    let mut header = header(EntryType::Regular, if executable { 0o755 } else { 0o644 }, bytes);
    // The header contains the size, so exactly this number of bytes must follow, even if the file changes now.
    let mut content = file.take(bytes);
    archive
        .append_data(&mut header, path, &mut content)
        .map_err(PackError::Write)?;
    let is_shorter = content.limit() > 0;
    let is_longer = content.into_inner().read(&mut [0]).unwrap_or(0) > 0;
    if is_shorter || is_longer {
        return Err(PackError::Changed(full));
    }
    Ok(())
}

/// Returns a header with a constant owner and time, so that the same content gives the same bytes.
fn header(kind: EntryType, mode: u32, bytes: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(bytes);
    header.set_mtime(MODIFIED_AT);
    header.set_uid(0);
    header.set_gid(0);
    header
}

/// Buffer that returns an error when its size limit is exceeded.
struct LimitedBuffer {
    bytes: Vec<u8>,
    limit: usize,
    is_full: bool,
}

impl Write for LimitedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if bytes.len() > self.limit - self.bytes.len() {
            self.is_full = true;
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.bytes.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn size_of(entry: &Entry) -> u64 {
    match entry {
        Entry::File { bytes, .. } => *bytes,
        Entry::Directory | Entry::Link { .. } => 0,
    }
}

/// Lists the largest files with their sizes.
fn largest_files(entries: &BTreeMap<PathBuf, Entry>) -> String {
    let mut files: Vec<_> = entries
        .iter()
        .map(|(path, entry)| (size_of(entry), path))
        .filter(|(bytes, _)| *bytes > 0)
        .collect();
    files.sort_by(|one, other| other.0.cmp(&one.0).then(one.1.cmp(other.1)));
    let format_file =
        |(bytes, path): &(u64, &PathBuf)| format!("{} ({})", path.display(), format_size(*bytes));
    let listed: Vec<_> = files.iter().take(MAX_LISTED_FILES).map(format_file).collect();
    listed.join(", ")
}

#[cfg(test)]
pub(crate) mod tests;
