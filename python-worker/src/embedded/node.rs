//! Runs a node agent in this process. The topology has no other node, so this agent runs all workers of the
//! service.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use mosec_dispatch::{DispatchMetrics, Registry};
use mosec_node_agent::Agent;
use mosec_telemetry::traces::Tracer;
use mosec_telemetry::{ServiceMetricsConfig, register_process};
use mosec_types::topology::{Deployment, Node, NodeHealth, Phase, Placement};
use mosec_types::worker::without_traceback;
use mosec_types::{
    Incarnation, KeySet, NodeId, PipelineSpec, ReplicaId, Revision, StageIndex, Topology, WorkerState,
    WorkerStatus,
};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Revision of the service. A fixed topology has only one.
pub(super) const REVISION: Revision = Revision(1);

/// The running agent. Stop it with [`LocalNode::shut_down`]. If it is dropped, its workers run until the process
/// exits.
pub(super) struct LocalNode {
    pub(super) registry: Registry,
    pub(super) metrics: mosec_telemetry::MetricsRegistry,
    pub(super) tracer: Option<Tracer>,
    /// Current state of the workers.
    pub(super) workers: watch::Receiver<Vec<WorkerStatus>>,
    /// Number of replicas of each stage.
    replicas: Vec<usize>,
    /// Its nodes and deployments never change. Kept for [`LocalNode::topology`].
    topology: watch::Sender<Arc<Topology>>,
    stop: CancellationToken,
    evict: CancellationToken,
    agent: JoinHandle<()>,
}

/// How to stop the workers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ShutdownMode {
    /// Finish in-flight requests first.
    Drain,
    /// Kill the workers that still have requests after this time.
    EvictAfter(Duration),
    /// Stop immediately.
    Evict,
}

impl LocalNode {
    /// Starts the workers of a validated `spec`. Must be called within a tokio runtime.
    pub(super) fn start(
        mut spec: PipelineSpec,
        service: ServiceMetricsConfig,
        forward_grace: Duration,
        tracer: Option<Tracer>,
    ) -> anyhow::Result<Self> {
        if let Some(stage) = spec.stage_with_nodes() {
            anyhow::bail!(
                "stage {} has `nodes`, but a script runs on one host: use `mosectl deploy`, or remove `nodes`",
                stage.name
            );
        }
        super::cluster_settings::remove(&mut spec);
        super::gpus::assign(&mut spec.stages);
        let metrics = mosec_telemetry::MetricsRegistry::default();
        register_process(&metrics, "server")?;
        let registry = Registry::new(DispatchMetrics::new(&metrics)?);
        let node = NodeId::new("local")?;
        let mut config = mosec_node_agent::Config::new(node.clone());
        config.service_metrics = service;
        // Workers inherit all environment variables, as in the original MOSEC.
        config.inherited_env = mosec_provision::inherited_env::InheritedEnv::All;
        if spec.stages.iter().any(|stage| stage.image().is_some()) {
            config.container_runtime = mosec_provision::containers::Runtime::find();
            // It supervises the containers.
            config.python = spec.source.python.clone().unwrap_or(config.python);
        }
        config.forward_grace = forward_grace;
        config.tracer.clone_from(&tracer);
        // The gateway in this process stops first, so the agent need not wait for further batches.
        config.quiet_period = Duration::ZERO;
        config.drain_timeout = spec.longest_timeout();
        config.large_bytes = 0;
        config.arena.max_bytes = config
            .arena
            .max_bytes
            .max(mosec_node_agent::host::memory_bytes() / 4);
        let mut agent = Agent::build(config, registry.clone(), &metrics)?;
        agent.read_secrets_from_environment(&spec)?;
        let replicas = spec.stages.iter().map(|stage| stage.replicas as usize).collect();
        let topology = watch::Sender::new(Arc::new(static_topology(spec, node)));
        let (stop, evict) = (CancellationToken::new(), CancellationToken::new());
        let workers = agent.workers();
        let agent = mosec_tasks::spawn(agent.run(topology.subscribe(), None, stop.clone(), evict.clone()));
        Ok(Self {
            registry,
            metrics,
            tracer,
            workers,
            replicas,
            topology,
            stop,
            evict,
            agent,
        })
    }

    pub(super) fn set_keys(&self, keys: KeySet) {
        self.topology
            .send_modify(|topology| Arc::make_mut(topology).keys = Arc::new(keys));
    }

    pub(super) fn topology(&self) -> watch::Receiver<Arc<Topology>> {
        self.topology.subscribe()
    }

    /// Waits until every stage has a ready worker.
    ///
    /// # Errors
    /// Returns an error if every replica of a stage has failed to start `max_failed_starts` times in a row. The
    /// message contains the last error of one of them.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub(super) async fn wait_until_ready(&mut self, max_failed_starts: u32) -> anyhow::Result<()> {
        loop {
            {
                let workers = self.workers.borrow_and_update();
                let mut ready = 0;
                for (index, &replicas) in self.replicas.iter().enumerate() {
                    let stage_workers = || {
                        workers
                            .iter()
                            .filter(|worker| usize::from(worker.stage.stage.0) == index)
                    };
                    ready += usize::from(stage_workers().any(|worker| worker.state == WorkerState::Ready));
                    let failed: Vec<_> = stage_workers()
                        .filter(|worker| worker.failed_starts >= max_failed_starts)
                        .collect();
                    if failed.len() == replicas {
                        let error = failed.last().and_then(|worker| worker.last_error.as_deref());
                        // The agent has already logged the traceback.
                        let error = without_traceback(error.unwrap_or("unknown error"));
                        anyhow::bail!("stage {} cannot start: {error}", index + 1);
                    }
                }
                if ready == self.replicas.len() {
                    return Ok(());
                }
            }
            self.workers.changed().await.context("the node agent stopped")?;
        }
    }

    /// Stops all workers and waits for their processes to exit.
    pub(super) async fn shut_down(mut self, mode: ShutdownMode) -> anyhow::Result<()> {
        if mode == ShutdownMode::Evict {
            self.evict.cancel();
        }
        self.stop.cancel();
        if let ShutdownMode::EvictAfter(time) = mode {
            match tokio::time::timeout(time, &mut self.agent).await {
                Ok(ended) => return ended.context("the node agent failed"),
                Err(_) => self.evict.cancel(),
            }
        }
        self.agent.await.context("the node agent failed")
    }
}

/// Returns a topology with one node and one revision that serves all requests.
fn static_topology(spec: PipelineSpec, node: NodeId) -> Topology {
    let mut placements = Vec::new();
    for (index, stage) in (0u16..).zip(&spec.stages) {
        placements.extend((1..=stage.replicas).map(|replica| Placement {
            stage: StageIndex(index),
            replica: ReplicaId(replica),
            node: node.clone(),
            gpus: Vec::new(),
            rank: None,
        }));
    }
    let local_node = Node {
        id: node,
        incarnation: Incarnation(1),
        address: String::new(),
        health: NodeHealth::Up,
        labels: Default::default(),
        draining: false,
        capacity: Default::default(),
        build: None,
    };
    let deployment = Deployment::new(REVISION, Arc::new(spec), Phase::Serving, placements);
    Topology {
        version: 1,
        history: None,
        keys: Default::default(),
        trust: Default::default(),
        nodes: vec![local_node],
        deployments: vec![deployment],
    }
}
