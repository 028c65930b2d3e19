//! One container, from the choice of its name to its removal.

use std::process::Stdio;
use std::sync::Arc;

use anyhow::Context as _;
use serde::Deserialize;
use tokio::process::Child;

use super::{Containers, Launch, OWNER_LABEL, Plan, name_prefix};
use crate::inherited_env::InheritedEnv;

/// Runs its arguments when its input ends. Podman's first attempt fails if the monitor of the container was killed too.
const REMOVE_AT_END: &str = r#"read -r _; "$@" || { sleep 1; exec "$@"; }"#;

/// A container that a replica runs. It is removed at the latest when this is dropped, or when the agent is killed.
pub struct Container {
    store: Arc<Containers>,
    name: String,
    gpus: Vec<String>,
    /// A shell that removes the container when the agent closes its pipe.
    guard: Child,
    /// The first process of the container, if it is a process of this host.
    pid: Option<u32>,
    is_removed: bool,
}

/// The state of a container, as the runtime reports it.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ContainerState {
    pid: u32,
    #[serde(rename = "OOMKilled")]
    pub is_out_of_memory: bool,
    /// The reason why it could not start. Empty if it has started.
    pub error: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Inspected {
    id: String,
    state: ContainerState,
}

impl Containers {
    /// Names a new container, and returns the command that runs it.
    pub fn begin(self: &Arc<Self>, mut plan: Plan<'_>) -> anyhow::Result<(Container, Launch)> {
        // A runtime frees a name only some time after the end of its container.
        let name = format!("{}{:08x}", name_prefix(&self.owner), rand::random::<u32>());
        plan.labels.push((OWNER_LABEL, self.owner.clone()));
        let launch = plan.launch(self.runtime, &name)?;
        let guard = InheritedEnv::All
            .worker("/bin/sh")
            .args(["-c", REMOVE_AT_END, "sh", self.runtime.name()])
            .args(self.runtime.removal(&name))
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .context("cannot start /bin/sh")?;
        self.state.send_modify(|state| {
            state.active.insert(name.clone(), plan.image.reference.clone());
        });
        let container = Container {
            store: self.clone(),
            name,
            gpus: plan.gpus,
            guard,
            pid: None,
            is_removed: false,
        };
        Ok((container, launch))
    }
}

impl Container {
    /// Returns `None` if the container does not exist, or if the runtime fails.
    pub async fn state(&self) -> Option<ContainerState> {
        Some(self.inspect().await?.state)
    }

    /// Counts the processes of the running container as those of the process `replica`.
    pub async fn attribute_to(&mut self, replica: u32) {
        let Some(Inspected { id, state }) = self.inspect().await else {
            return;
        };
        // A daemon in a virtual machine has its own numbers.
        if mosec_os::host::is_in_container(state.pid, &id) {
            self.pid = Some(state.pid);
            self.store.state.send_modify(|all| {
                all.processes.insert(state.pid, replica);
            });
        }
    }

    /// Kills and removes the container. If the runtime fails, its GPUs stay blocked until a later attempt succeeds.
    pub async fn remove(&mut self) {
        match self.store.runtime.remove(&self.name).await {
            Ok(()) => self.is_removed = true,
            Err(error) => tracing::warn!(name = self.name, %error, "cannot remove a container; trying again"),
        }
    }

    async fn inspect(&self) -> Option<Inspected> {
        self.store.runtime.inspect("container", &self.name).await.ok()?
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        if self.is_removed {
            // This fails if the shell has ended.
            let _ = self.guard.start_kill();
        }
        self.store.state.send_modify(|state| {
            state.active.remove(&self.name);
            state.processes.retain(|pid, _| Some(*pid) != self.pid);
            if !self.is_removed {
                state
                    .left
                    .insert(self.name.clone(), std::mem::take(&mut self.gpus));
            }
        });
        self.store.needs_sweep.notify_one();
    }
}
