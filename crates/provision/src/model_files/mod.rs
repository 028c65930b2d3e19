//! Provides the `model_files` of a stage before its replicas start (ADR 49).
//!
//! - [`store`] has a view for each list of entries of a pipeline, and removes unused ones.
//! - A [`view`] is a directory that workers use as the cache of `huggingface_hub`.
//! - [`copies`] has a [`copy`] of the view for each revision, which its workers may change.
//! - [`offline`] decides whether a stage may download other files, and explains the errors of one that may not.
//! - [`downloader`] runs the program that fills and checks a view. `mosectl` uses it to find pins.
//! - [`access`] selects the credentials that this program gets.
//! - [`uploaded`] gets the files of a `path` from the control plane.
//! - [`local`] replaces the store in `python server.py`, and keeps its downloads in the [`user_cache`].

mod access;
mod copies;
mod copy;
mod downloader;
mod local;
mod offline;
mod store;
mod uploaded;
mod user_cache;
mod view;

pub use self::access::{Access, parse_s3_prefix};
pub use self::downloader::{Pinned, find_pin};
pub use self::local::LocalModels;
pub use self::local::{local_dir, path_warning};
pub use self::offline::OFFLINE_HINT;
pub use self::offline::{allows_other_downloads, cache_warnings};
pub use self::store::{ModelStore, ModelStoreConfig};
pub use self::view::View;
pub use self::view::model_dir_variable;
