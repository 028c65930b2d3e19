//! Runs engines in containers, through the command of Docker or Podman (ADR 107).
//!
//! - [`runtime`] calls that command.
//! - [`images`] provides an image, which it may have to [`pull`]. Its [`records`] decide when it is removed.
//! - [`launch`] builds the options of `docker run`, which the process of the replica starts.
//! - A [`container`] outlives its client, so its handle removes it. This file removes those that are left anyway.
//! - [`registry`] finds the digest of a tag, with which `mosectl` pins an image.

mod container;
mod images;
mod launch;
mod pull;
mod records;
pub mod registry;
mod runtime;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use mosec_types::Topology;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use tokio::sync::{Notify, watch};

pub use self::container::{Container, ContainerState};
pub use self::images::Image;
pub use self::launch::{ContainerFiles, Launch, Plan};
use self::records::{Records, replace_identity_path};
pub use self::runtime::Runtime;

/// Label with the [`Containers::owner`].
const OWNER_LABEL: &str = "mosec.agent";
/// Time between searches for containers without a replica. A runtime may still create one after its client was killed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// The same while the runtime fails.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The containers and images of one agent.
pub struct Containers {
    runtime: Runtime,
    /// Identifies the agent on its host, also after a restart.
    owner: String,
    _owner_lock: Option<File>,
    /// The owner of the previous run, if its directory has moved since.
    previous_owner: Option<String>,
    /// Whether each pipeline must prove its own access to an image.
    is_isolated: bool,
    /// The interpreter that asks a registry for this proof.
    python: String,
    records: Mutex<Records>,
    state: watch::Sender<State>,
    needs_sweep: Notify,
}

#[derive(Default)]
struct State {
    /// The image of each container that has a replica.
    active: BTreeMap<String, String>,
    /// The GPUs of containers that may still exist, although their replicas have ended.
    left: BTreeMap<String, Vec<String>>,
    /// Whether an earlier run of the agent may have left containers.
    has_unknown: bool,
    /// The error of the last sweep.
    problem: Option<String>,
    /// For the first process of each container, the process of its replica.
    processes: BTreeMap<u32, u32>,
}

impl Containers {
    /// Creates the store of `python server.py`, which has no earlier runs and removes no images.
    pub fn temporary(runtime: Runtime) -> Arc<Self> {
        Arc::new(Self::new(runtime))
    }

    /// Creates the store of an agent. `identity_dir` distinguishes it from the other agents of its host. `data_dir` keeps the
    /// records of its images.
    pub fn open(
        runtime: Runtime,
        identity_dir: &Path,
        data_dir: Option<&Path>,
        is_isolated: bool,
        python: &str,
    ) -> anyhow::Result<Arc<Self>> {
        let mut this = Self {
            is_isolated,
            python: python.into(),
            records: Mutex::new(Records::load(data_dir)),
            ..Self::new(runtime)
        };
        let cannot_open = || format!("cannot open {}", identity_dir.display());
        let path = identity_dir.canonicalize().with_context(cannot_open)?;
        let lock = File::open(&path).with_context(cannot_open)?;
        // A second agent with this directory keeps its random name, so that it leaves the containers of the first.
        if !matches!(lock.try_lock(), Err(std::fs::TryLockError::WouldBlock)) {
            this.owner = owner_of(&path);
            let previous = data_dir.and_then(|dir| replace_identity_path(dir, &path));
            // If it still exists, it may be that of another agent, from which `data_dir` was copied.
            let moved = previous.filter(|previous| matches!(previous.try_exists(), Ok(false)));
            this.previous_owner = moved.as_deref().map(owner_of);
            this._owner_lock = Some(lock);
            let has_unknown = data_dir.is_none() || !this.records.get_mut().is_empty();
            this.state.send_modify(|state| state.has_unknown = has_unknown);
        }
        Ok(Arc::new(this))
    }

    fn new(runtime: Runtime) -> Self {
        Self {
            runtime,
            owner: format!("{:016x}", rand::random::<u64>()),
            _owner_lock: None,
            previous_owner: None,
            is_isolated: false,
            python: String::new(),
            records: Mutex::default(),
            state: watch::Sender::default(),
            needs_sweep: Notify::new(),
        }
    }

    /// Waits until no container without a replica can have one of these GPUs.
    pub async fn wait_for_gpus(&self, gpus: &[String]) {
        let are_free = |state: &State| {
            let is_held = |gpu| state.has_unknown || state.left.values().any(|held| held.contains(gpu));
            !gpus.iter().any(is_held)
        };
        // This object has the sender.
        let _ = self.state.subscribe().wait_for(are_free).await;
    }

    /// Explains why [`Self::wait_for_gpus`] waits.
    pub fn describe_wait(&self) -> String {
        let problem = self.state.borrow().problem.clone();
        let problem = problem.map_or(String::new(), |problem| format!(": {problem}"));
        format!("an earlier container may still use its GPUs{problem}")
    }

