//! The loop that proposes the leader's decisions. It runs on every member, but only acts on the leader.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mosec_scheduler::reconcile::LeaderState;
use mosec_scheduler::reports::lease::LeaseTiming;
use mosec_scheduler::state::{Command, Model, Reply};
use mosec_types::topology::{NodeHealth, Phase};
use mosec_types::worker::without_traceback;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::SharedLeaderState;
use crate::raft::handle::RaftHandle;

/// Interval for decisions that depend only on time. A tenth of the shortest lease is precise enough.
const TICK: Duration = Duration::from_millis(250);

/// The leader's control loop.
pub(crate) struct Reconciler {
    pub(crate) handle: RaftHandle,
    pub(crate) model: watch::Receiver<Arc<Model>>,
    pub(crate) leadership: Arc<SharedLeaderState>,
    pub(crate) timing: LeaseTiming,
}

impl Reconciler {
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut metrics = self.handle.raft.server_metrics();
        loop {
            metrics.mark_unchanged();
            if self.update_leadership().await {
                self.reconcile().await;
            }
            tokio::select! {
                () = stop.cancelled() => break,
                changed = metrics.changed() => if changed.is_err() { break },
                changed = self.model.changed() => if changed.is_err() { break },
                () = self.leadership.wake.notified() => {}
                () = mosec_tasks::tick(TICK) => {}
            }
        }
        *self.leadership.leader_state.lock() = None;
    }

    /// Updates the leader's memory after a change of leadership. Returns whether this member leads.
    async fn update_leadership(&mut self) -> bool {
        let Some(term) = self.handle.leading_term() else {
            if self.leadership.leader_state.lock().take().is_some() {
                tracing::info!("leadership lost");
            }
            return false;
        };
        if self.leadership.read(LeaderState::term) == Some(term) {
            return true;
        }
        // The local state may not contain all entries committed by earlier leaders.
        if let Err(error) = self.handle.read_barrier().await {
            tracing::debug!(%error, "leadership is not confirmed yet");
            return false;
        }
        let model = self.model.borrow().clone();
        self.leadership.leaderships.fetch_add(1, Ordering::Relaxed);
        *self.leadership.leader_state.lock() =
            Some(LeaderState::begin(term, self.timing, &model, Instant::now()));
        tracing::info!(term, "leadership gained");
        true
    }

    /// Proposes commands until there is nothing left to do.
    async fn reconcile(&mut self) {
        loop {
            let model = self.model.borrow_and_update().clone();
            let commands = match self.leadership.leader_state.lock().as_mut() {
                Some(leader_state) => leader_state.decide(&model, Instant::now()),
                None => return,
            };
            if commands.is_empty() {
                return;
            }
            for command in commands {
                if !self.propose(command).await {
                    return;
                }
            }
        }
    }

    /// Proposes one command. Returns false if further proposals would fail.
    async fn propose(&self, mut command: Command) -> bool {
        if let Command::Autoscale { decision, .. } = &mut command {
            decision.at_unix_ms = mosec_telemetry::now_unix_ms();
        }
        log_command(&command);
        let is_lease_expiry = self.is_lease_expiry(&command);
        let is_gateway_list = matches!(command, Command::RecordGateways { .. });
        match self.handle.propose(command.into()).await {
            Ok(Reply::Refused(refusal)) => {
                tracing::debug!(%refusal, "command rejected because the state has changed");
                true
            }
            Ok(reply) => {
                if is_lease_expiry && matches!(reply, Reply::Done { .. }) {
                    self.leadership.expired_leases.fetch_add(1, Ordering::Relaxed);
                }
                true
            }
            // This is normal if a whole cluster stops, because its gateways leave just before the members.
            Err(error) if is_gateway_list => {
                tracing::debug!(%error, "failed to record the gateways");
                false
            }
            Err(error) => {
                tracing::warn!(%error, "failed to log a command");
                false
            }
        }
    }

    /// Returns whether the command marks the expiry of a lease, and not a later step such as suspect to down.
    fn is_lease_expiry(&self, command: &Command) -> bool {
        let Command::MarkNode { node, health, .. } = command else {
            return false;
        };
        let model = self.model.borrow();
        let was_up = model
            .nodes
            .get(node)
            .is_some_and(|node| node.health == NodeHealth::Up);
        was_up && *health != NodeHealth::Up
    }
}

fn log_command(command: &Command) {
    match command {
        Command::BeginHistory { id } => tracing::info!(%id, "new cluster history"),
        Command::MarkNode {
            node,
            incarnation,
            health,
        } => {
            tracing::info!(%node, %incarnation, health = health.name(), "node health changed");
        }
        Command::ForgetNode { node, .. } => {
            tracing::info!(%node, "removing a node that has been down for a long time")
        }
        Command::Leave { node, .. } => {
            tracing::info!(%node, "removing a node whose agent ended while it was leaving")
        }
        Command::SetPlacement { revision, .. } => tracing::info!(%revision, "placing replicas"),
        Command::SetPhase {
            revision,
            phase: Phase::Failed { reason },
        } => {
            // The agents log the tracebacks.
            tracing::warn!(%revision, reason = &*without_traceback(reason), "revision failed");
        }
        Command::Autoscale { decision, .. } => {
            let (activity, reason) = (decision.activity.name(), without_traceback(&decision.reason));
            tracing::info!(revision = %decision.revision, activity, replicas = ?decision.replicas, reason = &*reason, "scaling");
        }
        Command::Advance { revision, step, .. } => {
            let (phase, weight) = (step.phase.name(), step.weight);
            tracing::info!(%revision, phase, weight, replicas = ?step.replicas, serving_replicas = ?step.predecessor, "rollout continues");
        }
        Command::SetPhase { revision, phase } => {
            tracing::info!(%revision, phase = phase.name(), "revision phase changed")
        }
        _ => {}
    }
}
