//! Calls the command of a container runtime. It gets the environment of the agent, and never that of a pipeline.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, bail};
use serde::de::DeserializeOwned;
use tokio::process::Command;

use crate::inherited_env::InheritedEnv;

/// Time limit for a command that transfers no data. A client waits forever for a daemon that hangs.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Sockets and credentials of both runtimes, below `/run` or `$XDG_RUNTIME_DIR`.
const RUNTIME_FILES: [&str; 5] = ["docker.sock", "docker", "containerd", "podman", "containers"];
/// Credentials and images below the home directory.
const HOME_FILES: [&str; 3] = [".docker", ".config/containers", ".local/share/containers"];

/// A program that runs containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Runtime {
    Docker,
    Podman,
}

impl Runtime {
    /// Returns the first runtime on the `PATH`.
    pub fn find() -> Option<Self> {
        [Self::Docker, Self::Podman]
            .into_iter()
            .find(|it| it.is_installed())
    }

    pub fn is_installed(self) -> bool {
        let path = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&path).any(|dir| dir.join(self.name()).is_file())
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Docker => "docker",
            Self::Podman => "podman",
        }
    }

    /// Returns the address of the daemon, such as `unix:///run/docker.sock`. `None` for Podman, which has none.
    pub async fn daemon_address(self) -> Option<String> {
        if self == Self::Podman {
            return None;
        }
        if let Some(address) = std::env::var("DOCKER_HOST").ok().filter(|it| !it.is_empty()) {
            return Some(address);
        }
        let address = self
            .call(&["context", "inspect", "--format={{.Endpoints.docker.Host}}"])
            .await;
        Some(address.map_or("unix:///run/docker.sock".into(), |it| it.trim().into()))
    }

    /// Returns the paths through which a process could control a runtime or use its credentials.
    pub fn private_paths(daemon_address: Option<&str>) -> Vec<PathBuf> {
        let variable = |name| {
            std::env::var_os(name)
                .filter(|it| !it.is_empty())
                .map(PathBuf::from)
        };
        let mut paths = Vec::new();
        for dir in [Some("/run".into()), variable("XDG_RUNTIME_DIR")]
            .into_iter()
            .flatten()
        {
            paths.extend(RUNTIME_FILES.map(|name| dir.join(name)));
        }
        paths.extend(
            variable("HOME")
                .iter()
                .flat_map(|home| HOME_FILES.map(|name| home.join(name))),
        );
        paths.extend(
            ["DOCKER_CONFIG", "REGISTRY_AUTH_FILE"]
                .into_iter()
                .filter_map(variable),
        );
        paths.extend(
            daemon_address
                .and_then(|it| it.strip_prefix("unix://"))
                .map(PathBuf::from),
        );
        paths
    }

    /// Returns a command in its own process group, so that Ctrl-C in the agent's terminal does not interrupt it.
    pub(super) fn command(self) -> Command {
        let mut command = InheritedEnv::All.worker(self.name());
        command.stdin(Stdio::null()).process_group(0).kill_on_drop(true);
        command
    }

    /// Runs a short command, and returns its output.
    pub(super) async fn call(self, arguments: &[&str]) -> anyhow::Result<String> {
        let name = self.name();
        let output = tokio::time::timeout(CALL_TIMEOUT, self.command().args(arguments).output()).await;
        let Ok(output) = output else {
            bail!("{name} did not respond within {CALL_TIMEOUT:?}");
        };
        let output = output.map_err(|error| anyhow::anyhow!("cannot run {name}: {error}"))?;
        if !output.status.success() {
            bail!(
                "{name} failed: {}",
                String::from_utf8_lossy(&output.stderr).trim()
            );
        }
        Ok(String::from_utf8_lossy(&output.stdout).into())
    }

    /// Describes an `image` or a `container`. Returns `None` if it does not exist.
    pub(super) async fn inspect<T: DeserializeOwned>(
        self,
        kind: &str,
        name: &str,
    ) -> anyhow::Result<Option<T>> {
        let Some(output) = unless_missing(self.call(&[kind, "inspect", name]).await)? else {
            return Ok(None);
        };
        let found = serde_json::from_str::<Vec<T>>(&output);
        let found =
            found.with_context(|| format!("cannot read the output of `{} {kind} inspect`", self.name()))?;
        Ok(found.into_iter().next())
    }

    /// Returns the arguments that kill and remove a container with its volumes.
    pub(super) fn removal(self, name: &str) -> Vec<&str> {
        match self {
            Self::Docker => vec!["rm", "--force", "--volumes", name],
            Self::Podman => vec!["rm", "--force", "--volumes", "--time=0", name],
        }
    }

    pub(super) async fn remove(self, name: &str) -> anyhow::Result<()> {
        unless_missing(self.call(&self.removal(name)).await).map(drop)
    }
}

/// Only the text tells a missing object from other errors.
pub(super) fn unless_missing(result: anyhow::Result<String>) -> anyhow::Result<Option<String>> {
    let is_missing = |error: &anyhow::Error| {
        let text = error.to_string().to_lowercase();
        ["no such image", "no such container", "image not known"]
            .iter()
            .any(|it| text.contains(it))
    };
    match result {
        Err(error) if is_missing(&error) => Ok(None),
        result => result.map(Some),
    }
}
