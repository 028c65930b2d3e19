//! Starts or forks one process, and waits for its end.

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use mosec_dispatch::retry::WorkerEnd;
use mosec_provision::containers::{Container, Launch};
use mosec_provision::inherited_env::InheritedEnv;
use mosec_provision::secrets::Mask;
use mosec_shm_ring::{Family, METRICS_SOCKET_VARIABLE, SOCKET_DIR_VARIABLE};
use mosec_types::feature::Feature;
use mosec_types::spec::PythonSource;
use mosec_types::{ReplicaId, StageSpec};
use rustix::process::Pid;
use serde::Serialize;
use tokio::process::{Child, ChildStderr, ChildStdout, Command};

use super::exit::{Exit, describe_exit, describe_lost_status};
use super::fork::{Fork, Template};
use super::inputs::Inputs;
use super::rank::Membership;
use super::replica::Replica;
use super::worker_metrics::MetricsSocket;
use crate::calls::CallsSpec;
use crate::host::memory_guard::{GuardedWorker, KillOrder};
use crate::host::memory_limit::{MemoryLimit, limit_memory};
use crate::host::oom::{CHECK_INTERVAL, CgroupMonitor, KillReason};
use crate::logs::LogCapture;
use crate::pool::worker::turns::OpenLimits;

/// Variable that makes a worker log text instead of JSON, although its output is a pipe. Same as in `log.py`.
const READABLE_LOGS: &str = "MOSEC_INTERNAL_READABLE_LOGS";
/// Variable that makes `runner.py` run a template instead of a worker.
const TEMPLATE: &str = "MOSEC_INTERNAL_TEMPLATE";
/// Variable with the interpreter of an engine, if another one supervises it. `_engines/interpreter.py` reads these three.
const ENGINE_PYTHON: &str = "MOSEC_INTERNAL_ENGINE_PYTHON";
/// Prefix of variables for such an engine that would disturb the supervising interpreter.
const FOR_ENGINE: &str = "MOSEC_INTERNAL_FOR_ENGINE_";
/// Variable with the interpreter that the virtual environment of an engine extends.
const BASE_PYTHON: &str = "MOSEC_INTERNAL_BASE_PYTHON";

/// Maximum length of the path in which directories for sockets are created. The path of a Unix socket has at most 107 bytes,
/// and 103 on macOS. The directory adds 23, and vLLM adds 37 for a name that is a UUID.
const MAX_TEMP_DIR_BYTES: usize = mosec_os::MAX_SOCKET_PATH_BYTES - 23 - 37;

/// Follows the class in a pipeline that needs a [`Feature`]. `runner.py` removes it. The package of an earlier release
/// would ignore the feature, and fails to load the class instead.
const CLASS_REMARK: &str = " (needs a newer `mosec` package in this Python interpreter)";
/// Precedes [`CLASS_REMARK`] for callers and callees, because the package of 0.2.0 removes only that one.
const CALLS_REMARK: &str = " (`calls` needs a newer `mosec` package in this Python interpreter)";
/// Precedes both for a stage with `preload`.
const PRELOAD_REMARK: &str = " (`preload` needs a newer `mosec` package in this Python interpreter)";
/// Precedes all of them for a stage with `private_directory`. For an engine, it takes the place of the program.
const DIRECTORY_REMARK: &str =
    " (`private_directory` needs a newer `mosec` package in this Python interpreter)";
/// Takes the place of the program of an engine with `health_contains`, and precedes [`DIRECTORY_REMARK`].
const HEALTH_REMARK: &str = " (`health_contains` needs a newer `mosec` package in this Python interpreter)";
/// The same for an engine with an image, whose arguments must never run on the host. It precedes all others.
const IMAGE_REMARK: &str = " (`image` needs a newer `mosec` package in this Python interpreter)";
/// The same for an engine with `nodes`. It follows all others.
const NODES_REMARK: &str = " (`nodes` needs a newer `mosec` package in this Python interpreter)";

