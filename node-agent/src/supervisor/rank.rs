//! The parts of a start and of an end that only a rank of a replica on several nodes has (ADR 110).
//!
//! An agent never starts a rank on its own. It reports that the rank waits, and starts it when the topology has a new run for
//! its group. It kills the rank when that run has disappeared.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use mosec_types::topology::{Deployment, MAX_PAUSE, NodeHealth, Placement, RunId, RunPhase};
use mosec_types::{NodeId, RankState, StartPhase, Topology};
use serde::Serialize;

use super::progress::StartReport;
use super::replica::Replica;
use crate::pool::worker::Worker;

/// Time for which requests wait for the other ranks. After a failure, these usually need only a second or two to clean up.
const MAX_REQUEST_WAIT: Duration = Duration::from_secs(5);

/// The run in which a process takes part. `RankSpec` in `_spec.py` has its serialized form.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Membership {
    pub(super) number: u32,
    /// The host of rank 0.
    leader: String,
    leader_port: u16,
    #[serde(skip)]
    pub(super) run: RunId,
    /// The nodes of all ranks, in their order.
    #[serde(skip)]
    nodes: Vec<NodeId>,
}

impl Membership {
    fn of(topology: &Topology, deployment: &Deployment, own: &Placement) -> Option<Self> {
        let mut group = Vec::from_iter(own.group_in(&deployment.placements));
        group.sort_by_key(|at| at.rank);
        let leader = topology.node(&group.first()?.node)?;
        let run = own.run()?.id;
        Some(Self {
            number: own.rank?.number,
            leader: mosec_api::host_of(&leader.address)
                .trim_matches(['[', ']'])
                .into(),
            leader_port: run.port,
            run,
            nodes: group.iter().map(|at| at.node.clone()).collect(),
        })
    }

    fn describe(&self) -> String {
        let nodes = Vec::from_iter(self.nodes.iter().map(NodeId::as_str)).join(", ");
        format!(
            "the ranks on the nodes {nodes} meet at port {} of {}",
            self.leader_port, self.leader
        )
    }

    /// Adds the most common cause to the error of a rank that has not become ready.
    pub(super) fn explain_failed_start(&self, error: &str) -> String {
        format!(
            "{error}; {}: if they wait for each other, let these nodes connect on all TCP ports",
            self.describe()
        )
    }

    fn lost_node(&self, topology: &Topology) -> Option<&NodeId> {
        let is_lost = |id: &&NodeId| {
            topology
                .node(id)
                .is_none_or(|node| node.health == NodeHealth::Down)
        };
        self.nodes.iter().find(is_lost)
    }
}

impl Replica {
    /// Returns whether this is a whole replica, or rank 0 of one.
    pub(super) fn gets_requests(&self) -> bool {
        self.rank.is_none_or(|rank| rank.number == 0)
    }

