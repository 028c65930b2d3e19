//! The model files of `python server.py`. Paths are used in place, and libraries download from the hub themselves.

use std::collections::HashMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use futures_util::future::BoxFuture;
use mosec_types::spec::{ModelFiles, ModelKind, PythonSource};

use super::access::Access;
use super::downloader::Downloader;
use super::user_cache::{ViewLock, cache_dir, lock_copy};
use super::view::{hash_of, snapshot_dir};
use crate::code::disk;

/// Time between log lines about a download.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Remembers the directory of each URL, so that all replicas of a stage and their restarts get the same files.
#[derive(Default)]
pub struct LocalModels(tokio::sync::Mutex<HashMap<(String, String), Download>>);

struct Download {
    dir: PathBuf,
    _lock: Option<ViewLock>,
    _copy_lock: Option<File>,
}

impl LocalModels {
    /// Returns the directory of an entry, or `None` for a repository.
    pub fn provide<'a>(
        &'a self,
        stage: &'a str,
        model: &'a ModelFiles,
        source: &'a PythonSource,
        python: &'a str,
        access: &'a Access,
    ) -> BoxFuture<'a, anyhow::Result<Option<PathBuf>>> {
        Box::pin(async move {
            let base = Path::new(&source.dir);
            match model.kind() {
                ModelKind::Hub => {
                    if let Some(warning) = path_warning(source, model) {
                        tracing::warn!(target: "mosec", "stage {stage}: model_files: {warning}");
                    }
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
                    if let Some(files) = dirs.get(&key) {
                        return Ok(Some(files.dir.clone()));
                    }
                    let files = download(model.clone(), base.to_owned(), python, access).await;
                    let files =
                        files.map_err(|error| anyhow!("cannot get the model files of {model}: {error}"))?;
                    Ok(Some(dirs.entry(key).or_insert(files).dir.clone()))
                }
            }
        })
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

/// Returns a warning if the name of a repository is also a path in the directory of the code, or beside the script.
pub fn path_warning(source: &PythonSource, model: &ModelFiles) -> Option<String> {
    let (name, base) = (&model.repo, Path::new(&source.dir));
    let is_beside = |script: &String| base.join(script).with_file_name(name).exists();
    let is_path = || base.join(name).exists() || source.main.as_ref().is_some_and(is_beside);
    (model.kind() == ModelKind::Hub && is_path()).then(|| {
        format!("{name:?} names a repository of the hub: for the files of this project, write {{\"path\": {name:?}}}")
    })
}

async fn download(
    mut model: ModelFiles,
    project: PathBuf,
    python: &str,
    access: &Access,
) -> anyhow::Result<Download> {
    let downloader = Downloader::of_user(python);
    if model.pin().is_empty() {
        let pinned = downloader.run(&model, None, 0, false, access, drop).await;
        let pinned = pinned.map_err(|failure| anyhow!(failure.problem))?;
        if let Some(problem) = pinned.selection_error {
            bail!(problem);
        }
        model.digest = pinned.pin;
    }
    let cache = cache_dir().context("there is no home directory: set XDG_CACHE_HOME")?;
    let dir = cache.join("views").join(hash_of(std::slice::from_ref(&model)));
    let view = dir.clone();
    // A read-only cache may have the files.
    let lock = disk::run(&cache, move |cache| ViewLock::acquire(cache, &view)).await;
    let logged_at = parking_lot::Mutex::new(Instant::now());
    let log = |progress: String| {
        let mut logged_at = logged_at.lock();
        if logged_at.elapsed() >= PROGRESS_INTERVAL {
            *logged_at = Instant::now();
            tracing::info!(target: "mosec", progress, "downloading model files");
        }
    };
    let result = downloader
        .run(&model, Some([&dir, &cache.join("blobs")]), 0, false, access, log)
        .await;
    let remedy = match lock {
        Ok(_) => String::new(),
        Err(_) => format!(
            " (cannot store model files in {}: set XDG_CACHE_HOME to a writable directory)",
            cache.display()
        ),
    };
    for warning in result
        .map_err(|failure| anyhow!("{}{remedy}", failure.problem))?
        .warnings
    {
        tracing::warn!(target: "mosec", "model_files: {warning}");
    }
    let copy = disk::run(&dir, move |view| lock_copy(view, &project)).await;
    if let Err(error) = &copy {
        tracing::warn!(target: "mosec", %error, "cannot copy the model files, so workers must not write to them");
    }
    let (copy, copy_lock) = copy.ok().unzip();
    Ok(Download {
        dir: snapshot_dir(&copy.unwrap_or(dir), &model),
        _copy_lock: copy_lock,
        _lock: lock.ok(),
    })
}