/// Configuration that a worker process receives.
#[derive(Serialize)]
struct WorkerSpec<'a> {
    source: &'a PythonSource,
    stage: &'a StageSpec,
    /// Whether a route begins with the stage, so that the worker decodes requests of clients.
    is_first_stage: bool,
    /// Whether every route begins with the stage, so that no request can succeed without it.
    gets_all_requests: bool,
    /// Whether another stage calls this one.
    is_called: bool,
    replica: ReplicaId,
    /// Umask for files that the user's code creates. If `None`, the worker keeps the umask of the agent.
    umask: Option<u32>,
    /// In milliseconds. Workers that accept connections apply it themselves.
    forward_grace: u128,
    /// Number of threads for numerical libraries, unless the user sets one.
    threads: Option<u32>,
    /// Always true. Older agents do not know the message.
    reports_warm_up: bool,
    /// Whether a route has jobs. Then the worker may report progress, and all gateways remove forged IDs of jobs.
    has_jobs: bool,
    /// The limit for a message of a WebSocket.
    max_request_bytes: u64,
    /// The path of each route of the pipeline.
    paths: Vec<&'a str>,
    /// Always true, for the same reason.
    reports_loop_time: bool,
    /// Always true, for the same reason.
    reports_exceptions: bool,
    /// Always true, for the same reason.
    reports_warnings: bool,
    /// Permits the worker to switch between batches, which older agents cannot follow.
    open_limits: Option<OpenLimits>,
    /// Whether the forks of a template may get different GPUs. Only with `preload`.
    #[serde(skip_serializing_if = "Option::is_none")]
    several_gpus: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    calls: Option<&'a CallsSpec>,
    #[serde(skip_serializing_if = "Option::is_none")]
    container: Option<&'a Launch>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rank: Option<&'a Membership>,
}

/// Returns the first message for a worker: its configuration as JSON.
pub(crate) fn worker_spec(
    source: &PythonSource,
    replica: &Replica,
    calls: Option<&CallsSpec>,
    container: Option<&Launch>,
    rank: Option<&Membership>,
) -> serde_json::Result<String> {
    let routes = &replica.pool.spec.routes;
    let index = replica.pool.stage.stage;
    let mut stage = StageSpec::clone(&replica.stage);
    // A container has its own files anyway.
    stage.private_directory &= container.is_none();
    if let Some(engine) = &mut stage.engine {
        if let Some(command) = engine.other_nodes.take().filter(|_| !replica.gets_requests()) {
            engine.command = command;
        }
        let remarks = [
            (rank.is_some(), NODES_REMARK),
            (stage.private_directory, DIRECTORY_REMARK),
            (!engine.health_contains.is_empty(), HEALTH_REMARK),
            (container.is_some(), IMAGE_REMARK),
        ];
        for (_, remark) in remarks.into_iter().filter(|(is_needed, _)| *is_needed) {
            engine.command = format!("'{remark}' {}", engine.command);
        }
    } else if stage.private_directory {
        stage.class += DIRECTORY_REMARK;
    }
    if stage.preload {
        stage.class += PRELOAD_REMARK;
    }
    if !stage.calls.is_empty() || replica.pool.spec.is_called(index) {
        stage.class += CALLS_REMARK;
    }
    if Feature::needed_by(&replica.pool.spec)
        .into_iter()
        .any(Feature::concerns_workers)
    {
        stage.class += CLASS_REMARK;
    }
    serde_json::to_string(&WorkerSpec {
        source,
        stage: &stage,
        is_first_stage: routes.iter().any(|route| route.first() == Some(index)),
        gets_all_requests: routes.iter().all(|route| route.first() == Some(index)),
        is_called: replica.pool.spec.is_called(index),
        replica: replica.id,
        forward_grace: replica.agent.config.forward_grace.as_millis(),
        threads: replica.thread_count(),
        reports_warm_up: true,
        has_jobs: replica.pool.spec.has_jobs(),
        paths: Vec::from_iter(replica.pool.spec.routes.iter().map(|route| route.path.as_str())),
        max_request_bytes: replica.pool.spec.max_request_bytes,
        reports_loop_time: true,
        reports_exceptions: true,
        reports_warnings: true,
        open_limits: OpenLimits::of(&replica.pool, replica.agent.config.arena.max_bytes),
        several_gpus: stage
            .preload
            .then(|| replica.agent.config.devices.len() > 1 || !stage.has_one_env()),
        calls,
        container,
        rank,
        umask: mosec_telemetry::original_umask(),
    })
}

/// The means by which the agent waits for a process and kills it.
enum Handle {
    Spawned(Child),
    Forked(Fork),
}

impl Handle {
    /// Returns `None` if the status is lost. This method is cancel safe.
    async fn wait(&mut self) -> std::io::Result<Option<ExitStatus>> {
        match self {
            Self::Spawned(child) => child.wait().await.map(Some),
            Self::Forked(fork) => fork.wait().await,
        }
    }
}

