//! The model files of a node: `views` has hard links to the files in `blobs`. A blob without such a link is unused.
//! Workers get the files in `copies`.

use std::collections::{BTreeSet, HashMap};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{fs, io};

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared, WeakShared};
use mosec_api::ControlClient;
use mosec_bundle::format_size;
use mosec_telemetry::saturating_i64;
use mosec_types::spec::{ModelFiles, ModelKind};
use mosec_types::{PipelineName, Revision, StageSpec, Topology};
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::watch;

use super::access::Access;
use super::copies::Copies;
use super::downloader::{Downloader, Failure, Pinned};
use super::offline::allows_other_downloads;
use super::uploaded;
use super::view::{View, entry_dir, make_readable, share_with_containers};
use crate::code::cache::Cache;
use crate::code::space::{self, SpaceWatch};
use crate::code::{CacheLimits, CodeError, REMOVAL_DELAY, disk, pause_after};
use crate::inherited_env::InheritedEnv;

/// Maximum number of unused views. Each removal reads the sizes of their files.
const MAX_UNUSED_VIEWS: usize = 100;
/// Minimum time until a revision downloads a file with a wrong hash again. A new revision has failed by then.
const MIN_MISMATCH_PAUSE: Duration = Duration::from_secs(60);
/// The pause is also this many times as long as the downloads, because stores charge for each.
const MISMATCH_PAUSE_FACTOR: u32 = 20;

type Preparation = BoxFuture<'static, Result<Arc<View>, String>>;
/// The name of the copy, and whether all files are read.
type PreparationKey = (String, bool);
/// The last line that the downloader has reported.
type Progress = watch::Receiver<String>;

pub struct ModelStore {
    views: Arc<Cache>,
    blobs: PathBuf,
    copies: Copies,
    downloader: Downloader,
    control: ControlClient,
    preparations: Mutex<HashMap<PreparationKey, (WeakShared<Preparation>, Progress)>>,
    /// Errors about wrong hashes, each with the end of its pause, by the name of the copy.
    mismatches: Mutex<HashMap<String, (String, Instant)>>,
    /// The end of the pause after all files were read, by the name of the copy.
    next_readings: Mutex<HashMap<String, Instant>>,
    bytes: IntGauge,
    /// Set by [`Self::sync_with_topology`].
    topology: OnceLock<watch::Receiver<Arc<Topology>>>,
}

/// The settings of a node that concern its [`ModelStore`].
pub struct ModelStoreConfig {
    pub cache_bytes: u64,
    pub is_isolated: bool,
    /// The interpreter of the downloader.
    pub python: String,
    pub inherited_env: InheritedEnv,
    pub s3_credentials_for: Vec<String>,
}

impl ModelStore {
    /// Opens or creates the store in `dir`. `bytes`: receives the size of all blobs.
    pub fn open(
        dir: &Path,
        config: ModelStoreConfig,
        control: ControlClient,
        bytes: IntGauge,
    ) -> io::Result<Arc<Self>> {
        let dir = std::path::absolute(dir)?;
        let limits = CacheLimits {
            count: MAX_UNUSED_VIEWS,
            bytes: config.cache_bytes,
        };
        fs::create_dir_all(dir.join("blobs"))?;
        Ok(Arc::new(Self {
            views: Arc::new(Cache::open(dir.join("views"), limits)?),
            blobs: dir.join("blobs"),
            copies: Copies::open(dir.join("copies"), config.is_isolated)?,
            downloader: Downloader {
                python: config.python,
                env: config.inherited_env,
                // The operator may have hidden this file from pipelines.
                uses_login: !config.is_isolated,
                s3_credentials_for: config.s3_credentials_for,
            },
            control,
            preparations: Mutex::default(),
            mismatches: Mutex::default(),
            next_readings: Mutex::default(),
            bytes,
            topology: OnceLock::new(),
        }))
    }

    /// Returns a future that checks a view, downloads what it lacks, and copies it.
    ///
    /// Concurrent callers share the work, which is cancelled if all of them stop waiting. The check compares sizes and
    /// times, which a faulty disk does not change. With `suspects_damage`, it also reads the files.
    pub fn prepare(
        self: &Arc<Self>,
        pipeline: &PipelineName,
        revision: Revision,
        stage: &StageSpec,
        access: Access,
        suspects_damage: bool,
    ) -> (Shared<Preparation>, Progress) {
        let name = View::name_for(pipeline, &stage.model_files);
        let copy_name = self.copies.name_for(pipeline, revision, stage);
        let reads_all = suspects_damage && !self.was_read_recently(&copy_name);
        let key = (copy_name.clone(), reads_all);
        let mut preparations = self.preparations.lock();
        // The sender is dropped when the work has finished or was cancelled.
        preparations.retain(|_, (_, progress)| progress.has_changed().is_ok());
        if let Some((work, progress)) = preparations.get(&key)
            && let Some(work) = work.upgrade()
        {
            return (work, progress.clone());
        }
        let (sender, progress) = watch::channel(String::new());
        let work = self
            .clone()
            .fill(name, copy_name, stage.clone(), reads_all, access, sender);
        let work = work.boxed().shared();
        preparations.extend(work.downgrade().map(|work| (key, (work, progress.clone()))));
        (work, progress)
    }

