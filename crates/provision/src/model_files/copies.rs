//! The copies of views on a node. The replicas of one revision share a copy, as they would share their project.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::FutureExt as _;
use mosec_types::spec::ModelKind;
use mosec_types::{PipelineName, Revision, StageSpec};
use tokio::sync::{Notify, watch};

use super::copy::{BOOT, Originals};
use super::offline::allows_other_downloads;
use super::view::{View, WorkingCopy, hash_of, hash_of_text, is_repo_dir};
use crate::code::cache::Cache;
use crate::code::{CacheLimits, CodeError, disk};

pub(super) struct Copies {
    pub(super) cache: Arc<Cache>,
    /// Notified when workers stop using a copy.
    pub(super) released: Arc<Notify>,
    is_isolated: bool,
}

/// The part of a view that needs a copy.
#[derive(Clone)]
pub(super) struct Selection {
    pub(super) originals: Arc<Originals>,
    has_repos: bool,
}

impl Copies {
    pub(super) fn open(dir: PathBuf, is_isolated: bool) -> io::Result<Self> {
        Ok(Self {
            // A rollback copies the view again.
            cache: Arc::new(Cache::open(dir, CacheLimits { count: 0, bytes: 0 })?),
            released: Arc::default(),
            is_isolated,
        })
    }

    /// Returns the name of a stage's copy. Stages with the same files, references and offline mode have the same one.
    pub(super) fn name_for(&self, pipeline: &PipelineName, revision: Revision, stage: &StageSpec) -> String {
        let references = Vec::from_iter(stage.model_files.iter().map(|model| &model.revision));
        let (files, is_online) = (hash_of(&stage.model_files), allows_other_downloads(stage));
        // A container gets no copy, so it must not share the preparation of a worker.
        let is_container = stage.image().is_some();
        let key = serde_json::json!([
            files,
            references,
            is_online,
            is_container,
            self.is_isolated,
            *BOOT
        ]);
        format!("{pipeline}-{}-{}", revision.0, hash_of_text(&key.to_string()))
    }

    /// Returns `None` if the workers need no copy. Isolation makes repositories read-only, so they can stay shared.
    pub(super) async fn select(&self, view: &View) -> Result<Option<Selection>, CodeError> {
        let has_others = view.models.iter().any(|model| model.kind() != ModelKind::Hub);
        let is_isolated = self.is_isolated;
        disk::run(&view.dir(), move |dir| {
            let has_repos = !is_isolated || Originals::find(dir, is_repo_dir)?.need_writes();
            let originals = Arc::new(Originals::find(dir, |name| has_repos || !is_repo_dir(name))?);
            Ok((has_repos || has_others).then_some(Selection { originals, has_repos }))
        })
        .await
    }

    /// Compares the content of a copy with its view, so that [`Self::ensure`] replaces a damaged one.
    pub(super) async fn mark_damaged(&self, name: &str, view: &View) -> Result<(), CodeError> {
        let copy = self.cache.path(name);
        disk::run(&view.dir(), move |view| {
            Originals::find(view, |_| true)?.mark_damaged(&copy)
        })
        .await
    }

    /// Creates a copy if it is missing. Replaces a changed one, unless another process uses it.
    pub(super) async fn ensure(
        &self,
        name: &str,
        Selection { originals, has_repos }: Selection,
        progress: &Arc<watch::Sender<String>>,
    ) -> Result<WorkingCopy, CodeError> {
        let dir = self.cache.path(name);
        let (cache, expected, entry) = (self.cache.clone(), originals.clone(), name.to_owned());
        disk::run(&dir, move |dir| {
            if cache.is_complete(&entry) && !expected.are_in(dir) {
                cache.remove_if_unused(&entry)?;
                if !cache.is_complete(&entry) {
                    tracing::warn!(path = %dir.display(), "restoring model files that have changed or are damaged");
                }
            }
            Ok(())
        })
        .await?;
        // The thread stops if the caller has been cancelled.
        let progress = Arc::downgrade(progress);
        let report = move |line| {
            progress
                .upgrade()
                .ok_or(io::ErrorKind::Interrupted)?
                .send_replace(line);
            Ok(())
        };
        let create = |dir: PathBuf| {
            async move { disk::run(&dir, move |dir| originals.copy_to(dir, report)).await }.boxed()
        };
        Ok(WorkingCopy {
            _pin: self.cache.ensure(name, create).await?,
            dir,
            has_repos,
            released: self.released.clone(),
        })
    }

    /// Removes copies that no process uses, also those of stopped pipelines. Returns whether this has gained `bytes`.
    pub(super) async fn free(&self, bytes: u64) -> bool {
        let cache = self.cache.clone();
        let removal = mosec_tasks::spawn_blocking(move || cache.free(bytes, &BTreeSet::new()));
        matches!(removal.await, Ok(Ok(true)))
    }
}