/// A worker or a template, and its child processes. Dropping this kills all of them.
pub(crate) struct Process {
    handle: Handle,
    /// Set if the agent reads the output, until it begins to.
    pipes: Option<(ChildStdout, ChildStderr)>,
    pid: Option<u32>,
    /// `None` if all processes have ended.
    family: Option<Family>,
    /// `None` if the kernel does not report when it kills a process because memory ran out.
    cgroup: Option<CgroupMonitor>,
    _memory_limit: Option<MemoryLimit>,
    /// `None` if the agent leaves it to the kernel to kill workers when memory runs out.
    guarded: Option<Arc<GuardedWorker>>,
    /// Directory that the process creates if it accepts connections. It also contains the temporary files of an engine.
    socket_dir: PathBuf,
    /// The directory in which the process starts, and its script.
    pub(super) source: PythonSource,
    /// The directory with its `model_files`, if the agent has copied them.
    pub(super) models_dir: Option<PathBuf>,
    _metrics_socket: Option<MetricsSocket>,
    pub(super) is_killed_by_agent: bool,
    /// Hides its secrets.
    pub(super) mask: Mask,
    /// The container that it runs, whose processes may be those of a daemon.
    pub(super) container: Option<Container>,
}

impl Process {
    /// Starts a worker in a new process group. `control`: the worker's end of the control socket, which becomes the standard
    /// input of the process. `calls`: its end of the socket for calls, if it has any.
    ///
    /// Because of the group, Ctrl-C in the agent's terminal does not reach the worker. If the agent dies, the control
    /// socket closes, and the worker kills its [`Family`] itself.
    pub(super) fn start(
        replica: &Replica,
        inputs: &Inputs,
        control: OwnedFd,
        calls: Option<OwnedFd>,
    ) -> anyhow::Result<Self> {
        let mut command = runner_command(replica, inputs, control);
        mosec_shm_ring::inherit_nothing(command.as_std_mut());
        if let Some(calls) = calls {
            mosec_shm_ring::inherit(command.as_std_mut(), calls);
        }
        let metrics_socket = open_metrics_socket(replica, inputs);
        if let Some(socket) = &metrics_socket {
            command.env(METRICS_SOCKET_VARIABLE, &socket.name);
        }
        let mark = Family::needs_variable().then(rand::random::<u64>);
        command.envs(mark.map(|mark| (Family::VARIABLE, mark.to_string())));
        Self::spawn(replica, inputs, command, metrics_socket, mark)
    }

    /// Starts a template in the same way.
    pub(super) fn start_template(
        replica: &Replica,
        inputs: &Inputs,
        socket: OwnedFd,
    ) -> anyhow::Result<Self> {
        let mut command = runner_command(replica, inputs, socket);
        command.env(TEMPLATE, "1");
        // It gets no variable as a mark, because `/proc` would show the same value for its forks.
        Self::spawn(replica, inputs, command, None, None)
    }

    /// Like [`Process::start`], but `template` forks the worker.
    pub(super) async fn fork(
        replica: &Replica,
        template: &Arc<Template>,
        control: OwnedFd,
        calls: Option<OwnedFd>,
    ) -> anyhow::Result<Self> {
        let inputs = &template.inputs;
        let socket_dir = new_socket_dir(replica, inputs);
        let metrics_socket = open_metrics_socket(replica, inputs);
        let mut env = template.changed_variables(replica);
        env.insert(SOCKET_DIR_VARIABLE, Some(socket_dir.to_string_lossy().into()));
        env.insert(
            METRICS_SOCKET_VARIABLE,
            metrics_socket.as_ref().map(|socket| socket.name.clone()),
        );
        let mark = Family::needs_variable().then(rand::random::<u64>);
        env.extend(mark.map(|mark| (Family::VARIABLE, Some(mark.to_string()))));
        let mut fds = vec![("control", control)];
        let mut pipes = None;
        if reads_output(replica) {
            let mut pipe = |name| {
                let (reader, writer) = std::io::pipe()?;
                fds.push((name, writer.into()));
                anyhow::Ok(OwnedFd::from(reader))
            };
            pipes = Some((
                ChildStdout::from_std(pipe("stdout")?.into())?,
                ChildStderr::from_std(pipe("stderr")?.into())?,
            ));
        }
        fds.extend(calls.map(|fd| ("calls", fd)));
        let handle = Handle::Forked(template.fork(env, fds).await?);
        Ok(Self::adopt(
            replica,
            inputs,
            handle,
            pipes,
            socket_dir,
            metrics_socket,
            mark,
        ))
    }

