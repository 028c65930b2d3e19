//! Prepares the code that a worker runs: downloads and unpacks its bundle, and creates an environment with its requirements.
//!
//! Supervisors wait for this before each start of a worker. Bundles and environments are stored in a [`cache`], which all
//! replicas of the node share. They survive restarts of workers and of the agent, so that a restart needs neither the
//! control plane nor a package index. Each pipeline has its own bundles, because its code can change them. If pipelines
//! are isolated, this also applies to environments. [`integrity`] finds damaged files, and [`repair`] replaces them.

mod build_variables;
pub(crate) mod cache;
pub(crate) mod disk;
pub(crate) mod embedded;
mod environment;
mod eviction;
mod installer;
mod integrity;
pub(crate) mod no_follow;
mod package_cache;
pub(crate) mod program;
mod progress;
mod repair;
pub(crate) mod space;
mod sync;

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use mosec_types::requirements::{REINSTALL_COMMENT, may_use_source};
use mosec_types::spec::conda::allows_python;
use mosec_types::spec::{PythonSource, SecretUse};
use mosec_types::text::with_causes;
use mosec_types::{BundleId, PipelineName, PipelineSpec, StageSpec, StartPhase, Topology};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::build_variables::build_variables;
use self::cache::{Cache, CachePin};
use self::environment::{Interpreter, Recipe};
pub(crate) use self::eviction::CacheLimits;
pub use self::installer::{RequirementInputs, Requirements};
pub use self::integrity::Start;
pub(crate) use self::integrity::pause_after;
use self::integrity::{CheckedDirs, DirUse, Inventory};
use self::progress::Progress;
use self::repair::Provided;
pub use self::sync::{REMOVAL_DELAY, sync_with_topology};
use crate::inherited_env::InheritedEnv;
use crate::isolation::{Isolation, Launcher};
use crate::secrets::StageSecrets;

/// Limits for unused bundles. Bundles of the topology are always kept.
const BUNDLE_LIMITS: CacheLimits = CacheLimits {
    count: 5,
    bytes: 2 << 30,
};
/// Limits for unused environments. One with a large framework needs several gigabytes.
const ENVIRONMENT_LIMITS: CacheLimits = CacheLimits {
    count: 3,
    bytes: 10 << 30,
};
/// Limits for the caches of installers. There is one for each set of build variables, because installers reuse a wheel
/// that they have built with other ones.
const PACKAGE_CACHE_LIMITS: CacheLimits = CacheLimits {
    count: 3,
    bytes: 10 << 30,
};

/// Maximum number of simultaneous downloads. Each bundle is in memory until it is unpacked.
const MAX_DOWNLOADS: usize = 4;
/// Maximum number of simultaneous installations. Each installer uses all cores.
const MAX_INSTALLATIONS: usize = 2;

/// Downloads a bundle. Returns its content or an error message.
pub type FetchBundle = Arc<dyn Fn(BundleId) -> BoxFuture<'static, Result<Bytes, String>> + Send + Sync>;

/// Error while the code of a worker is prepared.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CodeError {
    #[error("this agent runs only local code: it can neither fetch code nor install requirements")]
    LocalOnly,
    #[error("cannot fetch bundle {}: {problem}", id.short())]
    Fetch { id: BundleId, problem: String },
    #[error("cannot unpack bundle {}: {problem}", id.short())]
    Unpack { id: BundleId, problem: String },
    #[error("cannot use {}: {problem}", path.display())]
    Io { path: PathBuf, problem: String },
    #[error("cannot use the Python interpreter {python}: {problem}")]
    Interpreter { python: String, problem: String },
    /// The output of the installer comes last, because long errors are shortened at the beginning.
    #[error("cannot install the requirements with {tool}:\n{problem}")]
    Requirements { tool: &'static str, problem: String },
    #[error("cannot prepare the conda environment: {0}")]
    Conda(String),
    #[error("cannot read the requirements: {0}")]
    RequirementFiles(String),
    #[error(
        "the requirements need the secret in {0}, which only other stages have: add it to the `env` of this stage"
    )]
    MissingSecret(String),
    #[error("cannot isolate the pipeline: {0}")]
    Isolation(String),
}

impl CodeError {
    fn io(path: &Path, source: &io::Error) -> Self {
        Self::Io {
            path: path.to_owned(),
            problem: source.to_string(),
        }
    }

