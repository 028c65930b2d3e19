//! The directory with the model files of a stage, and the variables that lead libraries to it.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use futures_util::FutureExt as _;
use mosec_types::PipelineName;
use mosec_types::spec::{ModelFiles, ModelKind};
use ring::digest::{SHA256, digest};
use tokio::process::Command;
use tokio::sync::Notify;

use super::offline::{OTHER_CACHES, uses_hub};
use crate::code::cache::{Cache, CachePin};
use crate::code::{CodeError, disk};
use crate::containers::ContainerFiles;

/// llama.cpp has renamed its variable.
const OFFLINE_VARIABLES: [&str; 3] = ["HF_HUB_OFFLINE", "LLAMA_OFFLINE", "LLAMA_ARG_OFFLINE"];
/// Path of a view in a container.
const CONTAINER_DIR: &str = "/mosec/models";
/// Start of the names of the directories for paths and URLs.
const FILES_PREFIX: &str = "files--";

/// A cache of `huggingface_hub` with only the files of one stage. It stays on the disk until this is dropped.
pub struct View {
    pub(super) name: String,
    pub(super) models: Vec<ModelFiles>,
    pub(super) cache: Arc<Cache>,
    pub(super) _pin: CachePin,
    /// Whether the stage may download other files.
    pub(super) is_online: bool,
    /// Keeps the cache of such a stage.
    pub(super) writable: Option<CachePin>,
    /// `None` if workers use the view itself.
    pub(super) copy: Option<WorkingCopy>,
    pub warnings: Vec<String>,
}

/// The files that the workers of one revision get instead of those of the view.
pub(super) struct WorkingCopy {
    pub(super) dir: PathBuf,
    /// If false, it has only the files of paths and URLs.
    pub(super) has_repos: bool,
    pub(super) released: Arc<Notify>,
    pub(super) _pin: CachePin,
}

impl View {
    /// Returns the name of the directory. It includes the pipeline, because each one must prove its own access.
    pub(super) fn name_for(pipeline: &PipelineName, models: &[ModelFiles]) -> String {
        format!("{pipeline}-{}", hash_of(models))
    }

    pub fn dir(&self) -> PathBuf {
        self.cache.path(&self.name)
    }

    pub(super) fn writable_name(name: &str) -> String {
        format!("{name}-writable")
    }

    /// Returns the directories that isolated workers may write to.
    pub fn own_dirs(&self) -> impl Iterator<Item = PathBuf> {
        self.copy
            .iter()
            .map(|copy| copy.dir.clone())
            .chain(self.writable_dir())
    }

    /// Returns the directory in which workers find the entries of this kind.
    fn dir_for(&self, kind: ModelKind) -> PathBuf {
        let copy = self
            .copy
            .as_ref()
            .filter(|copy| copy.has_repos || kind != ModelKind::Hub);
        copy.map_or_else(|| self.dir(), |copy| copy.dir.clone())
    }

    fn writable_dir(&self) -> Option<PathBuf> {
        self.writable
            .as_ref()
            .map(|_| self.cache.path(&Self::writable_name(&self.name)))
    }

