//! Gets the secrets of the stages on this node, and forgets those that no replica needs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mosec_tasks::spawn_blocking;
use mosec_types::spec::SecretUse;
use mosec_types::{NodeId, PipelineSpec, StageKey, Topology};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, watch};

use super::files::FilesRoot;
use super::saved::{NodeKey, SavedSecrets, Values};
use super::stage::{SecretError, StageSecrets};

/// Pause before the next attempt to get and save values. Replicas that wait make their own attempts.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Gets the values of a stage from their source.
pub type FetchSecrets =
    Arc<dyn Fn(StageKey) -> BoxFuture<'static, Result<Values, SecretError>> + Send + Sync>;

/// The secrets of the stages on this node. Clones share them.
#[derive(Clone)]
pub struct SecretStore(Arc<Inner>);

struct Inner {
    fetch: FetchSecrets,
    key: NodeKey,
    files: FilesRoot,
    /// `None` if the agent has no data directory.
    saved: Option<SavedSecrets>,
    /// By [`Need::id`].
    loaded: Mutex<HashMap<String, Arc<Attempt>>>,
}

/// All who wait share a failure too. Otherwise, each would wait for the timeouts of those before it.
type Attempt = OnceCell<Result<StageSecrets, SecretError>>;

/// The secrets that one stage uses. Their values never change during the life of its revision.
#[derive(Clone)]
struct Need {
    /// Stays the same after a restore or a new history, whose members may lack the values. Both keep revision numbers unique.
    id: String,
    stage: StageKey,
    uses: BTreeMap<String, SecretUse>,
}

impl Need {
    /// Returns `None` if the stage has no secrets.
    fn of(spec: &PipelineSpec, stage: StageKey) -> Option<Self> {
        let uses = Some(&spec.stage(stage.stage)?.secrets).filter(|uses| !uses.is_empty())?;
        let text = serde_json::json!([spec.name, stage.revision, stage.stage, uses]).to_string();
        Some(Self {
            id: mosec_bundle::id_of(text.as_bytes()).to_string(),
            stage,
            uses: uses.clone(),
        })
    }

    /// Returns the needs of all stages that have a replica on a node.
    fn all_of(topology: &Topology, node: &NodeId) -> Vec<Self> {
        let mut needs = Vec::new();
        for deployment in &topology.deployments {
            let here = deployment.placements.iter().filter(|place| place.node == *node);
            let (stages, revision) = (here.map(|place| place.stage), deployment.revision);
            let need = |stage| Self::of(&deployment.spec, StageKey { revision, stage });
            needs.extend(BTreeSet::from_iter(stages).into_iter().filter_map(need));
        }
        needs
    }
}

impl SecretStore {
    /// `data_dir`: if `None`, values are only kept in memory.
    pub fn open(fetch: FetchSecrets, key: NodeKey, data_dir: Option<&Path>, files: FilesRoot) -> Self {
        Self(Arc::new(Inner {
            saved: data_dir.map(|dir| SavedSecrets::new(dir, &key)),
            loaded: Mutex::default(),
            fetch,
            key,
            files,
        }))
    }

    /// Returns the secrets of a stage from memory, from disk, or else from their source.
    pub async fn get(&self, spec: &PipelineSpec, stage: StageKey) -> Result<StageSecrets, SecretError> {
        match Need::of(spec, stage) {
            Some(need) => self.load(need).await,
            None => Ok(StageSecrets::default()),
        }
    }

    /// Returns the secrets of a stage that has no replica here yet, without keeping them.
    pub fn fetch<'a>(
        &'a self,
        spec: &'a PipelineSpec,
        stage: StageKey,
    ) -> BoxFuture<'a, Result<StageSecrets, SecretError>> {
        Box::pin(async move {
            let Some(Need { uses, .. }) = Need::of(spec, stage) else {
                return Ok(StageSecrets::default());
            };
            let values = (self.0.fetch)(stage).await?;
            self.run(|inner| StageSecrets::new(uses, values, inner.key.clone(), inner.files.clone()))
                .await
        })
    }

    async fn load(&self, Need { id, stage, uses }: Need) -> Result<StageSecrets, SecretError> {
        let cell = self.attempt_for(&id);
        let load = || async {
            let values = match self.run(move |inner| inner.saved.as_ref()?.read(&id)).await {
                Some(values) => values,
                None => (self.0.fetch)(stage).await?,
            };
            self.run(|inner| StageSecrets::new(uses, values, inner.key.clone(), inner.files.clone()))
                .await
        };
        cell.get_or_init(load).await.clone()
    }

    /// Returns the attempt that is running or has succeeded, or else a new one.
    fn attempt_for(&self, id: &str) -> Arc<Attempt> {
        let mut loaded = self.0.loaded.lock();
        let attempt = loaded.entry(id.to_owned()).or_default();
        if attempt.get().is_some_and(Result::is_err) {
            *attempt = Arc::default();
        }
        attempt.clone()
    }

    /// Keeps exactly the values that the replicas of `node` need, until the sender of `topology` is dropped.
    ///
    /// Only this task changes the saved values, so a replica that starts late cannot leave a file behind.
    pub fn sync_with_topology(
        self,
        node: NodeId,
        mut topology: watch::Receiver<Arc<Topology>>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut kept = None;
            let mut unsaved = Vec::new();
            loop {
                let current = topology.borrow_and_update().clone();
                let needs = Need::all_of(&current, &node);
                let ids: BTreeSet<_> = needs.iter().map(|need| need.id.clone()).collect();
                // Before the first topology is known, any value may be needed.
                if current.version > 0 && kept.as_ref() != Some(&ids) {
                    self.retain(ids.clone()).await;
                    (kept, unsaved) = (Some(ids), needs);
                }
                for need in std::mem::take(&mut unsaved) {
                    if !self.save(need.clone()).await {
                        unsaved.push(need);
                    }
                }
                tokio::select! {
                    changed = topology.changed() => if changed.is_err() { return },
                    () = tokio::time::sleep(RETRY_PAUSE), if !unsaved.is_empty() => {}
                }
            }
        })
    }

    /// Loads values and saves them. Returns `false` if this has to be repeated.
    async fn save(&self, need: Need) -> bool {
        let (id, stage) = (need.id.clone(), need.stage);
        // A replica that needs the values reports the error.
        let Ok(secrets) = self.load(need).await else {
            return false;
        };
        let write = move |inner: &Inner| Some(inner.saved.as_ref()?.write(&id, &secrets.values()));
        let Some(Err(error)) = self.run(write).await else {
            return true;
        };
        tracing::warn!(%stage, %error, "cannot save secrets, so their stage needs the control plane after a restart");
        false
    }

    async fn retain(&self, ids: BTreeSet<String>) {
        self.0.loaded.lock().retain(|id, _| ids.contains(id));
        if let Some(Err(error)) = self
            .run(move |inner| Some(inner.saved.as_ref()?.retain(&ids)))
            .await
        {
            tracing::warn!(%error, "cannot remove saved secrets that are no longer used");
        }
    }

    /// Runs work that blocks in another thread.
    async fn run<T: Send + 'static>(&self, work: impl FnOnce(&Inner) -> T + Send + 'static) -> T {
        let inner = self.0.clone();
        match spawn_blocking(move || work(&inner))
            .await
            .map_err(|error| error.try_into_panic())
        {
            Ok(result) => result,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime shuts down, and drops this task too.
            Err(Err(_)) => std::future::pending().await,
        }
    }
}