    /// Returns whether the cause is a full disk. Installers report this only as text.
    pub(crate) fn is_disk_full(&self) -> bool {
        let text = self.to_string();
        text.contains("No space left on device") || text.contains("Disk quota exceeded")
    }
}

/// Code of a worker that is ready to run. Its directories stay in the cache until this is dropped.
#[derive(Debug, Default)]
pub struct PreparedCode {
    /// The source with a local directory and an interpreter. It has neither a bundle nor requirements.
    pub source: PythonSource,
    /// Directory with the programs of the environment, for the beginning of `PATH`.
    pub bin: Option<PathBuf>,
    /// Variables that the activation of a conda environment sets.
    pub variables: Vec<(String, String)>,
    /// Whether the interpreter may be unable to import `mosec`. That of the node then supervises engines.
    pub is_foreign: bool,
    /// The interpreter that a virtual environment extends.
    pub base_python: Option<String>,
    /// A message for the log of the replica.
    pub warning: Option<String>,
    /// Describes files that differ from the deployed ones and stay so, for the status of the replica.
    pub changes: Vec<String>,
    /// Directories of the bundle and of the environment.
    pub dirs: Vec<PathBuf>,
    pins: Vec<CachePin>,
    bundle_use: Option<DirUse>,
    environment_use: Option<DirUse>,
}

impl PreparedCode {
    /// Returns the code of a process that runs only the `mosec` package of the node.
    pub fn without_source() -> Self {
        let source = PythonSource {
            dir: "/".into(),
            ..Default::default()
        };
        Self {
            source,
            ..Default::default()
        }
    }

    /// Records that the process, or one of its forks, is ready.
    pub fn record_ready(&self) {
        let uses = self.bundle_use.iter().chain(&self.environment_use);
        uses.for_each(DirUse::record_ready);
        // Only a download shows the first files of a bundle.
        self.environment_use.iter().for_each(DirUse::adopt);
    }

    /// Keeps a directory until this is dropped.
    fn add_dir(&mut self, provided: Provided) -> (PathBuf, Option<DirUse>) {
        self.dirs.push(provided.path.clone());
        self.pins.push(provided.pin);
        self.warning = self.warning.take().or(provided.warning);
        self.changes.extend(provided.change);
        (provided.path, provided.dir_use)
    }
}

/// Bundles and environments on this node. Clones share them.
///
/// The name is set by [`CodeStore::of_pipeline`], and the start by [`CodeStore::for_start`].
#[derive(Clone)]
pub struct CodeStore(Arc<Inner>, Option<PipelineName>, Option<Start>, Progress);

struct Inner {
    dir: PathBuf,
    /// Variables that installers inherit from this process.
    inherited_env: InheritedEnv,
    isolation: Option<Isolation>,
    /// The latest version of CUDA that the driver of this node supports.
    cuda_version: Option<String>,
    fetch: FetchBundle,
    bundles: Cache,
    /// The pipelines that use the directories of release 0.3.0.
    bundle_owners: Mutex<HashMap<BundleId, PipelineName>>,
    environments: Cache,
    /// The last environment of each pipeline. A stopped pipeline does not pin it, but needs it for its next request.
    last_environments: Mutex<HashMap<PipelineName, String>>,
    package_caches: Cache,
    /// Held by a thread that reads or writes the inventory of one of these caches.
    package_inventories: Mutex<()>,
    checked: CheckedDirs,
    downloads: Arc<Semaphore>,
    installations: Arc<Semaphore>,
}

impl CodeStore {
    /// Opens the store in `dir`. Creates the directory if it does not exist.
    pub fn open(
        dir: &Path,
        inherited_env: InheritedEnv,
        isolation: Option<Isolation>,
        cuda_version: Option<String>,
        fetch: FetchBundle,
    ) -> io::Result<Self> {
        // Workers have other working directories.
        let dir = std::path::absolute(dir)?;
        let inner = Inner {
            inherited_env,
            isolation,
            cuda_version,
            fetch,
            bundles: Cache::open(dir.join("bundles"), BUNDLE_LIMITS)?,
            environments: Cache::open(dir.join("environments"), ENVIRONMENT_LIMITS)?,
            package_caches: Cache::open(dir.join("package-caches"), PACKAGE_CACHE_LIMITS)?,
            downloads: Arc::new(Semaphore::new(MAX_DOWNLOADS)),
            installations: Arc::new(Semaphore::new(MAX_INSTALLATIONS)),
            package_inventories: Mutex::default(),
            checked: CheckedDirs::default(),
            last_environments: Mutex::default(),
            bundle_owners: Mutex::default(),
            dir,
        };
        Ok(Self(Arc::new(inner), None, None, Progress::default()))
    }