    fn spawn(
        replica: &Replica,
        inputs: &Inputs,
        mut command: Command,
        metrics_socket: Option<MetricsSocket>,
        mark: Option<u64>,
    ) -> anyhow::Result<Self> {
        let socket_dir = new_socket_dir(replica, inputs);
        let child = command.env(SOCKET_DIR_VARIABLE, &socket_dir).spawn();
        let python = command.as_std().get_program().display();
        let dir = &inputs.code.source.dir;
        let mut child = child.with_context(|| format!("cannot start {python} in {dir}"))?;
        let pipes = child.stdout.take().zip(child.stderr.take());
        Ok(Self::adopt(
            replica,
            inputs,
            Handle::Spawned(child),
            pipes,
            socket_dir,
            metrics_socket,
            mark,
        ))
    }

    /// Returns the process together with all that it starts.
    pub(super) fn family(&self) -> Option<Family> {
        self.family
    }

    /// Gives a new process its own mark and memory limit. A fork thereby leaves the family of its template.
    fn adopt(
        replica: &Replica,
        inputs: &Inputs,
        handle: Handle,
        pipes: Option<(ChildStdout, ChildStderr)>,
        socket_dir: PathBuf,
        metrics_socket: Option<MetricsSocket>,
        mark: Option<u64>,
    ) -> Self {
        let pid = match &handle {
            Handle::Spawned(child) => child.id(),
            Handle::Forked(fork) => Some(fork.pid),
        };
        // The worker runs no code of the user before it has its configuration.
        let family = pid.and_then(mark_family).map(|it| it.with_variable(mark));
        // The limit comes first, because it moves the process to another cgroup.
        let memory_limit = pid
            .zip(replica.memory_limit)
            .and_then(|(pid, bytes)| try_limit_memory(pid, bytes));
        let own_dir = memory_limit.as_ref().map(MemoryLimit::dir);
        let cgroup = pid.and_then(|pid| replica.shared.cgroups.monitor(pid, own_dir));
        let guard = replica.shared.memory_guard.as_ref();
        let guarded = guard.and_then(|guard| Some(guard.add(pid?, family?)));
        Self {
            handle,
            pipes,
            pid,
            family,
            cgroup,
            _memory_limit: memory_limit,
            guarded,
            socket_dir,
            source: inputs.code.source.clone(),
            models_dir: inputs.models.view.as_ref().map(|view| view.dir()),
            _metrics_socket: metrics_socket,
            is_killed_by_agent: false,
            mask: inputs.secrets.mask.clone(),
            container: None,
        }
    }

    /// Starts to read the output into the log of `replica`. Returns `None` if the process shares the agent's output.
    pub(super) fn capture_output(&mut self, replica: &Replica) -> Option<LogCapture> {
        let (stdout, stderr) = self.pipes.take()?;
        let stdout = self.mask.reader(stdout);
        let stderr = self.mask.reader(stderr);
        Some(match &replica.log {
            Some(log) => log.capture(
                Some(stdout),
                Some(stderr),
                // The sandbox does not apply to containers.
                replica.agent.config.isolation.is_some() && replica.stage.image().is_none(),
            ),
            None => LogCapture::pass_on(stdout, stderr),
        })
    }

    pub(super) fn is_fork(&self) -> bool {
        matches!(self.handle, Handle::Forked(_))
    }

    /// Sets how early the process ends if the memory of the container runs out.
    pub(super) fn set_rank(&self, rank: KillOrder) {
        if let Some(guarded) = &self.guarded {
            guarded.set_rank(rank);
        }
    }

    pub(crate) fn pid(&self) -> Option<u32> {
        self.pid
    }

