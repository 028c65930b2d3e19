//! The directory with the model files of a stage, and the variables that lead libraries to it.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use futures_util::FutureExt as _;
use mosec_types::PipelineName;
use mosec_types::spec::{ModelFiles, ModelKind};
use ring::digest::{SHA256, digest};
use tokio::process::Command;

use super::offline::{OTHER_CACHES, uses_hub};
use crate::code::cache::{Cache, CachePin};
use crate::code::{CodeError, disk};

/// llama.cpp has renamed its variable.
const OFFLINE_VARIABLES: [&str; 3] = ["HF_HUB_OFFLINE", "LLAMA_OFFLINE", "LLAMA_ARG_OFFLINE"];

/// A cache of `huggingface_hub` with only the files of one stage. It stays on the disk until this is dropped.
pub(crate) struct View {
    pub(super) name: String,
    pub(super) models: Vec<ModelFiles>,
    pub(super) cache: Arc<Cache>,
    pub(super) _pin: CachePin,
    /// Keeps the writable copy of a stage that may download other files.
    pub(super) writable: Option<CachePin>,
    pub(crate) warnings: Vec<String>,
}

impl View {
    /// Returns the name of the directory. It includes the pipeline, because each one must prove its own access.
    pub(super) fn name_for(pipeline: &PipelineName, models: &[ModelFiles]) -> String {
        format!("{pipeline}-{}", hash_of(models))
    }

    pub(crate) fn dir(&self) -> PathBuf {
        self.cache.path(&self.name)
    }

    pub(super) fn writable_name(name: &str) -> String {
        format!("{name}-writable")
    }

    /// Returns the cache of a stage that may download other files.
    pub(crate) fn writable_dir(&self) -> Option<PathBuf> {
        self.writable
            .as_ref()
            .map(|_| self.cache.path(&Self::writable_name(&self.name)))
    }

    /// Returns whether libraries cannot download from the hub.
    pub(crate) fn is_offline(&self) -> bool {
        uses_hub(&self.models) && self.writable.is_none()
    }

    pub(super) fn entry_dir(&self, index: usize, model: &ModelFiles) -> PathBuf {
        let (kind, name) = model.type_and_name();
        self.dir().join(match model.kind() {
            ModelKind::Hub => repo_dir_name(kind, name),
            _ => format!("files--{index}"),
        })
    }

    /// Provides kernels under both types. The hub first published them as models, and the version of the package
    /// `kernels` decides where it looks.
    pub(super) async fn link_kernels(&self) -> Result<(), CodeError> {
        for (kind, name) in self.models.iter().map(ModelFiles::type_and_name) {
            let other = match kind {
                "kernels" => "models",
                "models" if name.starts_with("kernels-community/") => "kernels",
                _ => continue,
            };
            let original = repo_dir_name(kind, name);
            let link = move |path: &Path| {
                symlink(original, path).or_else(|error| path.exists().then_some(()).ok_or(error))
            };
            disk::run(&self.dir().join(repo_dir_name(other, name)), link).await?;
        }
        Ok(())
    }

    /// Creates the writable copy of a complete view. The agent never writes to it again, because workers can add links.
    pub(super) async fn add_writable_copy(&mut self) -> Result<(), CodeError> {
        let view = self.dir();
        let create = |copy: PathBuf| {
            async move { disk::run(&copy, move |copy| link_files(&view, copy, false)).await }.boxed()
        };
        self.writable = Some(
            self.cache
                .ensure(&Self::writable_name(&self.name), create)
                .await?,
        );
        Ok(())
    }

    /// Sets the variables of a worker or an engine.
    pub(crate) fn add_to(&self, command: &mut Command) {
        for (index, model) in self.models.iter().enumerate() {
            command.env(
                model_dir_variable(index),
                snapshot_dir(&self.entry_dir(index, model), model),
            );
        }
        if !uses_hub(&self.models) {
            return;
        }
        for variable in OTHER_CACHES {
            command.env_remove(variable);
        }
        match self.writable_dir() {
            // The `env` of a replica overrides the second variable.
            Some(dir) => command.env("HF_HUB_CACHE", dir).env("HF_HUB_OFFLINE", "1"),
            None => command
                .env("HF_HUB_CACHE", self.dir())
                .envs(OFFLINE_VARIABLES.map(|name| (name, "1"))),
        };
    }
}

impl Drop for View {
    /// A rollback needs the files that were used last, even if their workers started long ago.
    fn drop(&mut self) {
        self.cache.record_use(&self.name);
        if self.writable.is_some() {
            self.cache.record_use(&Self::writable_name(&self.name));
        }
    }
}

/// Returns the variable with the directory of an entry of `model_files`.
pub fn model_dir_variable(index: usize) -> String {
    match index {
        0 => "MOSEC_MODEL_DIR".into(),
        _ => format!("MOSEC_MODEL_DIR_{}", index + 1),
    }
}

pub(super) fn snapshot_dir(entry_dir: &Path, model: &ModelFiles) -> PathBuf {
    entry_dir.join("snapshots").join(model.pin())
}

/// Returns a file name that identifies the files of these entries.
pub(super) fn hash_of(models: &[ModelFiles]) -> String {
    let fields = |model: &ModelFiles| {
        serde_json::json!([model.name(), model.pin(), model.include, model.exclude]).to_string()
    };
    let text: String = models.iter().map(fields).collect();
    hex::encode(&digest(&SHA256, text.as_bytes()).as_ref()[..16])
}

fn repo_dir_name(kind: &str, name: &str) -> String {
    format!("{kind}--{}", name.replace('/', "--"))
}

/// Recreates a directory with symbolic links to the files of snapshots. Copies the references, which libraries rewrite.
fn link_files(original: &Path, copy: &Path, is_snapshot: bool) -> io::Result<()> {
    fs::create_dir(copy)?;
    for entry in fs::read_dir(original)? {
        let entry = entry?;
        let (path, target, kind) = (entry.path(), copy.join(entry.file_name()), entry.file_type()?);
        if kind.is_dir() {
            link_files(&path, &target, is_snapshot || entry.file_name() == "snapshots")?;
        } else if kind.is_symlink() {
            symlink(fs::read_link(path)?, target)?;
        } else if is_snapshot {
            symlink(path, target)?;
        } else {
            fs::copy(path, target)?;
        }
    }
    Ok(())
}