    /// Returns the placement of this rank, unless its group has been removed.
    fn find_placement<'t>(&self, topology: &'t Topology) -> Option<(&'t Deployment, &'t Placement)> {
        let deployment = topology.deployment(self.pool.stage.revision)?;
        let own = deployment.placement(self.pool.stage.stage, self.id, &self.agent.config.node)?;
        (own.rank?.group == self.rank?.group).then_some((deployment, own))
    }

    /// Waits until `find` returns a value for the current topology.
    async fn wait_for_topology<T>(&self, mut find: impl FnMut(&Topology) -> Option<T>) -> T {
        let mut changes = self.shared.topology.clone();
        loop {
            let topology = changes.borrow_and_update().clone();
            if let Some(found) = find(&topology) {
                return found;
            }
            if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Waits until all ranks of the group can start. Returns `None` at once if the stage has no `nodes`.
    pub(super) async fn join_group(&self, report: &StartReport<'_>) -> Option<Membership> {
        self.rank?;
        let join = async {
            // The other ranks of a run that already exists have met an earlier process of this one.
            let has_no_run =
                |topology: &Topology| self.find_placement(topology)?.1.run().is_none().then_some(());
            self.wait_for_topology(has_no_run).await;
            self.update(|status| status.rank = Some(RankState::Waiting));
            self.wait_for_topology(|topology| {
                let (deployment, own) = self.find_placement(topology)?;
                Membership::of(topology, deployment, own)
            })
            .await
        };
        let line = || "waits until the other ranks can start".to_owned();
        let mut join = std::pin::pin!(report.during_with_line(join, || StartPhase::Waiting, line));
        let member = match tokio::time::timeout(MAX_REQUEST_WAIT, &mut join).await {
            Ok(member) => member,
            // Another node or the control plane may be down, so requests have to use other replicas.
            Err(_) => {
                let was_awaited = self.pool.stop_waiting_for(self.id);
                let member = join.await;
                if was_awaited {
                    self.pool.resume_waiting_for(self.id);
                }
                member
            }
        };
        let Membership { number, run, .. } = member;
        self.update(|status| status.rank = Some(RankState::Running { number, run }));
        self.add_message(&format!("is rank {number}; {}", member.describe()));
        Some(member)
    }

    /// Runs while a process starts. Lets the suspects of the last crash use another replica before they expire.
    ///
    /// They may be innocent, because rank 0 of vLLM can exit before the rank that has lost its worker.
    pub(super) async fn limit_wait_of_suspects(&self) -> Infallible {
        if self.rank.is_some_and(|rank| rank.number == 0) {
            tokio::time::sleep(self.stage.timeout / 2).await;
            self.wait_for_topology(|topology| {
                let (deployment, own) = self.find_placement(topology)?;
                has_working_group(topology, deployment, own).then_some(())
            })
            .await;
            self.pool.return_suspects();
        }
        std::future::pending().await
    }

    /// Reports that this rank has no process, so that the others end.
    pub(super) fn leave_group(&self) {
        if self.rank.is_some() {
            self.update(|status| status.rank = None);
        }
    }

    /// Waits until the process cannot work any more because of another rank, and returns the reason.
    pub(super) async fn wait_until_group_breaks(&self, member: Option<&Membership>) -> String {
        let Some(member) = member else {
            return std::future::pending().await;
        };
        self.wait_for_topology(|topology| match self.find_placement(topology) {
            Some((_, own)) if own.run().is_some_and(|run| run.id == member.run) => None,
            Some(_) => Some("another rank has ended".to_owned()),
            // A group that is removed for another reason finishes its requests.
            None => Some(format!("node {} is down", member.lost_node(topology)?)),
        })
        .await
    }

    fn phase(&self, topology: &Topology) -> Option<RunPhase> {
        Some(self.find_placement(topology)?.1.run()?.phase)
    }

    /// Waits until rank 0 is ready, because the other ranks have no health check.
    pub(super) async fn wait_for_first_rank(&self) {
        let is_ready =
            |topology: &Topology| self.phase(topology).filter(|&phase| phase != RunPhase::Starting);
        self.wait_for_topology(is_ready).await;
    }

    /// Waits until rank 0 has to finish its requests, because the agent of another rank is stopping.
    ///
    /// In the meantime, takes rank 0 out of its pool while it should step aside.
    pub(super) async fn wait_until_group_stops(&self, worker: &Arc<Worker>) {
        if self.rank.is_none_or(|rank| rank.number > 0) {
            return std::future::pending().await;
        }
        self.wait_for_topology(|topology| {
            let (deployment, own) = self.find_placement(topology)?;
            let pauses = should_step_aside(topology, deployment, own);
            match (worker.is_paused.send_replace(pauses), pauses) {
                (false, true) => {
                    self.log_warning("gets no new requests, because the node of another rank is silent");
                    self.pool.pause_worker(worker);
                }
                (true, false) if !worker.refused.is_cancelled() => self.pool.add_worker(worker.clone()),
                _ => {}
            }
            (own.run()?.phase == RunPhase::Stopping).then_some(())
        })
        .await;
    }

    /// Waits until rank 0 has finished its requests, or until the control plane, which reports that, has been silent for long.
    pub(super) async fn wait_until_run_finishes(&self, run: RunId, time_limit: Duration) {
        let mut finished = self.agent.finished_runs.subscribe();
        let wait = async {
            while let Ok(Ok(())) = tokio::time::timeout(MAX_PAUSE, finished.changed()).await {
                if finished.borrow_and_update().contains(&run) {
                    break;
                }
            }
        };
        // After this time, rank 0 has given up its requests.
        let _ = tokio::time::timeout(time_limit, wait).await;
    }
}

/// Returns whether another node of the group is silent, while the stage has a group without such a node.
///
/// Requests hang if a rank has disappeared. But the node may only lack the control plane, so the last group keeps serving.
fn should_step_aside(topology: &Topology, deployment: &Deployment, own: &Placement) -> bool {
    own.group_in(&deployment.placements)
        .any(|at| at != own && !is_up(topology, at))
        && has_working_group(topology, deployment, own)
}

/// Returns whether the stage of `own` has a group that serves, and whose nodes are all up.
fn has_working_group(topology: &Topology, deployment: &Deployment, own: &Placement) -> bool {
    let works =
        |at: &Placement| is_up(topology, at) && at.run().is_some_and(|run| run.phase == RunPhase::Serving);
    let mut groups = deployment.request_targets().filter(|at| at.stage == own.stage);
    groups.any(|at| at.group_in(&deployment.placements).all(works))
}

fn is_up(topology: &Topology, placement: &Placement) -> bool {
    topology
        .node(&placement.node)
        .is_some_and(|node| node.health == NodeHealth::Up)
}
