//! Limits of the size and content of a bundle.

/// Default maximum size of a bundle. Enough for code and small files; larger models belong in `model_files`.
pub const DEFAULT_MAX_BYTES: u64 = 64 << 20;
/// Upper limit for the configurable maximum size, because processes that forward a bundle hold it in memory.
pub const MAX_BYTES: u64 = 1 << 30;
/// Maximum total size of the unpacked files. Limits the disk space that a small, highly compressed bundle can use.
pub const MAX_UNPACKED_BYTES: u64 = 4 << 30;
/// Maximum number of files, directories and links in a bundle. Limits the work of unpacking.
pub const MAX_ENTRIES: usize = 50_000;
/// File with patterns of files to exclude from a bundle, in the format of `.gitignore`.
pub const IGNORE_FILE: &str = ".mosecignore";