    /// Waits until the process has ended, and returns how it ended.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn wait(&mut self) -> Exit {
        let status = loop {
            if let Some(cgroup) = &self.cgroup {
                cgroup.record_kills(Instant::now());
            }
            tokio::select! {
                status = self.handle.wait() => break status,
                () = mosec_tasks::tick(CHECK_INTERVAL), if self.cgroup.is_some() => {}
            }
        };
        if let Some(text) = self.guarded.as_ref().and_then(|worker| worker.kill_reason()) {
            return Exit {
                text,
                end: WorkerEnd::OutOfMemory,
            };
        }
        match status {
            Ok(Some(status)) => describe_exit(status, || self.explain_kill()),
            Ok(None) if self.is_killed_by_agent => {
                describe_exit(ExitStatus::from_raw(9), || self.explain_kill())
            }
            Ok(None) => describe_lost_status(self.explain_kill()),
            Err(error) => Exit {
                text: format!("cannot wait for the process: {error}"),
                end: WorkerEnd::Killed,
            },
        }
    }

    /// Returns why the process or its engine was killed by signal 9.
    pub(super) fn explain_kill(&self) -> (String, WorkerEnd) {
        let cgroup = self.cgroup.as_ref();
        match cgroup.and_then(|cgroup| cgroup.explain_kill(Instant::now())) {
            // After this kill, a process may take so long to end that the agent kills it, too. Memory is still the
            // reason.
            Some(reason @ KillReason::OutOfMemory { .. }) => (reason.to_string(), WorkerEnd::OutOfMemory),
            _ if self.is_killed_by_agent => ("sent by its agent".into(), WorkerEnd::Killed),
            Some(reason) => (reason.to_string(), WorkerEnd::Killed),
            None => ("possibly because memory ran out".into(), WorkerEnd::Killed),
        }
    }

    /// Kills the worker itself. [`Process::stop_others`] ends the processes that it has started.
    pub(crate) fn kill(&mut self) {
        self.is_killed_by_agent = true;
        match &mut self.handle {
            // This fails if the process has already ended.
            Handle::Spawned(child) => drop(child.start_kill()),
            Handle::Forked(fork) => fork.kill(),
        }
    }

    /// Stops the processes that the worker has left, and kills them after `grace`. Waits for their end, because the next
    /// worker may need their GPU or their port.
    pub(crate) async fn stop_others(&mut self, grace: Duration) {
        let Some(family) = self.family else { return };
        match mosec_tasks::spawn_blocking(move || family.stop(grace)).await {
            Ok(0) => self.family = None,
            Ok(count) => tracing::warn!(
                worker = self.pid,
                count,
                "processes of a worker still run after SIGKILL"
            ),
            Err(error) => tracing::debug!(%error, "cannot stop the processes of a worker"),
        }
    }

    pub(crate) fn socket_dir(&self) -> &Path {
        &self.socket_dir
    }

    /// Deletes the directory of a process that has ended.
    pub(crate) async fn remove_socket_dir(&self) {
        let dir = self.socket_dir.clone();
        // This fails if the process has not created it.
        let _ = mosec_tasks::spawn_blocking(|| std::fs::remove_dir_all(dir)).await;
    }

    pub(crate) async fn kill_and_wait(&mut self) -> Exit {
        self.kill();
        self.wait().await
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(family) = self.family {
            family.kill();
            // The directory may not exist.
            let _ = std::fs::remove_dir_all(&self.socket_dir);
        }
    }
}

/// Returns the command for a worker or a template. `socket` becomes its standard input.
fn runner_command(replica: &Replica, inputs: &Inputs, socket: OwnedFd) -> Command {
    let source = &inputs.code.source;
    let config = &replica.agent.config;
    let code = &inputs.code;
    let python = source.python.as_ref().unwrap_or(&config.python);
    let uses_node_python = code.is_foreign && replica.stage.engine.is_some();
    // The client of a container runtime is configured like the agent, and passes no variables on.
    let inherited = match inputs.image {
        Some(_) => &InheritedEnv::All,
        None => &config.inherited_env,
    };
    let mut command = inherited.worker(if uses_node_python { &config.python } else { python });
    command
        .args(["-P", "-m", "mosec.runner"])
        .current_dir(&source.dir)
        .stdin(Stdio::from(socket))
        .process_group(0)
        .kill_on_drop(true);
    if let Some(sandbox) = &inputs.sandbox {
        sandbox.apply_to_worker(&mut command);
    }
    if reads_output(replica) {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        if replica.log.is_none() && std::io::stderr().is_terminal() {
            command.env(READABLE_LOGS, "1");
        }
    }
    if let Some(image) = &inputs.image {
        image.configure_client(&mut command);
        // With variables of the stage, a deployer would control the runtime. These are for `{model_dir}`.
        command.envs(inputs.models.for_container().variables);
        return command;
    }
    let key = |name: &str| {
        if uses_node_python && (name == "PATH" || name.starts_with("PYTHON")) {
            format!("{FOR_ENGINE}{name}")
        } else {
            name.to_owned()
        }
    };
    if let Some(bin) = &code.bin {
        command.env(key("PATH"), path_starting_with(bin));
    }
    command.envs(code.variables.iter().map(|(name, value)| (key(name), value)));
    if replica.stage.engine.is_some() {
        command.envs(uses_node_python.then_some((ENGINE_PYTHON, python)));
        command.envs(code.base_python.as_ref().map(|base| (BASE_PYTHON, base)));
    }
    inputs.models.add_to(&mut command);
    command.envs(replica.gpu_variables());
    if let Some(env) = replica.stage.env_of(replica.id) {
        command.envs(env.iter().map(|(name, value)| (key(name), value)));
    }
    inputs.secrets.add_to(&mut command);
    command
}

