//! The state that all replicas of a node need to start and watch their processes.

use std::sync::Arc;

use mosec_provision::model_files::LocalModels;
use mosec_types::Topology;
use tokio::sync::watch;

use super::starts::StartLimiter;
use super::worker_metrics::MetricsReceiver;
use crate::agent::Agent;
use crate::host::memory_guard::MemoryGuard;
use crate::host::oom::Cgroups;
use crate::host::shared_files::SharedFiles;

/// The state that only the supervisors of a node share.
pub(crate) struct SupervisorsShared {
    pub(super) cgroups: Cgroups,
    pub(super) memory_guard: Option<Arc<MemoryGuard>>,
    pub(super) files: Arc<SharedFiles>,
    pub(super) local_models: LocalModels,
    pub(super) start_limiter: StartLimiter,
    pub(crate) metrics_receiver: MetricsReceiver,
    pub(super) topology: watch::Receiver<Arc<Topology>>,
}

impl SupervisorsShared {
    pub(crate) fn new(agent: &Agent, topology: watch::Receiver<Arc<Topology>>) -> Arc<Self> {
        Arc::new(Self {
            cgroups: Cgroups::default(),
            memory_guard: MemoryGuard::start(agent.workers()),
            files: Arc::default(),
            local_models: LocalModels::default(),
            start_limiter: StartLimiter::new(agent.config.max_starts, agent.metrics.waiting_starts.clone()),
            metrics_receiver: MetricsReceiver::default(),
            topology,
        })
    }
}
