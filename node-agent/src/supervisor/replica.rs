//! The configuration of a replica, its status and log, and the tokens that end it.

use std::sync::Arc;
use std::time::Duration;

use mosec_types::topology::Rank;
use mosec_types::{ReplicaId, StageSpec};
use tokio_util::sync::CancellationToken;

use super::engine_metrics::ReplicaLabels;
use super::shared::SupervisorsShared;
use crate::agent::Agent;
use crate::logs::WorkerLog;
use crate::pool::Pool;

/// Configuration of one replica.
#[derive(Clone)]
pub(crate) struct Replica {
    pub(crate) agent: Agent,
    pub(super) shared: Arc<SupervisorsShared>,
    pub(crate) id: ReplicaId,
    pub(crate) stage: StageSpec,
    pub(crate) pool: Arc<Pool>,
    /// If `None`, the worker writes to the output of the agent.
    pub(crate) log: Option<Arc<WorkerLog>>,
    /// Numbers of the GPUs that are reserved for the replica.
    pub(crate) gpus: Vec<u32>,
    /// Set if the stage has `nodes`. Only the topology has the current run.
    pub(super) rank: Option<Rank>,
    /// Maximum memory of the process, in bytes.
    pub(crate) memory_limit: Option<u64>,
    pub(crate) drain_timeout: Duration,
}

impl Replica {
    pub(super) fn update(&self, change: impl FnOnce(&mut mosec_types::WorkerStatus)) {
        self.agent.board.update(self.pool.stage, self.id, change);
    }

    /// Adds a message to the log of the worker.
    pub(super) fn add_message(&self, text: &str) {
        if let Some(log) = &self.log {
            log.add_message(text);
        }
    }

    /// Writes a warning to the logs of the agent and of the worker. `text` follows the word "replica".
    pub(super) fn log_warning(&self, text: &str) {
        let pipeline = &self.pool.spec.name;
        let stage = self.pool.stage;
        tracing::warn!(%pipeline, %stage, name = self.stage.name, replica = %self.id, "replica {text}");
        self.add_message(text);
    }

    pub(super) fn metric_labels(&self) -> ReplicaLabels {
        [
            ("pipeline", self.pool.spec.name.to_string()),
            ("revision", self.pool.stage.revision.to_string()),
            ("stage", self.stage.name.clone()),
            ("replica", self.id.to_string()),
        ]
    }
}

/// Tokens that end a replica when they are cancelled.
#[derive(Clone)]
pub(crate) struct ShutdownTokens {
    /// The replica serves until its stage gets no more requests on this node, and then stops.
    pub(crate) stop: CancellationToken,
    /// The replica accepts no new requests after `stop`, because the stage has other replicas.
    pub(crate) hand_over: CancellationToken,
    /// The replica ends immediately. Its requests fail or are retried elsewhere. This also cancels `stop`.
    pub(super) evict: CancellationToken,
}

impl ShutdownTokens {
    pub(crate) fn new(evict: &CancellationToken) -> Self {
        Self {
            stop: evict.child_token(),
            hand_over: CancellationToken::new(),
            evict: evict.clone(),
        }
    }
}