    /// Returns the part of the store that a pipeline uses.
    pub fn of_pipeline(&self, name: &PipelineName) -> Self {
        Self(self.0.clone(), Some(name.clone()), self.2, self.3.clone())
    }

    /// Returns a store that also checks and repairs the files, because a process will use them.
    #[must_use]
    pub fn for_start(self, start: Start) -> Self {
        Self(self.0, self.1, Some(start), self.3.for_start())
    }

    /// Returns the step of the installation for which this start waits, such as `resolving (0:12)`, or an empty text.
    pub fn installation_step(&self) -> String {
        self.3.describe(std::time::Instant::now())
    }

    /// Returns the name of the directory for a hash.
    fn entry(&self, hash: impl std::fmt::Display) -> String {
        match self.1.as_ref().filter(|_| self.0.isolation.is_some()) {
            Some(pipeline) => format!("{pipeline}-{hash}"),
            None => hash.to_string(),
        }
    }

    /// Returns the name of the directory for a bundle. One that release 0.3.0 has unpacked for all pipelines goes to the
    /// first that asks, because the control plane may be unavailable.
    fn bundle_entry(&self, id: BundleId) -> String {
        let (bundles, earlier) = (&self.0.bundles, self.entry(id));
        let Some(pipeline) = &self.1 else { return earlier };
        let own = format!("{pipeline}-{id}");
        if bundles.is_complete(&own) || !bundles.is_complete(&earlier) {
            return own;
        }
        let mut owners = self.0.bundle_owners.lock();
        let owner = owners.entry(id).or_insert_with(|| pipeline.clone());
        if owner == pipeline { earlier } else { own }
    }

    /// Returns the launcher for programs of the pipeline that use the directories `own`.
    async fn launcher(&self, own: Vec<PathBuf>) -> Result<Launcher, CodeError> {
        let sandbox = match (&self.0.isolation, &self.1) {
            (Some(isolation), Some(pipeline)) => {
                let sandbox = isolation.sandbox(pipeline, own, None).await;
                Some(sandbox.map_err(|error| CodeError::Isolation(error.to_string()))?)
            }
            (Some(_), None) => return Err(CodeError::Isolation("its name is unknown".into())),
            (None, _) => None,
        };
        let env = self.0.inherited_env.clone();
        Ok(Launcher { env, sandbox })
    }

    /// Replaces the bundle and the requirements of a source with local directories.
    async fn prepare(
        &self,
        mut code: PreparedCode,
        spec: &PipelineSpec,
        node_python: &str,
        secrets: &StageSecrets,
    ) -> Result<PreparedCode, CodeError> {
        let bundle = code.source.bundle.take();
        if let Some(id) = bundle {
            let (dir, dir_use) = code.add_dir(self.provide_bundle(id).await?);
            code.bundle_use = dir_use;
            code.source.dir = dir.join(&code.source.dir).to_string_lossy().into_owned();
        }
        let source = &mut code.source;
        let python = source.python.as_deref().unwrap_or(node_python);
        let may_lack_mosec = !spec.has_workers() && python != node_python;
        let sets_path = |stage: &StageSpec| stage.env.iter().any(|env| env.contains_key("PATH"));
        let is_on_own_path = !python.contains('/') && spec.stages.iter().any(sets_path);
        if !source.has_packages() && (is_on_own_path || !may_lack_mosec) {
            return Ok(code);
        }
        let launcher = self.launcher(code.dirs.clone()).await?;
        let inspected = Interpreter::inspect(&launcher, python).await;
        let base = match inspected {
            // It may only start with the `env` of the stage.
            Err(error) if !source.has_packages() => {
                code.warning = Some(error.to_string());
                return Ok(code);
            }
            result => result?,
        };
        let mut installer = base.executable.clone();
        if may_lack_mosec && !base.has_mosec {
            source.python = Some(std::mem::replace(&mut installer, node_python.to_owned()));
            code.is_foreign = true;
        }
        if !source.has_packages() {
            return Ok(code);
        }
        let requirements = Requirements {
            lines: std::mem::take(&mut source.requirements),
            conda: std::mem::take(&mut source.conda),
            dir: source.dir.clone(),
            is_bundle: bundle.is_some(),
        };
        let mut inputs = RequirementInputs::default();
        let has_inputs = |line: &String| may_use_source(line) || line.contains("${");
        if spec.source.conda_file().is_some() || requirements.lines.iter().any(has_inputs) {
            let inspected = requirements.inspect_with(&launcher, &installer).await;
            inputs = inspected.map_err(CodeError::RequirementFiles)?;
        }
        let uses_solver = !spec.source.conda.is_empty() && spec.source.conda_file().is_none();
        let recipe = Recipe {
            cuda_version: self.0.cuda_version.clone().filter(|_| uses_solver),
            base,
            installer,
            requirements,
            variables: build_variables(&spec.stages),
            secrets: installer_secrets(spec, &inputs, secrets)?,
            bundle_dir: code.dirs.first().cloned(),
        };
        self.add_environment(code, spec, &recipe, inputs).await
    }

