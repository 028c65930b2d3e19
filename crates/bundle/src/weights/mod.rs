//! Model files that are uploaded from a `path` (ADR 63).
//!
//! [`LocalFiles`] finds the files and cuts them into parts. A [`FileList`] has the IDs of these parts. The control plane
//! stores the list and each part like a bundle, and a revision contains only the ID of the list.

mod error;
mod list;
mod local;
mod patterns;

pub use self::error::WeightsError;
pub use self::list::{FileList, ListedFile, MAX_FILES, MAX_TOTAL_BYTES, PART_BYTES, Part, Total};
pub use self::local::LocalFiles;

#[cfg(test)]
mod tests;
