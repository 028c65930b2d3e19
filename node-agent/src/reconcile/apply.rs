//! Applies changes of the topology: starts and stops supervisors, dispatchers and links.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use mosec_dispatch::{Links, StageConfig};
use mosec_types::resources::WHOLE_GPU;
use mosec_types::topology::unreserved_gpu_users;
use mosec_types::{ReplicaId, StageKey, Topology};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::plan::{self, ReplicaKey};
use crate::agent::Agent;
use crate::gpus::Device;
use crate::pool::Pool;
use crate::supervisor::{Replica, ShutdownTokens, SupervisorsShared, Templates, supervise};

/// Time for a killed process on a lost GPU to end. It may hang in the driver forever, and its requests must not wait for that.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(1);

/// The replicas that run on this node.
struct Replicas {
    agent: Agent,
    shared: Arc<SupervisorsShared>,
    templates: Arc<Templates>,
    running: HashMap<ReplicaKey, RunningReplica>,
    tasks: JoinSet<ReplicaKey>,
    evict: CancellationToken,
    /// The warnings that were logged and still apply.
    warnings: BTreeSet<String>,
}

/// A replica that has a supervisor task.
struct RunningReplica {
    shutdown: ShutdownTokens,
    /// Whether the replica only stays for its sessions.
    is_leaving: watch::Sender<bool>,
    task: tokio::task::Id,
    /// GPUs that the replica uses until its task has ended.
    gpus: GpuShares,
    /// The group of a rank.
    group: Option<u32>,
    /// Ends the replica immediately, because one of its GPUs is lost.
    gpu_lost: CancellationToken,
}

/// Indices of GPUs, and the share of each that a replica uses. [`WHOLE_GPU`] stands for a whole GPU.
type GpuShares = Vec<(u32, u32)>;

/// Applies the topology and its changes until `stop`, and then drains all replicas. `evict` ends them immediately.
///
/// `links`: links to nodes that run later stages. `None` if all stages run on this node.
pub(crate) async fn follow_topology(
    agent: Agent,
    mut topology: watch::Receiver<Arc<Topology>>,
    mut links: Option<Links>,
    stop: CancellationToken,
    evict: CancellationToken,
) {
    let mut devices = agent.devices.subscribe();
    let mut replicas = Replicas {
        warnings: BTreeSet::new(),
        shared: SupervisorsShared::new(&agent, topology.clone()),
        templates: Arc::new(Templates::new(agent.templates.clone())),
        agent,
        running: HashMap::new(),
        tasks: JoinSet::new(),
        evict,
    };
    let mut can_change = true;
    loop {
        let current = topology.borrow_and_update().clone();
        replicas.apply(&current);
        replicas.update_links(links.as_mut(), &current);
        tokio::select! {
            changed = topology.changed(), if can_change => can_change = changed.is_ok(),
            Ok(()) = devices.changed() => {}
            Some(result) = replicas.tasks.join_next() => replicas.handle_end(result),
            () = stop.cancelled() => break,
        }
    }
    for running in replicas.running.values() {
        running.shutdown.stop.cancel();
    }
    // A caller may need minutes to finish its requests, and its callees may move in the meantime.
    while !replicas.tasks.is_empty() {
        tokio::select! {
            Ok(()) = topology.changed() => {
                let current = topology.borrow_and_update().clone();
                replicas.update_links(links.as_mut(), &current);
            }
            Some(result) = replicas.tasks.join_next() => replicas.handle_end(result),
        }
    }
    replicas.templates.end_all().await;
}

impl Replicas {
    fn update_links(&self, links: Option<&mut Links>, topology: &Topology) {
        if let Some(links) = links {
            let running = self.running.keys().map(|(key, _)| key.revision).collect();
            links.follow(
                topology,
                plan::later_nodes(topology, &self.agent.config.node, &running),
            );
        }
    }