    /// Returns the process of the replica for the first process of each container.
    pub fn processes(&self) -> BTreeMap<u32, u32> {
        self.state.borrow().processes.clone()
    }

    /// Removes containers without a replica, and images that no revision needs, until this future is dropped.
    pub async fn clean_up_regularly(self: Arc<Self>, topology: watch::Receiver<Arc<Topology>>) {
        loop {
            // `mosectl up` may have found a runtime that it never needs.
            let may_have_left = self.state.borrow().has_unknown || !self.state.borrow().left.is_empty();
            let is_used = may_have_left || !self.records.lock().is_empty();
            let problem = if is_used { self.sweep().await.err() } else { None };
            let problem = problem.map(|error| error.to_string());
            if let Some(error) = problem.as_ref().filter(|_| self.state.borrow().problem.is_none()) {
                tracing::warn!(error, "cannot look for containers without a replica");
            }
            let pause = problem.as_ref().map_or(SWEEP_INTERVAL, |_| RETRY_INTERVAL);
            if problem.is_none() {
                let topology = topology.borrow().clone();
                self.remove_unused_images(&topology).await;
            }
            self.state.send_modify(|state| state.problem = problem);
            let _ = tokio::time::timeout(pause, self.needs_sweep.notified()).await;
        }
    }

    async fn sweep(&self) -> anyhow::Result<()> {
        let left = self.state.borrow().left.clone();
        let has_unknown = self.state.borrow().has_unknown;
        if has_unknown && let Some(owner) = &self.previous_owner {
            self.remove_inactive(owner).await?;
        }
        self.remove_inactive(&self.owner).await?;
        self.state.send_modify(|state| {
            state.has_unknown = false;
            state.left.retain(|name, _| !left.contains_key(name));
        });
        Ok(())
    }

    async fn remove_inactive(&self, owner: &str) -> anyhow::Result<()> {
        let filter = format!("--filter=label={OWNER_LABEL}={owner}");
        let listed = self
            .runtime
            .call(&["ps", "--all", &filter, "--format={{.Names}}"])
            .await?;
        // An image that was made from one of our containers passes its labels on to those of others.
        let prefix = name_prefix(owner);
        for name in listed.lines().filter(|name| name.starts_with(&prefix)) {
            if !self.state.borrow().active.contains_key(name) {
                tracing::info!(name, "removing a container without a replica");
                self.runtime.remove(name).await?;
            }
        }
        Ok(())
    }
}

fn owner_of(identity_dir: &Path) -> String {
    hex::encode(&digest(&SHA256, identity_dir.as_os_str().as_encoded_bytes()).as_ref()[..8])
}

fn name_prefix(owner: &str) -> String {
    format!("mosec-{owner}-")
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn only_a_restart_inherits_the_containers_of_an_agent() {
        let [dir, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let open = |dir: &Path| Containers::open(Runtime::Docker, dir, None, false, "").unwrap();
        let first = open(dir.path());
        let owner = first.owner.clone();
        assert_ne!(open(dir.path()).owner, owner);
        assert_ne!(open(other.path()).owner, owner);
        drop(first);
        assert_eq!(open(dir.path()).owner, owner);
    }

    #[test]
    fn containers_follow_a_moved_identity_but_not_a_copied_one() {
        let root = tempfile::tempdir().unwrap();
        let [first, copy, moved] = ["first", "copy", "moved"].map(|name| root.path().join(name));
        let open = |dir: &Path| {
            std::fs::create_dir_all(dir).unwrap();
            let store = Containers::open(Runtime::Docker, dir, Some(root.path()), false, "").unwrap();
            (store.owner.clone(), store.previous_owner.clone())
        };
        assert_eq!(open(&first).1, None);
        let (owner, previous) = open(&copy);
        assert_eq!(previous, None);
        std::fs::rename(&copy, &moved).unwrap();
        assert_eq!(open(&moved).1, Some(owner));
        assert_eq!(open(&moved).1, None);
    }

    #[test]
    fn gpus_wait_only_for_containers_that_may_have_them() {
        let dir = tempfile::tempdir().unwrap();
        let is_free =
            |store: &Containers, gpus: &[String]| store.wait_for_gpus(gpus).now_or_never().is_some();
        let gpus = ["0".to_owned(), "1".to_owned()];

        let without_records = Containers::open(Runtime::Docker, dir.path(), None, false, "").unwrap();
        assert!(!is_free(&without_records, &gpus) && is_free(&without_records, &[]));
        drop(without_records);

        let unused = Containers::open(Runtime::Docker, dir.path(), Some(dir.path()), false, "").unwrap();
        assert!(is_free(&unused, &gpus));
        unused
            .state
            .send_modify(|state| state.left = [("a".into(), gpus[1..].to_vec())].into());
        assert!(!is_free(&unused, &gpus) && is_free(&unused, &gpus[..1]));
    }
}
