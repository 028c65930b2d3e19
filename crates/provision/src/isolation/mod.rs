//! Keeps the code of a pipeline away from the files of the agent and of other pipelines (ADR 47, docs/concepts/security.md).
//!
//! Each worker, engine and installer starts in a [`Sandbox`]. It may read everything except the hidden paths, and write
//! only to directories of its pipeline. [`rules`] selects the paths, and [`host`] turns them into a Landlock ruleset.
//! [`home`] and [`temp`] create the directories of a pipeline. In the worker, `_process/caches.py` leads libraries there.
//!
//! The agent must not follow a link in a directory that a pipeline can write to.

mod home;
mod rules;
mod temp;

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use futures_util::future::BoxFuture;
use mosec_os::host::Access;
use mosec_os::{host, is_portable};
use mosec_types::PipelineName;
use tokio::process::Command;

use self::home::Homes;
use self::rules::{Paths, SHARED_MEMORY, resolve};
use self::temp::TempDirs;
use crate::inherited_env::InheritedEnv;

/// Directory in the agent's home that has the home of each pipeline.
const HOMES: &str = "mosec-pipelines";
/// Directories in which distributions store core dumps, which contain the memory of workers.
const CORE_DUMPS: [&str; 3] = ["/var/crash", "/var/lib/apport", "/var/lib/systemd/coredump"];
/// Entries of the agent's home that stay readable if it is also the data directory, as in the images.
const HOME_ENTRIES: [&str; 8] = [
    ".cache",
    ".condarc",
    ".config",
    ".gitconfig",
    ".local",
    ".mambarc",
    ".netrc",
    ".pip",
];
/// Variable with the id of the only process from which a worker accepts connections.
const AGENT_VARIABLE: &str = "MOSEC_WORKER_AGENT_PID";
/// Variable with the home of the pipeline, for `runner.py`. A stage may set `HOME` itself.
const HOME_VARIABLE: &str = "MOSEC_INTERNAL_HOME";
/// Exists on a host with systemd. In a container, nothing replaces the files in `/etc`.
const SYSTEMD: &str = "/run/systemd/system";
/// Explains why a host cannot isolate.
const NEEDS: &str = "this needs Linux 5.19 or later with `landlock` in /sys/kernel/security/lsm, and in a \
                     container a seccomp profile that allows Landlock";
const NEEDS_LINUX: &str =
    "isolation is unavailable on macOS, so run this agent on Linux, or with --isolation off";
/// Explains the limits of an isolated process.
pub const HINT: &str = "this node isolates pipelines: write to $HOME, $TMPDIR or the uploaded directory, or \
                               allow another directory with --worker-write of the agent";

/// Whether an agent isolates pipelines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Mode {
    /// Workers can do everything that the agent can do
    Off,
    /// Isolate if the kernel supports it, otherwise log a warning
    Auto,
    /// Isolate, or refuse to start
    Required,
}

/// Settings of the isolation. Paths may be relative.
pub struct Settings {
    pub mode: Mode,
    pub data_dir: PathBuf,
    /// Paths that pipelines must not read, in addition to the data directory.
    pub hidden: Vec<PathBuf>,
    /// Directory for files with secrets, which is also hidden.
    pub secrets_dir: Option<PathBuf>,
    /// Directories that all pipelines may write to.
    pub writable: Vec<PathBuf>,
}

/// Creates the sandboxes of a node. Clones share its directories.
#[derive(Debug, Clone)]
pub struct Isolation(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    paths: Paths,
    agent_home: PathBuf,
    homes: Homes,
    temp_dirs: TempDirs,
}

impl Isolation {
    /// Checks the kernel and the settings, and logs the result. Returns `None` if pipelines are not isolated.
    pub fn open(settings: Settings) -> anyhow::Result<Option<Self>> {
        let needs = if is_portable() { NEEDS_LINUX } else { NEEDS };
        match (settings.mode, host::can_isolate()) {
            (Mode::Off, _) => return Ok(None),
            (Mode::Auto, false) => {
                tracing::warn!(
                    "pipelines are not isolated, so workers can read the key of this agent: {needs}"
                );
                return Ok(None);
            }
            (Mode::Required, false) => anyhow::bail!("cannot isolate pipelines: {needs}"),
            (_, true) => {}
        }
        let data_dir = resolve(&settings.data_dir)?;
        let agent_home = std::env::var_os("HOME").filter(|home| !home.is_empty());
        let agent_home = agent_home.map_or(Ok(data_dir.clone()), |home| resolve(home.as_ref()))?;
        let homes_dir = resolve(&agent_home.join(HOMES))?;
        let homes = Homes::open(homes_dir.clone()).with_context(|| {
            format!(
                "cannot create {}: set HOME to a directory that the agent can write to",
                homes_dir.display()
            )
        })?;
        let shared = settings
            .writable
            .iter()
            .map(PathBuf::as_path)
            .chain([Path::new(SHARED_MEMORY)]);
        let shared = shared.map(resolve).collect::<anyhow::Result<Vec<_>>>()?;
        let temp_dirs = TempDirs::open(&data_dir, &shared)
            .context("cannot create a temporary directory for pipelines")?;
        let own = [&data_dir, &homes_dir, temp_dirs.root()].map(Path::to_owned);
        let hidden = settings
            .hidden
            .into_iter()
            .chain(own)
            .chain(CORE_DUMPS.map(PathBuf::from));
        let readable = HOME_ENTRIES.iter().filter(|_| agent_home == data_dir);
        let readable = readable.map(|name| agent_home.join(name)).collect();
        let paths = Paths::new(
            hidden,
            settings.secrets_dir.as_deref(),
            readable,
            &settings.writable,
        )?;
        // A worker can change the resource limits of the agent, and so cause a core dump with its key.
        host::disable_core_dumps().context("cannot disable core dumps")?;
        tracing::info!(homes = %homes_dir.display(), "pipelines are isolated");
        for gap in host::isolation_gaps() {
            tracing::warn!("with this kernel, isolated workers can still {gap}");
        }
        if let Some(path) = paths.hidden_in("/etc".as_ref()).next()
            && Path::new(SYSTEMD).exists()
        {
            tracing::warn!(
                path = %path.display(),
                "running workers cannot read files that an update replaces in /etc, such as ld.so.cache: move this hidden path to /var/lib"
            );
        }
        if rustix::process::geteuid().is_root() {
            tracing::warn!("isolation does not contain workers of root: run the agent as a user of its own");
        }
        Ok(Some(Self(Arc::new(Inner {
            paths,
            agent_home,
            homes,
            temp_dirs,
        }))))
    }