    fn was_read_recently(&self, copy_name: &str) -> bool {
        let mut next_readings = self.next_readings.lock();
        next_readings.retain(|_, next| Instant::now() < *next);
        next_readings.contains_key(copy_name)
    }

    async fn fill(
        self: Arc<Self>,
        name: String,
        copy_name: String,
        stage: StageSpec,
        reads_all: bool,
        access: Access,
        progress: watch::Sender<String>,
    ) -> Result<Arc<View>, String> {
        self.mismatches
            .lock()
            .retain(|_, (_, until)| Instant::now() < *until);
        if let Some((problem, _)) = self.mismatches.lock().get(&copy_name) {
            return Err(problem.clone());
        }
        // The cache keeps the directory from the beginning, so that an interrupted download can continue.
        let pin = loop {
            match self.views.ensure_dir(&name).await {
                Err(error) if error.is_disk_full() && self.free(1).await => {}
                result => break result.map_err(|error| error.to_string())?,
            }
        };
        let (cache, begin) = (self.views.clone(), Instant::now());
        let is_container = stage.image().is_some();
        let mut view = View {
            name,
            is_online: allows_other_downloads(&stage),
            models: stage.model_files,
            cache,
            _pin: pin,
            writable: None,
            copy: None,
            warnings: Vec::new(),
        };
        if reads_all && let Err(error) = disk::run(&view.dir(), make_readable).await {
            tracing::debug!(%error, "cannot restore the permissions of model files");
        }
        for (index, model) in view.models.iter().enumerate() {
            let (dir, start) = (entry_dir(&view.dir(), index, model), Instant::now());
            let result = self.download(model, &dir, reads_all, &access, &progress).await;
            let pinned = result.map_err(|failure| {
                let problem = format!("cannot get the model files of {model}: {}", failure.problem);
                if failure.has_wrong_hash {
                    let until =
                        Instant::now() + MIN_MISMATCH_PAUSE.max(start.elapsed() * MISMATCH_PAUSE_FACTOR);
                    self.mismatches
                        .lock()
                        .insert(copy_name.clone(), (problem.clone(), until));
                }
                problem
            })?;
            view.warnings.extend(pinned.warnings);
        }
        view.link_kernels().await.map_err(|error| error.to_string())?;
        if reads_all {
            let marked = self.copies.mark_damaged(&copy_name, &view).await;
            marked.map_err(|error| error.to_string())?;
            let next = pause_after(begin);
            self.next_readings.lock().insert(copy_name.clone(), next);
        }
        let result = if is_container {
            disk::run(&view.dir(), share_with_containers).await
        } else {
            let copied = self.add_copy(&mut view, &copy_name, &Arc::new(progress)).await;
            copied.map_err(|error| error.to_string())?;
            view.add_writable_cache().await
        };
        result.map_err(|error| error.to_string())?;
        // Only updates the metric.
        self.remove(|_| Ok(())).await;
        Ok(Arc::new(view))
    }

    /// Gives a complete view its copy. If the disk has room only for the view, the stage still runs, with a warning.
    async fn add_copy(
        self: &Arc<Self>,
        view: &mut View,
        name: &str,
        progress: &Arc<watch::Sender<String>>,
    ) -> Result<(), CodeError> {
        let Some(selection) = self.copies.select(view).await? else {
            return Ok(());
        };
        let missing = loop {
            match self.copies.ensure(name, selection.clone(), progress).await {
                Err(error) if error.is_disk_full() => {}
                result => return result.map(|copy| view.copy = Some(copy)),
            }
            let originals = selection.originals.clone();
            let missing = disk::run(&self.blobs, move |_| originals.missing_bytes(0))
                .await?
                .max(1);
            if !self.free(missing).await {
                break format_size(missing);
            }
        };
        let warning = format!(
            "this revision shares its model files with others, and must not write to them: free at least {missing} on the \
             disk of the node, and restart the pipeline to give it a copy"
        );
        tracing::warn!(view = view.name, "{warning}");
        view.warnings.push(warning);
        Ok(())
    }