    /// Makes `code` use the environment of a recipe.
    async fn add_environment(
        &self,
        mut code: PreparedCode,
        spec: &PipelineSpec,
        recipe: &Recipe,
        inputs: RequirementInputs,
    ) -> Result<PreparedCode, CodeError> {
        let (required, mut minor) = (inputs.requires_python.clone(), recipe.base.minor);
        let environment = self.find_environment(recipe, inputs).await?;
        let name = environment.name.clone();
        let (mut dir, dir_use) = code.add_dir(environment);
        code.environment_use = dir_use;
        self.0.last_environments.lock().insert(spec.name.clone(), name);
        if spec.source.conda.is_empty() {
            code.base_python = Some(recipe.base.executable.clone());
        } else {
            // Same as in `main.py`.
            dir.push("conda");
            let launcher = self.launcher(code.dirs.clone()).await?;
            let activated = installer::activate(&launcher, &recipe.installer, &dir, spec.has_workers()).await;
            let activated = activated.map_err(CodeError::Conda)?;
            for (name, value) in activated.variables {
                code.variables
                    .push((name, value.replace('\0', &dir.to_string_lossy())));
            }
            (minor, code.is_foreign) = (activated.python_minor, true);
        }
        code.warning = code.warning.or((!allows_python(&required, minor)).then(|| {
            format!("pyproject.toml has requires-python = {required:?}, but this is Python 3.{minor}: choose the version with `conda`")
        }));
        code.source.python = Some(dir.join("bin/python").to_string_lossy().into_owned());
        code.bin = Some(dir.join("bin"));
        Ok(code)
    }

    /// Returns the environment for a recipe, and creates it if necessary.
    ///
    /// If that fails after an update of the driver, the environment for an earlier one keeps the pipeline running.
    async fn find_environment(
        &self,
        recipe: &Recipe,
        inputs: RequirementInputs,
    ) -> Result<Provided, CodeError> {
        let error = match self.create_environment(recipe, &inputs).await {
            Err(error) => error,
            found => return found,
        };
        let environments = &self.0.environments;
        for earlier in recipe.for_earlier_drivers() {
            let (name, name_with_variables) = self.environment_names(&earlier, &inputs);
            let (name, name_with_variables) = (
                environments.current(&name),
                environments.current(&name_with_variables),
            );
            let fits =
                environments.is_complete(&name) && !earlier.has_other_variables(&environments.path(&name));
            if fits || environments.is_complete(&name_with_variables) {
                tracing::warn!(%error, "using the environment that was installed for an earlier driver");
                return self.create_environment(&earlier, &inputs).await;
            }
        }
        Err(error)
    }

    async fn create_environment(
        &self,
        recipe: &Recipe,
        inputs: &RequirementInputs,
    ) -> Result<Provided, CodeError> {
        let (name, name_with_variables) = self.environment_names(recipe, inputs);
        let environments = &self.0.environments;
        if !environments.is_complete(&environments.current(&name_with_variables)) {
            let current = environments.current(&name);
            let _pin = self.ensure_environment(&current, recipe, true).await?;
            if !recipe.has_other_variables(&environments.path(&current)) {
                return self.provide_environment(&name, recipe).await;
            }
        }
        self.provide_environment(&name_with_variables, recipe).await
    }

