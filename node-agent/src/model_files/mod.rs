//! Provides the `model_files` of a stage before its replicas start (ADR 49).
//!
//! - [`store`] has a view for each list of repositories of a pipeline, and removes unused ones.
//! - A [`view`] is a directory that workers use as the cache of `huggingface_hub`.
//! - [`offline`] decides whether a stage may download other files, and explains the errors of one that may not.
//! - [`downloader`] runs the program that fills and checks a view. `mosectl` uses it to find commits.

mod downloader;
mod offline;
mod store;
mod view;

pub(crate) use self::downloader::Token;
pub use self::downloader::{Pinned, find_commit};
pub(crate) use self::offline::OFFLINE_HINT;
pub use self::offline::{allows_other_downloads, cache_warnings};
pub(crate) use self::store::ModelStore;
pub(crate) use self::view::View;
