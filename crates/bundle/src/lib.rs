//! Code bundles: packs a service's directory into one file, and unpacks it on the nodes that run the service.
//!
//! A bundle is a tar archive compressed with zstd. It contains regular files, directories, and symbolic links
//! to targets inside the bundle, sorted by path. Only the path, the content and the executable bit of a file are
//! stored. Other metadata, such as owners and times, always has the same value, so the same content always gives
//! the same bundle.
//!
//! The [ID](mosec_types::BundleId) of a bundle is the SHA-256 hash of the compressed bytes. Processes that
//! store or forward a bundle can therefore verify it without decompressing untrusted data. Another
//! version of zstd may produce another ID for the same directory. The only effect is that the directory is
//! uploaded again.

mod links;
mod pack;
mod select;
mod unpack;

pub use links::LinkOutside;
pub use pack::{PackError, Packed, pack, pack_selection};
pub use select::selection::{LeftOut, Reason, Selection, Warning};
pub use select::{is_env_file, select};
pub use unpack::{UnpackError, unpack};

use mosec_types::BundleId;

/// Default maximum size of a bundle. Enough for code and small files; services should download large models themselves.
pub const DEFAULT_MAX_BYTES: u64 = 64 << 20;
/// Upper limit for the configurable maximum size, because processes that forward a bundle hold it in memory.
pub const MAX_BYTES: u64 = 1 << 30;
/// Maximum total size of the unpacked files. Limits the disk space that a small, highly compressed bundle can use.
pub const MAX_UNPACKED_BYTES: u64 = 4 << 30;
/// Maximum number of files, directories and links in a bundle. Limits the work of unpacking.
pub const MAX_ENTRIES: usize = 50_000;
/// File with patterns of files to exclude from a bundle, in the format of `.gitignore`.
pub const IGNORE_FILE: &str = ".mosecignore";

/// Returns the ID of the bundle with these bytes.
pub fn id_of(bytes: &[u8]) -> BundleId {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    let digest = digest.as_ref().try_into();
    BundleId::from_digest(digest.expect("a SHA-256 has 32 bytes"))
}