    /// Returns the name of the environment for a recipe, and the name if its builds depend on variables.
    ///
    /// The name includes only what has an effect, so that most updates of code or `env` install nothing.
    fn environment_names(&self, recipe: &Recipe, inputs: &RequirementInputs) -> (String, String) {
        let requirements = &recipe.requirements;
        let mut parts = requirements.lines.clone();
        parts.extend(Some(inputs.digest.clone()).filter(|digest| !digest.is_empty()));
        // The path contains the hash of the bundle.
        parts.extend(inputs.has_directory.then(|| requirements.dir.clone()));
        // Only a pipeline with the same credentials may get private packages.
        parts.extend(recipe.secrets.fingerprint());
        parts.extend(
            recipe
                .cuda_version
                .iter()
                .map(|version| format!("__cuda={version}")),
        );
        let name = self.entry(recipe.name(&parts));
        parts.push(recipe.variables_id());
        (name, self.entry(recipe.name(&parts)))
    }

    /// Creates an environment if it is not in the cache.
    async fn ensure_environment(
        &self,
        name: &str,
        recipe: &Recipe,
        may_use_cache: bool,
    ) -> Result<CachePin, CodeError> {
        self.3.follow(self.0.environments.path(name));
        // Installers would take the old content of a URL from their cache.
        let lines = &recipe.requirements.lines;
        let is_reinstalled = lines.iter().any(|line| line.starts_with(REINSTALL_COMMENT));
        let attempt = |is_space_short: bool| {
            let (store, recipe) = (self.clone(), recipe.clone());
            let uses_cache = may_use_cache && !is_space_short && !is_reinstalled;
            let create = move |path: PathBuf| {
                async move {
                    store.install(&recipe, &path, uses_cache).await?;
                    disk::run(&path, |path| Inventory::of(path)?.encode()).await
                }
                .boxed()
            };
            self.0.environments.ensure_with_note(name, create)
        };
        self.with_space(attempt).await
    }

    async fn install(&self, recipe: &Recipe, path: &Path, uses_cache: bool) -> Result<(), CodeError> {
        let steps = self.3.begin(path);
        steps.set("waiting for other installations");
        // The semaphore is never closed.
        let _permit = self.0.installations.acquire().await;
        steps.set("creating the environment");
        // A sandbox can only allow a directory that exists.
        disk::create_dir(path).await?;
        let mut own: Vec<_> = recipe
            .bundle_dir
            .iter()
            .cloned()
            .chain([path.to_owned()])
            .collect();
        let secrets = recipe.secrets.for_process();
        let secrets = secrets.map_err(|error| CodeError::io(path, &error))?;
        own.extend(secrets.dir().map(Path::to_owned));
        // A cache would keep credentials in URLs, and give private packages to other pipelines.
        let cache = match uses_cache && secrets.dir().is_none() {
            true => {
                self.open_package_cache(&self.entry(recipe.variables_id()))
                    .await?
            }
            false => None,
        };
        let cache_dir = cache.as_ref().map(|cache| cache.path.as_path());
        own.extend(cache_dir.map(Path::to_owned));
        recipe
            .create(&self.launcher(own).await?, path, cache_dir, &secrets, &steps)
            .await
    }

    /// Runs `attempt`. If the disk is full, removes everything that is unused, and runs it again with `true`.
    async fn with_space<F>(&self, attempt: impl Fn(bool) -> F) -> Result<CachePin, CodeError>
    where
        F: Future<Output = Result<CachePin, CodeError>>,
    {
        match attempt(false).await {
            Err(error) if error.is_disk_full() => {
                tracing::warn!("the disk is full; removing all unused code before another attempt");
                self.remove(|inner| {
                    inner.package_caches.clear()?;
                    inner.environments.clear()?;
                    inner.bundles.clear()
                })
                .await;
                attempt(true).await
            }
            result => result,
        }
    }

    /// Downloads and unpacks a bundle if it is not in the cache.
    async fn ensure_bundle(&self, id: BundleId) -> Result<CachePin, CodeError> {
        let store = self.clone();
        let create = move |path: PathBuf| {
            async move {
                store.download(id, path.clone(), Duration::MAX).await?;
                disk::run(&path, |path| Inventory::of(path)?.encode()).await
            }
            .boxed()
        };
        self.0
            .bundles
            .ensure_with_note(&self.bundle_entry(id), create)
            .await
    }

