//! Updates a member's metrics, and stops the member if Raft has stopped.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mosec_scheduler::state::Model;
use mosec_telemetry::saturating_i64;
use openraft::error::Fatal;
use openraft::{BasicNode, RaftMetrics};
use prometheus::IntCounter;
use tokio_util::sync::CancellationToken;

use super::pipelines::PipelineStats;
use crate::leader::SharedLeaderState;
use crate::metrics::Metrics;
use crate::metrics::cluster_stats::{ActiveRollouts, ClusterStats};
use crate::metrics::health::Health;
use crate::raft::handle::RaftHandle;
use crate::raft::store::log_store::LogStore;
use crate::raft::{MemberId, StorageError};

/// Interval for updating metrics that no event updates.
const UPDATE_INTERVAL: Duration = Duration::from_secs(5);

/// Updates the metrics and detects when Raft has stopped.
pub(crate) struct Monitor {
    pub(crate) handle: RaftHandle,
    pub(crate) health: Health,
    pub(crate) leadership: Arc<SharedLeaderState>,
    pub(crate) metrics: Metrics,
    pub(crate) log: LogStore,
}

/// Values from the previous update of the metrics.
#[derive(Default)]
struct PreviousValues {
    lags: BTreeMap<u64, i64>,
    /// The rollouts that were unfinished at the last update. `None` if this member does not lead. A new leader
    /// does not count rollouts that ended earlier, because the previous leader has counted them.
    rollouts: Option<ActiveRollouts>,
}

impl Monitor {
    /// Returns the reason if Raft stops before `stop` is cancelled.
    pub(crate) async fn run(self, stop: CancellationToken) -> Result<(), String> {
        let mut raft = self.handle.raft.metrics();
        let mut model = self.handle.model.clone();
        let mut ticks = tokio::time::interval(UPDATE_INTERVAL);
        let mut previous = PreviousValues::default();
        loop {
            // Also update at each tick, because losing contact with the majority triggers no event. Clone the
            // metrics, because holding the lock would block Raft.
            let now = raft.borrow_and_update().clone();
            if let Err(fatal) = self.update(&now, &mut previous) {
                return if stop.is_cancelled() { Ok(()) } else { Err(fatal) };
            }
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                changed = raft.changed() => if changed.is_err() {
                    return if stop.is_cancelled() { Ok(()) } else { Err("its task has ended".into()) };
                },
                Ok(()) = model.changed() => self.count_rollouts(&model.borrow_and_update().clone(), &mut previous),
                _ = ticks.tick() => {
                    self.update_cluster_stats(&mut previous);
                    self.update_store_size().await;
                }
            }
        }
    }

    fn update(
        &self,
        raft: &RaftMetrics<MemberId, BasicNode>,
        previous: &mut PreviousValues,
    ) -> Result<(), String> {
        let metrics = &self.metrics;
        let index = |found: Option<u64>| saturating_i64(found.unwrap_or(0));
        // If this member is the leader but loses contact with the majority, Raft's metrics still list it as
        // the leader. `leading_term` also checks the contact.
        let leads = self.handle.leading_term().is_some();
        if leads {
            self.health.leader_contact.record_leader();
        }
        metrics.leader.set(leads.into());
        metrics.leader_known.set(self.health.knows_leader().into());
        metrics.term.set(index(Some(raft.current_term)));
        let (logged, applied) = (raft.last_log_index, raft.last_applied.map(|id| id.index));
        metrics.last_log.set(index(logged));
        metrics.last_applied.set(index(applied));
        metrics.apply_lag.set(lag(logged, applied));
        metrics.snapshot.set(index(raft.snapshot.map(|id| id.index)));
        metrics
            .members
            .set(saturating_i64(raft.membership_config.nodes().count()));
        let voters = || raft.membership_config.membership().voter_ids();
        metrics.voters.set(saturating_i64(voters().count()));
        metrics
            .voter
            .set(voters().any(|id| id == self.handle.member).into());
        let matched = raft.replication.iter().flatten();
        let others = matched.filter(|(member, _)| leads && **member != self.handle.member);
        let lags = others.map(|(member, matched)| (*member, lag(logged, matched.map(|id| id.index))));
        metrics.set_replication_lags(&mut previous.lags, lags.collect());
        let leases = self.leadership.read(|leader_state| leader_state.leases.len());
        // After contact with the majority is lost, the leader's memory still exists for a short time.
        let leases = leases.filter(|_| leads);
        increase_to(&metrics.leaderships, self.leadership.leaderships());
        metrics.leases.set(saturating_i64(leases.unwrap_or(0)));
        match leases {
            // Start immediately after gaining leadership, so that the first finished rollout is counted.
            Some(_) if previous.rollouts.is_none() => {
                let model = self.handle.model.borrow().clone();
                self.count_rollouts(&model, previous);
            }
            Some(_) => {}
            None => metrics.set_cluster_stats(None),
        }
        raft.running_state.clone().map_err(|fatal| failure_reason(&fatal))
    }

    /// Counts nodes, replicas and rollouts. Only called at intervals, because thousands of nodes may register
    /// in a short time.
    fn update_cluster_stats(&self, previous: &mut PreviousValues) {
        let model = self.handle.model.borrow().clone();
        let stats = self
            .leadership
            .read(|leader_state| ClusterStats::collect(&model, &leader_state.leases));
        self.metrics.set_cluster_stats(stats);
        let pipeline_stats = self
            .leadership
            .read(|leader_state| PipelineStats::collect(&model, leader_state));
        *self.metrics.pipeline_stats.lock() = pipeline_stats.unwrap_or_default();
        self.count_rollouts(&model, previous);
        increase_to(&self.metrics.leases_lost, self.leadership.expired_leases());
    }

    /// Counts the rollouts that have ended since the last call. The first call on a new leader counts none, and only
    /// records which rollouts are unfinished.
    fn count_rollouts(&self, model: &Model, previous: &mut PreviousValues) {
        if self.leadership.read(|_| ()).is_none() {
            previous.rollouts = None;
            return;
        }
        match &mut previous.rollouts {
            Some(active) => self.metrics.count_finished_rollouts(active.take_finished(model)),
            none => *none = Some(ActiveRollouts::new(model)),
        }
    }

    async fn update_store_size(&self) {
        let log = self.log.clone();
        match mosec_tasks::spawn_blocking(move || log.disk_bytes()).await {
            Ok(Ok(bytes)) => self.metrics.store_bytes.set(saturating_i64(bytes)),
            Ok(Err(error)) => tracing::warn!(%error, "failed to read the size of the log store"),
            Err(error) => tracing::warn!(%error, "failed to read the size of the log store"),
        }
    }
}

/// Increases the counter to `count`.
fn increase_to(counter: &IntCounter, count: u64) {
    counter.inc_by(count.saturating_sub(counter.get()));
}

/// Returns the number of entries between two log indexes, or zero if `reached` is not behind.
fn lag(end: Option<u64>, reached: Option<u64>) -> i64 {
    let count = |index: Option<u64>| index.map_or(0, |index| index.saturating_add(1));
    saturating_i64(count(end).saturating_sub(count(reached)))
}

fn failure_reason(fatal: &Fatal<MemberId>) -> String {
    match fatal {
        Fatal::StorageError(StorageError::IO { source }) => source.to_string(),
        other => other.to_string(),
    }
}