    /// Completes the directory of an entry. Unused files give way first, but the download may then use the headroom.
    async fn download(
        self: &Arc<Self>,
        model: &ModelFiles,
        dir: &Path,
        reads_all: bool,
        access: &Access,
        progress: &watch::Sender<String>,
    ) -> Result<Pinned, Failure> {
        let report = |line| drop(progress.send_replace(line));
        let target = Some([dir, &self.blobs]);
        let mut headroom = disk::run(&self.blobs, space::measure)
            .await
            .map_or(0, |space| space.headroom());
        loop {
            let result = match model.kind() {
                ModelKind::Path => uploaded::fetch(
                    &self.control,
                    model,
                    dir,
                    &self.blobs,
                    headroom,
                    reads_all,
                    report,
                )
                .await
                .map(|()| Pinned::default()),
                _ => {
                    self.downloader
                        .run(model, target, headroom, reads_all, access, report)
                        .await
                }
            };
            let failure = match result {
                Ok(pinned) => return Ok(pinned),
                Err(failure) => failure,
            };
            match failure.missing_bytes {
                Some(bytes) if headroom > 0 => {
                    headroom = 0;
                    if !self.copies.free(bytes).await
                        && let Some(required) = self.required()
                    {
                        self.remove(move |views| views.restore_headroom(bytes, &required))
                            .await;
                    }
                }
                Some(bytes) if self.free(bytes).await => {}
                _ => return Err(failure),
            }
        }
    }

    /// Removes unused files after changes of the topology, and when the disk fills up.
    pub fn sync_with_topology(
        self: Arc<Self>,
        mut topology: watch::Receiver<Arc<Topology>>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.topology.get_or_init(|| topology.clone());
            topology.mark_changed();
            let mut space = SpaceWatch::new(self.blobs.clone());
            loop {
                tokio::select! {
                    result = topology.changed() => match result {
                        Ok(()) => tokio::time::sleep(REMOVAL_DELAY).await,
                        Err(_) => return,
                    },
                    () = self.copies.released.notified() => tokio::time::sleep(REMOVAL_DELAY).await,
                    () = space.shrunk() => {}
                }
                if let Some(required) = self.required() {
                    let (copies, kept) = (self.copies.cache.clone(), required.clone());
                    self.remove(move |_| {
                        copies.remove_unused(&kept)?;
                        copies.restore_headroom(0, &BTreeSet::new())
                    })
                    .await;
                    let kept = required.clone();
                    self.remove(move |views| views.remove_unused(&kept)).await;
                    // A separate step, because the space of a view is free only after the removal of its blobs.
                    self.remove(move |views| views.restore_headroom(0, &required))
                        .await;
                }
            }
        })
    }

    /// Returns the views and copies that must stay. `None` before the first topology, because any view may be required.
    fn required(&self) -> Option<BTreeSet<String>> {
        let topology = self.topology.get()?.borrow();
        (topology.version > 0).then(|| required_names(&topology, &self.copies))
    }

    /// Returns whether it has removed copies or views to gain this much space. A copy is easier to get again.
    async fn free(self: &Arc<Self>, bytes: u64) -> bool {
        if self.copies.free(bytes).await {
            return true;
        }
        let Some(required) = self.required() else {
            return false;
        };
        self.remove(move |views| views.free(bytes, &required)).await == Some(true)
    }

    /// Runs a removal of views in another thread, and then removes their blobs. Logs errors.
    async fn remove<T: Send + 'static>(
        self: &Arc<Self>,
        removal: impl FnOnce(&Cache) -> io::Result<T> + Send + 'static,
    ) -> Option<T> {
        let store = self.clone();
        let task = mosec_tasks::spawn_blocking(move || {
            let result = removal(&store.views);
            store
                .bytes
                .set(saturating_i64(remove_unused_blobs(&store.blobs)?));
            result
        });
        let result = task.await.unwrap_or_else(|panic| Err(panic.into()));
        result
            .inspect_err(|error| tracing::warn!(%error, "cannot remove unused model files"))
            .ok()
    }
}

/// Returns the size of the remaining blobs.
pub(super) fn remove_unused_blobs(dir: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir)?.flatten() {
        // Another thread may remove the same blob.
        if let Ok(metadata) = entry.metadata()
            && (metadata.nlink() > 1 || fs::remove_file(entry.path()).is_err())
        {
            bytes += metadata.len();
        }
    }
    Ok(bytes)
}

/// Returns the names of the views and copies of all revisions that may get a replica.
fn required_names(topology: &Topology, copies: &Copies) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for deployment in topology.deployments.iter().filter(|it| it.phase.needs_replicas()) {
        let spec = &deployment.spec;
        for stage in spec.stages.iter().filter(|stage| !stage.model_files.is_empty()) {
            let view = View::name_for(&spec.name, &stage.model_files);
            let copy = copies.name_for(&spec.name, deployment.revision, stage);
            names.extend([View::writable_name(&view), view, copy]);
        }
    }
    names
}
