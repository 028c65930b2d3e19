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
//!
//! [`weights`] cuts the model files of a project into parts, which are stored like bundles.

mod error;
mod id;
mod limits;
mod links;
mod pack;
mod select;
mod unpack;
pub mod weights;

pub use error::{PackError, format_size};
pub use id::id_of;
pub use limits::{DEFAULT_MAX_BYTES, IGNORE_FILE, MAX_BYTES, MAX_ENTRIES, MAX_UNPACKED_BYTES};
pub use links::LinkOutside;
pub use pack::{Packed, pack, pack_selection};
pub use select::selection::{LeftOut, Reason, Selection, Warning};
pub use select::{is_env_file, select, select_without};
pub use unpack::{UnpackError, unpack};