    /// Returns a temporary directory of the agent. Pipelines can only use the subdirectories that their sandbox allows.
    pub fn hidden_temp_dir(&self) -> &Path {
        self.0.temp_dirs.root()
    }

    /// Returns a sandbox for processes of `pipeline`. `own`: existing directories that they may write to, in addition to
    /// the home and the temporary directory of the pipeline. `read_only`: a hidden directory that they may read.
    pub fn sandbox<'a>(
        &'a self,
        pipeline: &'a PipelineName,
        mut own: Vec<PathBuf>,
        read_only: Option<PathBuf>,
    ) -> BoxFuture<'a, io::Result<Sandbox>> {
        Box::pin(async move {
            let (inner, pipeline) = (self.0.clone(), pipeline.clone());
            let create = move || {
                let home = inner.homes.ensure(&pipeline, &inner.agent_home, &inner.paths)?;
                let temp_dir = inner.temp_dirs.ensure(&pipeline)?;
                own.extend([home.clone(), temp_dir.clone()]);
                let mut rules = inner.paths.rules(&own)?;
                if let Some(dir) = read_only {
                    rules.push((dir.canonicalize()?, Access::Read));
                }
                Ok(Sandbox {
                    ruleset: Arc::new(host::create_ruleset(&rules)?),
                    user_base: std::env::var_os("PYTHONUSERBASE")
                        .unwrap_or_else(|| inner.agent_home.join(".local").into()),
                    home,
                    temp_dir,
                    node: inner,
                })
            };
            mosec_tasks::spawn_blocking(create).await?
        })
    }
}

/// The limits of some processes of a pipeline.
pub struct Sandbox {
    ruleset: Arc<OwnedFd>,
    home: PathBuf,
    /// Directory of the pipeline for temporary files and sockets. The pipeline cannot replace it with a link.
    pub temp_dir: PathBuf,
    node: Arc<Inner>,
    /// Directory of `pip install --user` for the agent's user, where `mosec` itself may be.
    user_base: OsString,
}

impl Sandbox {
    /// Returns a new path in `temp_dir`, for the directory of one process.
    pub fn next_socket_dir(&self) -> PathBuf {
        self.temp_dir.join(self.node.temp_dirs.next_name())
    }

    /// Confines a worker or an engine.
    pub fn apply_to_worker(&self, command: &mut Command) {
        self.apply(command)
            .env("HOME", &self.home)
            .env(HOME_VARIABLE, &self.home)
            .env("PYTHONUSERBASE", &self.user_base)
            .env(AGENT_VARIABLE, std::process::id().to_string());
    }

    /// Confines an installer. It keeps the agent's home, which has the settings of pip, uv and Git.
    fn apply_to_installer(&self, command: &mut Command) {
        self.apply(command)
            .env("XDG_CACHE_HOME", self.home.join(".cache"))
            // In a shared cache, one pipeline could replace the packages of another.
            .env_remove("PIP_CACHE_DIR")
            .env_remove("UV_CACHE_DIR");
    }

    fn apply<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        host::confine(command.as_std_mut(), self.ruleset.clone());
        command.env("TMPDIR", &self.temp_dir)
    }
}

/// Creates the commands that read or install the requirements of a pipeline.
pub(crate) struct Launcher {
    pub(crate) env: InheritedEnv,
    /// `None` without isolation.
    pub(crate) sandbox: Option<Sandbox>,
}

impl Launcher {
    /// Returns a command with the variables and the home of a worker.
    pub(crate) fn worker(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = self.env.worker(program);
        if let Some(sandbox) = &self.sandbox {
            sandbox.apply_to_worker(&mut command);
        }
        command
    }

    pub(crate) fn installer(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = self.env.installer(program);
        if let Some(sandbox) = &self.sandbox {
            sandbox.apply_to_installer(&mut command);
        }
        command
    }
}

pub fn mentions_denial(text: &str) -> bool {
    ["Permission denied", "permission denied", "PermissionError"]
        .iter()
        .any(|words| text.contains(words))
}

/// Adds [`HINT`] to the error of an isolated process if it mentions a denied access.
pub fn explain_denial(error: String) -> String {
    if mentions_denial(&error) {
        format!("{} ({HINT})", error.trim_end())
    } else {
        error
    }
}
