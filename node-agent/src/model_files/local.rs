//! The model files of `python server.py`. Paths stay where they are, and libraries download from the hub themselves.
//!
//! Files from URLs are in the user's cache. Nothing removes them, because other servers may be using them.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use mosec_types::spec::{ModelFiles, ModelKind};

use super::access::Access;
use super::downloader::Downloader;
use super::view::{hash_of, snapshot_dir};

/// Time between log lines about a download.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Remembers the directory of each URL, so that all replicas of a stage and their restarts get the same files.
#[derive(Default)]
pub(crate) struct LocalModels(tokio::sync::Mutex<HashMap<(String, String), PathBuf>>);

impl LocalModels {
    /// Returns the directory of an entry, or `None` for a repository. `base`: the directory of the code.
    pub(crate) async fn provide(
        &self,
        stage: &str,
        model: &ModelFiles,
        base: &Path,
        python: &str,
        access: &Access,
    ) -> anyhow::Result<Option<PathBuf>> {
        match model.kind() {
            ModelKind::Hub => {
                if model.revision.is_some() {
                    tracing::warn!(%model, "only a cluster applies `model_files`, so this worker may load another revision");
                }
                Ok(None)
            }
            ModelKind::Path => match local_dir(base, model) {
                Some(dir) => Ok(Some(dir)),
                None => bail!(
                    "model_files: there is no file or directory {}: set `path` relative to the script",
                    base.join(&model.path).display()
                ),
            },
            ModelKind::S3 | ModelKind::Http => {
                let key = (stage.to_owned(), hash_of(std::slice::from_ref(model)));
                let mut dirs = self.0.lock().await;
                if let Some(dir) = dirs.get(&key) {
                    return Ok(Some(dir.clone()));
                }
                let dir = download(model.clone(), python, access).await;
                let dir = dir.map_err(|error| anyhow!("cannot get the model files of {model}: {error}"))?;
                dirs.insert(key, dir.clone());
                Ok(Some(dir))
            }
        }
    }
}

/// Returns the directory that an entry with `path` has on the machine of its author, if it exists.
pub fn local_dir(base: &Path, model: &ModelFiles) -> Option<PathBuf> {
    let mut path = std::path::absolute(base.join(&model.path)).ok()?;
    if !path.metadata().ok()?.is_dir() {
        path.pop();
    }
    Some(path)
}

async fn download(mut model: ModelFiles, python: &str, access: &Access) -> anyhow::Result<PathBuf> {
    let downloader = Downloader::of_user(python);
    if model.pin().is_empty() {
        let pinned = downloader.run(&model, None, 0, access, drop).await;
        let pinned = pinned.map_err(|failure| anyhow!(failure.problem))?;
        if let Some(problem) = pinned.selection_error {
            bail!(problem);
        }
        model.digest = pinned.pin;
    }
    let cache = cache_dir().context("there is no home directory: set XDG_CACHE_HOME")?;
    let dir = cache.join("views").join(hash_of(std::slice::from_ref(&model)));
    let logged_at = parking_lot::Mutex::new(Instant::now());
    let log = |progress: String| {
        let mut logged_at = logged_at.lock();
        if logged_at.elapsed() >= PROGRESS_INTERVAL {
            *logged_at = Instant::now();
            tracing::info!(target: "mosec", progress, "downloading model files");
        }
    };
    let result = downloader
        .run(&model, Some([&dir, &cache.join("blobs")]), 0, access, log)
        .await;
    for warning in result.map_err(|failure| anyhow!(failure.problem))?.warnings {
        tracing::warn!(target: "mosec", "model_files: {warning}");
    }
    Ok(snapshot_dir(&dir, &model))
}

fn cache_dir() -> Option<PathBuf> {
    let configured = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let base = configured
        .filter(|dir| dir.is_absolute())
        .or_else(|| Some(std::env::home_dir()?.join(".cache")))?;
    Some(base.join("mosec/model-files"))
}