fn reads_output(replica: &Replica) -> bool {
    replica.log.is_some() || !replica.stage.secrets.is_empty()
}

fn new_socket_dir(replica: &Replica, inputs: &Inputs) -> PathBuf {
    match &inputs.sandbox {
        Some(sandbox) => sandbox.next_socket_dir(),
        None => socket_parent(replica).join(format!("mosec-{:016x}", rand::random::<u64>())),
    }
}

/// Marks a worker that has just started, so that its processes can be found if they leave its group.
fn mark_family(pid: u32) -> Option<Family> {
    static LOG_ONCE: Once = Once::new();
    let mut family = Family::of_group(Pid::from_raw(pid.try_into().ok()?)?);
    if let Err(error) = family.mark(rand::random()) {
        LOG_ONCE.call_once(|| {
            tracing::warn!(
                %error,
                "cannot mark a worker, so processes that leave its process group and clear their environment may outlive it: start the agent with `ulimit -x unlimited`"
            );
        });
    }
    Some(family)
}

/// Returns the replica's directory for temporary files, or `/tmp` if that cannot contain sockets.
fn socket_parent(replica: &Replica) -> PathBuf {
    let env = replica
        .stage
        .env_of(replica.id)
        .filter(|_| replica.stage.image().is_none());
    let configured = env.and_then(|env| env.get("TMPDIR"));
    let parent = configured.map_or_else(std::env::temp_dir, PathBuf::from);
    let is_usable = parent.is_absolute() && parent.as_os_str().len() <= MAX_TEMP_DIR_BYTES && parent.is_dir();
    if is_usable { parent } else { "/tmp".into() }
}

/// Returns `None` for an engine, whose metrics are read over HTTP, and if the socket cannot be opened.
fn open_metrics_socket(replica: &Replica, inputs: &Inputs) -> Option<MetricsSocket> {
    if replica.stage.engine.is_some() {
        return None;
    }
    let log_error = |error| tracing::warn!(%error, "cannot open the socket for the metrics of a worker");
    let dir = inputs.sandbox.as_ref().map(|sandbox| sandbox.temp_dir.clone());
    let dir = dir.or_else(|| mosec_os::is_portable().then(|| socket_parent(replica)));
    let socket = replica.shared.metrics_receiver.listen(
        (replica.pool.stage, replica.id),
        replica.metric_labels(),
        &replica.agent.metrics_registry,
        dir.as_deref(),
        inputs.secrets.mask.clone(),
    );
    socket.map_err(log_error).ok()
}

/// Limits the memory of a process that has just started, if the kernel permits it.
fn try_limit_memory(pid: u32, bytes: u64) -> Option<MemoryLimit> {
    const EFFECT: &str = "workers that exceed the `memory` of their stage are reported";
    static LOG_ONCE: Once = Once::new();
    let log_error = |error: std::io::Error| {
        LOG_ONCE.call_once(|| if mosec_os::is_portable() { tracing::warn!(
            "the memory of workers is not limited, because memory limits are unavailable on macOS; {EFFECT}"
        ) } else { tracing::info!(
            %error,
            "the memory of workers is not limited, because this agent cannot create cgroups; {EFFECT}"
        ) });
    };
    limit_memory(pid, bytes).map_err(log_error).ok()
}

/// Returns the agent's `PATH` with another directory at the front.
fn path_starting_with(bin: &Path) -> OsString {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::iter::once(bin.to_owned()).chain(std::env::split_paths(&path));
    // `PATH` cannot contain a directory with a ':' in its name.
    std::env::join_paths(dirs).unwrap_or(path)
}
