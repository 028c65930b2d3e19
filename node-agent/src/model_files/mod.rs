//! Provides the `model_files` of a stage before its replicas start (ADR 49).
//!
//! - [`store`] has a view for each list of repositories of a pipeline, and removes unused ones.
//! - A [`view`] is a directory that workers use as the cache of `huggingface_hub`.
//! - [`downloader`] runs the program that fills and checks a view. `mosectl` uses it to find commits.

mod downloader;
mod store;
mod view;

pub(crate) use self::downloader::Token;
pub use self::downloader::find_commit;
pub(crate) use self::store::ModelStore;
pub(crate) use self::view::View;