    fn apply(&mut self, topology: &Topology) {
        for key in plan::later_stages(topology) {
            if let Some(deployment) = topology.deployment(key.revision)
                && let Some(stage) = StageConfig::of(&deployment.spec, key, self.agent.config.replica_grace)
            {
                self.agent.registry.ensure(stage).follow(deployment);
            }
        }
        self.agent.registry.retire(|key| {
            let deployment = topology.deployment(key.revision);
            // Requests on this node may still need the later stages of a finished revision.
            let has_replicas = || {
                self.running
                    .keys()
                    .any(|(running, _)| running.revision == key.revision)
            };
            deployment.is_some_and(|deployment| !deployment.is_finished()) || has_replicas()
        });
        let running: BTreeSet<ReplicaKey> = self.running.keys().copied().collect();
        let plan = plan::plan(topology, &self.agent.config.node, &running);
        let used = running
            .iter()
            .chain(&plan.start)
            .map(|&(stage, _)| stage)
            .collect();
        self.templates.end_unneeded(topology, &self.agent.config, &used);
        // `handle_end` removes an entry when its supervisor has ended.
        for (&key, running) in &self.running {
            let keeps_sessions = |pool: Arc<Pool>| plan::keeps_sessions(topology, &pool.spec, key.0);
            let is_leaving = plan.stop.contains(&key);
            // The successor of a rank starts when this one has ended.
            let is_replaced = running.group.is_some() && running.group != self.group_of(topology, key);
            if is_replaced || (is_leaving && !self.agent.pool(key.0).is_some_and(keeps_sessions)) {
                self.stop(topology, key, running);
            } else {
                running.is_leaving.send_replace(is_leaving);
            }
        }
        self.stop_replicas_on_wrong_gpus(topology);
        self.agent.stopping_gpus.send_replace(self.stopping_gpus());
        let users = unreserved_gpu_users(&topology.deployments);
        let here = users.filter(|user| *user.node == self.agent.config.node);
        let mut warnings: BTreeSet<_> = here.map(|user| user.to_string()).collect();
        for (key, replica) in plan.start {
            if self.are_usable(&self.gpus_of(topology, key, replica)) {
                self.start(topology, key, replica);
            } else {
                warnings.insert(format!(
                    "replica {replica} of stage {key} waits for another placement, because this node does not offer its GPUs"
                ));
            }
        }
        for warning in warnings.difference(&self.warnings) {
            tracing::warn!("{warning}");
        }
        self.warnings = warnings;
    }

    /// Ends the replicas on lost GPUs, and stops those that the topology has moved to other GPUs of this node.
    fn stop_replicas_on_wrong_gpus(&self, topology: &Topology) {
        for (&(key, id), running) in &self.running {
            let placed = self.gpus_of(topology, key, id);
            if !self.are_usable(&running.gpus) {
                running.gpu_lost.cancel();
            } else if !placed.is_empty() && placed != running.gpus {
                self.stop(topology, (key, id), running);
            }
        }
    }

    fn stopping_gpus(&self) -> BTreeMap<u32, u32> {
        let mut shares = BTreeMap::new();
        let stopping = self
            .running
            .values()
            .filter(|it| it.shutdown.stop.is_cancelled() || *it.is_leaving.borrow());
        for &(gpu, share) in stopping.flat_map(|it| &it.gpus) {
            *shares.entry(gpu).or_default() += share;
        }
        shares
    }

    fn are_usable(&self, gpus: &GpuShares) -> bool {
        let devices = self.agent.devices.borrow();
        let mut wanted = gpus.iter().map(|&(number, _)| devices.get(number as usize));
        wanted.all(|device| device.is_some_and(Device::is_usable))
    }

    fn start(&mut self, topology: &Topology, key: StageKey, id: ReplicaId) {
        if let Some(deployment) = topology.deployment(key.revision)
            && let Err(error) = deployment.spec.check_features()
        {
            tracing::error!(pipeline = %deployment.spec.name, stage = %key, %error, "cannot start a replica");
            return;
        }
        let gpus = self.gpus_of(topology, key, id);
        if !self.are_free(&gpus) || self.do_sessions_hold_memory(topology, key) {
            // The replicas that use them are stopping. `apply` runs again when they have ended.
            tracing::debug!(stage = %key, replica = %id, "replica waits until its GPUs are free");
            return;
        }
        let Some(replica) = Replica::new(&self.agent, &self.shared, topology, key, id) else {
            tracing::error!(stage = %key, replica = %id, "topology has a replica of an unknown stage");
            return;
        };
        let gpu_lost = CancellationToken::new();
        let evict = self.evict.child_token();
        let shutdown = ShutdownTokens::new(&evict);
        let tokens = shutdown.clone();
        let lost = gpu_lost.clone();
        let board = self.agent.board.clone();
        let templates = self.templates.clone();
        let is_leaving = watch::Sender::new(false);
        let sessions = replica
            .clone()
            .stop_after_sessions(is_leaving.subscribe(), shutdown.clone());
        let task = self.tasks.spawn(async move {
            let abandon = async {
                lost.cancelled().await;
                tracing::warn!(stage = %key, replica = %id, "killing a replica, because its GPU is lost");
                evict.cancel();
                tokio::time::sleep(ABANDON_TIMEOUT).await;
            };
            tokio::select! {
                () = supervise(replica, templates, tokens) => {}
                never = sessions => match never {},
                // Dropping the supervisor retries its requests.
                () = abandon => board.remove(key, id),
            }
            (key, id)
        });
        self.running.insert(
            (key, id),
            RunningReplica {
                shutdown,
                is_leaving,
                task: task.id(),
                gpus,
                group: self.group_of(topology, (key, id)),
                gpu_lost,
            },
        );
    }

