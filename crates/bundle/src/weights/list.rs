//! The stored list of the files of one path, and the limits of such files. Pure.

use std::path::Path;

use mosec_types::BundleId;
use serde::{Deserialize, Serialize};

use super::error::WeightsError;

/// Size of each part of a file except its last one, and the maximum size of a list. Stored lists depend on this value.
pub const PART_BYTES: u64 = 4 << 20;
/// Maximum size of the uploaded files of a revision. Two versions must fit on a volume of the chart, which has 10 GiB.
pub const MAX_TOTAL_BYTES: u64 = 4 << 30;
/// Maximum number of uploaded files of a revision. A node checks each one at each start.
pub const MAX_FILES: usize = 10_000;

/// The names and the content of files. It has no times and owners, so all copies of a directory have the same list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileList {
    /// Sorted by the components of their paths.
    pub files: Vec<ListedFile>,
    /// Sorted like the files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub empty_dirs: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListedFile {
    pub path: String,
    pub size: u64,
    pub parts: Vec<BundleId>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_executable: bool,
}

/// A range of a file, with the hash of its bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Part {
    pub id: BundleId,
    pub offset: u64,
    pub size: usize,
}

impl FileList {
    /// # Errors
    ///
    /// Returns an error if the list is larger than a part.
    pub fn encode(&self) -> Result<Vec<u8>, WeightsError> {
        let bytes = serde_json::to_vec(self).map_err(|_| WeightsError::InvalidList)?;
        if bytes.len() as u64 > PART_BYTES {
            let (limit, found) = (
                format!("{PART_BYTES} bytes of names and hashes"),
                bytes.len().to_string(),
            );
            return Err(WeightsError::TooLarge { limit, found });
        }
        Ok(bytes)
    }

    /// Reads a list that any deployer may have written.
    ///
    /// # Errors
    ///
    /// Returns an error unless each file has its own path inside the directory, and as many parts as its size needs.
    pub fn decode(bytes: &[u8]) -> Result<Self, WeightsError> {
        let parsed = (bytes.len() as u64 <= PART_BYTES).then(|| serde_json::from_slice(bytes).ok());
        parsed
            .flatten()
            .filter(Self::is_valid)
            .ok_or(WeightsError::InvalidList)
    }

    pub fn size(&self) -> u64 {
        self.files.iter().map(|file| file.size).sum()
    }

    /// Returns the IDs of all parts. Equal parts are repeated.
    pub fn part_ids(&self) -> impl Iterator<Item = BundleId> {
        self.files.iter().flat_map(|file| file.parts.iter().copied())
    }

    /// Returns whether the list has executable files or empty directories, which release 0.3.0 cannot read.
    pub fn has_attributes(&self) -> bool {
        !self.empty_dirs.is_empty() || self.files.iter().any(|file| file.is_executable)
    }

    /// Turns this into the list that release 0.3.0 creates for the same files.
    pub fn remove_attributes(&mut self) {
        self.empty_dirs.clear();
        self.files.iter_mut().for_each(|file| file.is_executable = false);
    }

    fn is_valid(&self) -> bool {
        let files = self.files.iter().map(|file| Path::new(&file.path));
        let mut paths = Vec::from_iter(files.clone().chain(self.empty_dirs.iter().map(Path::new)));
        paths.sort();
        self.files.iter().all(ListedFile::is_valid)
            && self.empty_dirs.iter().all(|dir| is_inside(dir))
            && files.is_sorted()
            && paths.is_sorted_by(|one, next| !next.starts_with(one))
    }
}

impl ListedFile {
    /// Returns the parts with their places in the file.
    pub fn ranges(&self) -> impl Iterator<Item = Part> {
        let parts = self.parts.iter().zip(ranges(self.size));
        parts.map(|(&id, (offset, size))| Part { id, offset, size })
    }

    fn is_valid(&self) -> bool {
        self.size.div_ceil(PART_BYTES) == self.parts.len() as u64 && is_inside(&self.path)
    }
}

fn is_inside(path: &str) -> bool {
    !path.contains('\0') && path.split('/').all(|name| !matches!(name, "" | "." | ".."))
}

/// Returns the offset and the size of each part of a file.
pub(super) fn ranges(size: u64) -> impl Iterator<Item = (u64, usize)> {
    let offsets = (0..size).step_by(PART_BYTES as usize);
    offsets.map(move |offset| (offset, PART_BYTES.min(size - offset) as usize))
}

/// Counts the uploaded files of a revision.
#[derive(Debug, Default)]
pub struct Total {
    files: usize,
    bytes: u64,
}

impl Total {
    /// # Errors
    ///
    /// Returns an error if the sum exceeds [`MAX_FILES`] or [`MAX_TOTAL_BYTES`].
    pub fn add(&mut self, files: usize, bytes: u64) -> Result<(), WeightsError> {
        self.files += files;
        self.bytes = self.bytes.saturating_add(bytes);
        let (limit, found) = if self.bytes > MAX_TOTAL_BYTES {
            (
                format!("{} MiB", MAX_TOTAL_BYTES >> 20),
                format!("{} MiB", self.bytes.div_ceil(1 << 20)),
            )
        } else if self.files > MAX_FILES {
            (format!("{MAX_FILES} files"), self.files.to_string())
        } else {
            return Ok(());
        };
        Err(WeightsError::TooLarge { limit, found })
    }
}