    /// Returns whether libraries cannot download from the hub.
    pub fn is_offline(&self) -> bool {
        uses_hub(&self.models) && !self.is_online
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

    /// Gives a stage that may download other files a writable cache, which outlasts its revision. The agent never writes
    /// to it again, because workers can add links.
    pub(super) async fn add_writable_cache(&mut self) -> Result<(), CodeError> {
        if !self.is_online {
            return Ok(());
        }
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
    pub fn add_to(&self, command: &mut Command) {
        for (index, model) in self.models.iter().enumerate() {
            command.env(
                model_dir_variable(index),
                snapshot_dir(&entry_dir(&self.dir_for(model.kind()), index, model), model),
            );
        }
        if !uses_hub(&self.models) {
            return;
        }
        for variable in OTHER_CACHES {
            command.env_remove(variable);
        }
        let cache = self
            .writable_dir()
            .unwrap_or_else(|| self.dir_for(ModelKind::Hub));
        // The `env` of a replica overrides the second variable.
        command.env("HF_HUB_CACHE", cache).env("HF_HUB_OFFLINE", "1");
        if !self.is_online {
            command.envs(OFFLINE_VARIABLES.map(|name| (name, "1")));
        }
    }

    /// Returns the view itself as a read-only mount. A container that may download other files uses its own cache.
    pub fn for_container(&self) -> ContainerFiles {
        let root = Path::new(CONTAINER_DIR);
        let mut files = ContainerFiles::default();
        files.mounts.insert(root.into(), self.dir());
        for (index, model) in self.models.iter().enumerate() {
            let dir = snapshot_dir(&entry_dir(root, index, model), model);
            files
                .variables
                .insert(model_dir_variable(index), dir.display().to_string());
        }
        if self.is_offline() {
            files
                .variables
                .insert("HF_HUB_CACHE".into(), CONTAINER_DIR.into());
            files
                .variables
                .extend(OFFLINE_VARIABLES.map(|name| (name.into(), "1".into())));
        }
        files
    }
}

impl Drop for View {
    /// A rollback needs the files that were used last, even if their workers started long ago.
    fn drop(&mut self) {
        self.cache.record_use(&self.name);
        if let Some(copy) = &self.copy {
            copy.released.notify_one();
        }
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

pub(super) fn entry_dir(view: &Path, index: usize, model: &ModelFiles) -> PathBuf {
    let (kind, name) = model.type_and_name();
    view.join(match model.kind() {
        ModelKind::Hub => repo_dir_name(kind, name),
        _ => format!("{FILES_PREFIX}{index}"),
    })
}

/// Returns whether a path in a view belongs to a repository.
pub(super) fn is_repo_dir(name: &Path) -> bool {
    !name.to_string_lossy().starts_with(FILES_PREFIX)
}

pub(super) fn snapshot_dir(entry_dir: &Path, model: &ModelFiles) -> PathBuf {
    entry_dir.join("snapshots").join(model.pin())
}

/// Returns a file name that identifies the files of these entries.
pub(super) fn hash_of(models: &[ModelFiles]) -> String {
    let fields = |model: &ModelFiles| {
        serde_json::json!([model.name(), model.pin(), model.include, model.exclude]).to_string()
    };
    hash_of_text(&models.iter().map(fields).collect::<String>())
}

pub(super) fn hash_of_text(text: &str) -> String {
    hex::encode(&digest(&SHA256, text.as_bytes()).as_ref()[..16])
}

fn repo_dir_name(kind: &str, name: &str) -> String {
    format!("{kind}--{}", name.replace('/', "--"))
}

/// Gives the owner access to all files and directories of a view that it cannot read. Blocks.
pub(super) fn make_readable(view: &Path) -> io::Result<()> {
    change_modes(view, |mode, is_dir| {
        let needed = if is_dir { 0o500 } else { 0o400 };
        if mode & needed == needed {
            mode
        } else {
            needed | 0o200
        }
    })
}

/// Lets any user of a container read a view. On the host, its parent stays private. Blocks.
pub(super) fn share_with_containers(view: &Path) -> io::Result<()> {
    fs::set_permissions(view.parent().unwrap_or(view), fs::Permissions::from_mode(0o700))?;
    change_modes(view, |mode, _| mode | (mode & 0o500) >> 3 | (mode & 0o500) >> 6)
}

/// Gives each file and directory the result of `change` for its mode and whether it is a directory. Skips links.
fn change_modes(root: &Path, change: impl Fn(u32, bool) -> u32) -> io::Result<()> {
    let mut remaining = vec![root.to_owned()];
    while let Some(path) = remaining.pop() {
        let found = fs::symlink_metadata(&path)?;
        let mode = change(found.mode(), found.is_dir());
        if !found.is_symlink() && mode != found.mode() {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
        }
        if found.is_dir() {
            remaining.extend(fs::read_dir(path)?.flatten().map(|entry| entry.path()));
        }
    }
    Ok(())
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
