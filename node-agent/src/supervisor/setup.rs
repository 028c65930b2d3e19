//! Derives the settings of a replica and its processes from the topology.

use std::sync::Arc;

use mosec_types::resources::VISIBLE_DEVICES;
use mosec_types::{ReplicaId, StageKey, Topology};

use super::replica::Replica;
use super::shared::SupervisorsShared;
use super::threads::thread_count;
use crate::agent::Agent;
use crate::gpus;

impl Replica {
    /// Creates a replica, and the pool of its stage if this node has none yet. Returns `None` if the topology does not
    /// contain the stage.
    pub(crate) fn new(
        agent: &Agent,
        shared: &Arc<SupervisorsShared>,
        topology: &Topology,
        key: StageKey,
        id: ReplicaId,
    ) -> Option<Self> {
        let deployment = topology.deployment(key.revision)?;
        let config = &agent.config;
        let spec = &deployment.spec;
        let stage = deployment.spec.stage(key.stage)?.clone();
        let declared = Some(stage.needs.memory).filter(|&bytes| bytes > 0);
        let placement = deployment.placement(key.stage, id, &config.node);
        let rank = placement.and_then(|at| at.rank);
        let number = rank.map(|rank| rank.number);
        Some(Self {
            id,
            pool: agent.ensure_pool(spec, key)?,
            log: agent
                .logs
                .as_ref()
                .map(|logs| Arc::new(logs.open((key, id), number, &spec.name, &stage.name, &config.node))),
            gpus: placement.map(|at| at.gpus.clone()).unwrap_or_default(),
            rank,
            // The limit includes the arena, because the kernel counts each of its pages for the process that first writes to it.
            memory_limit: declared.map(|bytes| {
                let large = if spec.has_large_payloads() {
                    config.large_bytes.min(2 * mosec_dispatch::large::MAX_BYTES)
                } else {
                    0
                };
                bytes.saturating_add((config.arena.max_bytes + large) as u64)
            }),
            drain_timeout: match stage.max_concurrency {
                Some(_) => spec.drain_time(),
                None => config.drain_timeout.max(spec.longest_request()),
            },
            stage,
            agent: agent.clone(),
            shared: shared.clone(),
        })
    }

    pub(super) fn topology(&self) -> Arc<Topology> {
        self.shared.topology.borrow().clone()
    }

    /// Returns the number of threads for a worker that starts now.
    pub(super) fn thread_count(&self) -> Option<u32> {
        // This respects the affinity of the process and the quota of its cgroup.
        let processors = std::thread::available_parallelism().ok()?.get().try_into().ok()?;
        thread_count(
            &self.topology(),
            self.pool.stage,
            &self.agent.config.node,
            processors,
        )
    }

    /// Returns the variables that select the GPUs for a process that starts now.
    pub(super) fn gpu_variables(&self) -> Vec<(&'static str, String)> {
        let devices = self.agent.devices.borrow();
        let stage = &self.stage;
        let inherits_limit = std::env::var_os(VISIBLE_DEVICES).is_some();
        let Some(assigned) = gpus::devices_of_worker(&devices, &self.gpus, inherits_limit) else {
            return Vec::new();
        };
        // Engines of revisions from 0.1.0 keep their UUIDs.
        let is_new_engine = stage
            .engine
            .as_ref()
            .is_some_and(|engine| !engine.rules.are_off());
        gpus::worker_variables(&assigned, is_new_engine, stage.env_of(self.id))
    }
}