    /// Unpacks a bundle into the new directory `path`. Its transfer may take up to `limit`.
    async fn download(&self, id: BundleId, path: PathBuf, limit: Duration) -> Result<(), CodeError> {
        let _permit = self.0.downloads.acquire().await;
        let content = tokio::time::timeout(limit, (self.0.fetch)(id)).await;
        let content =
            content.unwrap_or_else(|_| Err(format!("the control plane has not sent it within {limit:?}")));
        let content = content.map_err(|problem| CodeError::Fetch { id, problem })?;
        let bytes = content.len();
        let unpack = move || mosec_bundle::unpack(&content, &id, &path, mosec_bundle::MAX_UNPACKED_BYTES);
        let problem = match mosec_tasks::spawn_blocking(unpack).await {
            Ok(Ok(())) => {
                tracing::info!(bundle = %id.short(), bytes, "bundle fetched");
                return Ok(());
            }
            Ok(Err(error)) => with_causes(&error),
            Err(panic) => panic.to_string(),
        };
        Err(CodeError::Unpack { id, problem })
    }

    /// Removes unused directories that exceed the limits, except for the bundles in `required`.
    async fn remove_unused(&self, required: BTreeSet<String>) {
        self.remove(move |inner| {
            inner.bundles.remove_unused(&required)?;
            inner.environments.remove_unused(&BTreeSet::new())?;
            inner.package_caches.remove_unused(&BTreeSet::new())?;
            inner.package_caches.restore_headroom(0, &BTreeSet::new())?;
            inner.bundles.restore_headroom(0, &required)
        })
        .await;
    }

    fn forget_deleted_pipelines(&self, topology: &Topology) {
        let pipelines: BTreeSet<_> = topology.deployments.iter().map(|it| &it.spec.name).collect();
        let mut last = self.0.last_environments.lock();
        last.retain(|pipeline, _| pipelines.contains(pipeline));
    }

    /// Runs a removal in another thread, and logs its error.
    async fn remove(&self, removal: impl FnOnce(&Inner) -> io::Result<()> + Send + 'static) {
        let inner = self.0.clone();
        match mosec_tasks::spawn_blocking(move || removal(&inner)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "cannot remove unused code"),
            Err(error) => tracing::warn!(%error, "cannot remove unused code"),
        }
    }
}

/// Returns the secrets that pip and uv need. They get no others, because builds run the code of other people.
///
/// # Errors
///
/// Returns an error if only other stages have one. Without it, a public package could replace a private one.
fn installer_secrets(
    spec: &PipelineSpec,
    inputs: &RequirementInputs,
    of_stage: &StageSecrets,
) -> Result<StageSecrets, CodeError> {
    let variables = spec.stages.iter().flat_map(|stage| stage.secrets.keys());
    let needed =
        variables.filter(|name| SecretUse::is_for_installers(name) || inputs.variables.contains(name));
    of_stage
        .select(needed)
        .map_err(|variable| CodeError::MissingSecret(variable.clone()))
}

/// Returns what [`prepare`] does for `source` at the moment.
pub fn preparation_phase(store: Option<&CodeStore>, source: &PythonSource) -> StartPhase {
    let has_bundle =
        |(store, id): (&CodeStore, BundleId)| store.0.bundles.is_complete(&store.bundle_entry(id));
    if store.zip(source.bundle).is_none_or(has_bundle) && source.has_packages() {
        StartPhase::Installing
    } else {
        StartPhase::Downloading
    }
}

/// Prepares the source of a pipeline. Local code without requirements does not need a `store`.
pub fn prepare<'a>(
    store: Option<&'a CodeStore>,
    spec: &'a PipelineSpec,
    default_python: &'a str,
    secrets: &'a StageSecrets,
) -> BoxFuture<'a, Result<PreparedCode, CodeError>> {
    Box::pin(async move {
        let mut source = spec.source.clone();
        source.python.get_or_insert_with(|| default_python.to_owned());
        let is_ready = source.bundle.is_none() && !source.has_packages();
        let code = PreparedCode {
            source,
            ..Default::default()
        };
        match store {
            Some(store) => {
                store
                    .of_pipeline(&spec.name)
                    .prepare(code, spec, default_python, secrets)
                    .await
            }
            None if is_ready => Ok(code),
            None => Err(CodeError::LocalOnly),
        }
    })
}

#[cfg(test)]
mod tests;
