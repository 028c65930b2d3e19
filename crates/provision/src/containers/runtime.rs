//! Calls the command of a container runtime. It gets the environment of the agent, and never that of a pipeline.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, bail};
use serde::de::DeserializeOwned;
use tokio::process::Command;

use crate::inherited_env::InheritedEnv;

/// Time limit for a command that transfers no data. A client waits forever for a daemon that hangs.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The file with the logins in a directory of settings.
pub(super) const SETTINGS_FILE: &str = "config.json";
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
    pub(super) const ALL: [Self; 2] = [Self::Docker, Self::Podman];

    /// Returns the first runtime on the `PATH`.
    pub fn find() -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.is_installed())
    }

    /// A `docker` that only starts Podman does not count, because Podman needs other options for GPUs.
    pub fn is_installed(self) -> bool {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let mut programs = std::env::split_paths(&path).map(|dir| dir.join(self.name()));
        let program = programs.find(|program| program.is_file());
        program.is_some_and(|program| self == Self::Podman || !starts_podman(&program))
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
        let Some(output) = unless_missing(self.call(&[kind, "inspect", "--", name]).await)? else {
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

/// Makes a client ignore the logins and proxies of this host, and read its settings from `dir`.
///
/// `daemon_address` is needed because the settings also select the daemon, as with Docker Desktop.
pub(super) fn use_settings(command: &mut Command, dir: &Path, daemon_address: Option<&str>) {
    command
        .env("DOCKER_CONFIG", dir)
        .env("REGISTRY_AUTH_FILE", dir.join(SETTINGS_FILE))
        .env_remove("DOCKER_AUTH_CONFIG")
        .env_remove("DOCKER_CONTEXT")
        .envs(daemon_address.map(|address| ("DOCKER_HOST", address)));
}

/// Recognizes a link to Podman, and a script like that of the package `podman-docker`.
fn starts_podman(program: &Path) -> bool {
    let mut start = Vec::new();
    let _ = File::open(program).and_then(|file| file.take(4096).read_to_end(&mut start));
    let is_script = start.starts_with(b"#!") && String::from_utf8_lossy(&start).contains("podman");
    is_script || program.canonicalize().is_ok_and(|it| it.ends_with("podman"))
}

/// Only its text distinguishes the error for a missing object.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn podman_is_not_taken_for_docker() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, content: &str| {
            std::fs::write(dir.path().join(name), content).unwrap();
            dir.path().join(name)
        };
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(write("podman", "ELF"), &link).unwrap();
        assert!(starts_podman(&link));
        assert!(starts_podman(&write(
            "a",
            "#!/bin/sh\nexec /usr/bin/podman \"$@\"\n"
        )));
        assert!(!starts_podman(&write("b", "#!/bin/sh\nexec docker.io \"$@\"\n")));
        assert!(!starts_podman(&write("c", "ELF podman")));
    }
}