    /// Stops a replica. It gets no new requests if its stage has another replica.
    fn stop(&self, topology: &Topology, (key, id): ReplicaKey, running: &RunningReplica) {
        let deployment = topology.deployment(key.revision);
        let node = &self.agent.config.node;
        if deployment.is_some_and(|deployment| deployment.has_other_placement(key.stage, id, node)) {
            running.shutdown.hand_over.cancel();
        }
        running.shutdown.stop.cancel();
    }

    fn group_of(&self, topology: &Topology, (key, id): ReplicaKey) -> Option<u32> {
        let deployment = topology.deployment(key.revision)?;
        Some(
            deployment
                .placement(key.stage, id, &self.agent.config.node)?
                .rank?
                .group,
        )
    }

    /// Returns the GPUs that the topology assigns to a replica.
    fn gpus_of(&self, topology: &Topology, key: StageKey, id: ReplicaId) -> GpuShares {
        let node = &self.agent.config.node;
        let find = || {
            let deployment = topology.deployment(key.revision)?;
            let share = deployment.spec.stage(key.stage)?.needs.gpus.min(WHOLE_GPU);
            let placement = deployment.placement(key.stage, id, node)?;
            Some(placement.gpus.iter().map(|&gpu| (gpu, share)).collect())
        };
        find().unwrap_or_default()
    }

    /// Returns whether a new replica needs the memory of one that stays for its sessions, which the planner no longer counts.
    fn do_sessions_hold_memory(&self, topology: &Topology, new: StageKey) -> bool {
        if !self.running.values().any(|it| *it.is_leaving.borrow()) {
            return false;
        }
        let memory = |key: StageKey| {
            let spec = topology.deployment(key.revision).map(|it| it.spec.clone());
            let spec = spec.or_else(|| Some(self.agent.pool(key)?.spec.clone()))?;
            Some(spec.stage(key.stage)?.needs.memory)
        };
        let needed = memory(new).unwrap_or(0);
        let total = self
            .running
            .keys()
            .filter_map(|it| memory(it.0))
            .fold(needed, u64::saturating_add);
        let capacity = topology
            .node(&self.agent.config.node)
            .map_or(0, |it| it.capacity.memory);
        needed > 0 && capacity > 0 && total > capacity
    }

    /// Returns whether these shares are free. Replicas that are stopping use theirs until they have ended.
    fn are_free(&self, wanted: &GpuShares) -> bool {
        wanted.iter().all(|&(gpu, share)| {
            let used = self.running.values().flat_map(|running| &running.gpus);
            let used: u32 = used
                .filter(|(other, _)| *other == gpu)
                .map(|(_, share)| share)
                .sum();
            used + share <= WHOLE_GPU
        })
    }

    /// Removes a replica whose supervisor task has ended.
    fn handle_end(&mut self, result: Result<ReplicaKey, tokio::task::JoinError>) {
        match result {
            Ok((stage, id)) => {
                self.running.remove(&(stage, id));
                self.shared.metrics_receiver.remove(stage, id);
                if !self.running.keys().any(|(other, _)| *other == stage) {
                    self.agent.remove_pool(stage);
                }
            }
            Err(error) => {
                // The task has panicked because of a defect, and its worker has ended. `apply` starts the replica again.
                tracing::error!(%error, "a worker's supervisor task failed");
                self.running.retain(|_, running| running.task != error.id());
            }
        }
    }
}
