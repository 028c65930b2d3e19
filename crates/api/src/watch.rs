//! Watches the cluster's topology, and switches to another member if one fails.
//!
//! A control plane that has lost its disks has a new history and an empty topology. Gateways and agents keep their
//! current topology until an operator accepts the new history. Until then they report their current history to the
//! control plane.

use std::sync::Arc;
use std::time::Duration;

use mosec_types::Topology;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Code, Status};

use crate::checksum::topology_checksum;
use crate::client::{ControlClient, is_revoked, leader_hint};
use crate::convert;
use crate::generated::proto;
use crate::generated::proto::topology_update::Change;

/// Time limit for a member to open the stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between reports while the control plane has a different history.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Time limit for a report. The stream is not read during this time.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The topology that this process uses, and the current one of the control plane.
struct WatchedTopology<'a> {
    /// The topology that this process uses.
    published: &'a watch::Sender<Arc<Topology>>,
    /// The control plane's topology. It is not published while an operator must still accept its history.
    offered: Arc<Topology>,
    /// Set while this process waits for an operator to accept the control plane's history.
    pending: Option<PendingAcceptance>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PendingAcceptance {
    /// Whether the leader has requested the published topology.
    wants_topology: bool,
}

impl WatchedTopology<'_> {
    /// Publishes a new topology of the control plane, unless an operator must accept its history first.
    fn update(&mut self, topology: Topology) {
        self.offered = Arc::new(topology);
        let current = self.published.borrow().clone();
        if current.may_be_replaced_by(&self.offered) {
            if self.pending.take().is_some() {
                tracing::info!("the new history of the control plane was accepted");
            }
            self.published.send_replace(self.offered.clone());
        } else if self.pending.is_none() && self.offered.history.is_some() {
            let id = |topology: &Topology| topology.history.as_ref().map(|history| history.id.to_string());
            tracing::warn!(
                followed = id(&current),
                offered = id(&self.offered),
                "the control plane has a different history, for example because it lost its disks: this process keeps its current \
                 topology until you run `mosectl cluster accept`"
            );
            self.pending = Some(PendingAcceptance {
                wants_topology: false,
            });
        }
    }
}

impl ControlClient {
    /// Returns a receiver for the current topology.
    ///
    /// Its first value is `initial`: the topology that an earlier run of the process saved, or an empty one. A task on
    /// `tasks` updates it until `cancel` is cancelled or all receivers are dropped. While the control plane is
    /// unavailable, the value does not change.
    ///
    /// The identity of this client follows the trust in the topology, and so do all connections that use it.
    pub fn watch_topology(
        &self,
        initial: Topology,
        tasks: &TaskTracker,
        cancel: CancellationToken,
    ) -> watch::Receiver<Arc<Topology>> {
        self.follow_trust(&initial);
        let (sender, receiver) = watch::channel(Arc::new(initial));
        let client = self.clone();
        tasks.spawn(async move {
            tokio::select! {
                () = client.watch_members(&sender) => {}
                () = sender.closed() => {}
                () = cancel.cancelled() => {}
            }
        });
        receiver
    }

    fn follow_trust(&self, topology: &Topology) {
        if let Some(identity) = self.identity() {
            identity.set_trust(&topology.trust);
        }
    }

    /// Watches the topology at one member until the stream ends, then continues at the next member. Never returns.
    async fn watch_members(&self, published: &watch::Sender<Arc<Topology>>) {
        let mut members = self.member_selector();
        let (mut can_use_delta, mut has_reported_revocation) = (true, false);
        let mut watched = WatchedTopology {
            published,
            offered: published.borrow().clone(),
            pending: None,
        };
        loop {
            members.update(self.member_addresses());
            let target = members.next();
            let before = watched.offered.clone();
            let status = match self.watch_member(&target, &mut watched, can_use_delta).await {
                Ok(()) => Status::unavailable("the stream ended"),
                Err(status) => status,
            };
            if !Arc::ptr_eq(&before, &watched.offered) {
                members.record_success();
            }
            // If a change could not be applied, the next stream must start with the whole topology.
            can_use_delta = status.code() != Code::DataLoss;
            tracing::debug!(%target, %status, "the topology stream ended");
            if is_revoked(&status) && !std::mem::replace(&mut has_reported_revocation, true) {
                tracing::error!("{}", status.message());
            }
            let leader = leader_hint(&status).filter(|address| self.is_valid_address(address));
            tokio::time::sleep(members.record_failure(leader)).await;
        }
    }

    /// Watches the topology at the member `target` until the stream ends.
    ///
    /// If `can_use_delta` is true, only requests the changes since the last received topology. The member still sends
    /// the whole topology if it no longer has these changes. If `can_use_delta` is false, requests the whole topology.
    async fn watch_member(
        &self,
        target: &str,
        watched: &mut WatchedTopology<'_>,
        can_use_delta: bool,
    ) -> Result<(), Status> {
        let mut service = self.service(target);
        let last_received = watched.offered.clone();
        let request = proto::WatchTopologyRequest {
            from_version: last_received.version,
            from_crc: can_use_delta.then(|| topology_checksum(&last_received)),
            wants_members: true,
            history: last_received
                .history
                .as_ref()
                .map_or(0, |history| history.id.get()),
        };
        let open = tokio::time::timeout(OPEN_TIMEOUT, service.watch_topology(request));
        let opened = open
            .await
            .map_err(|_| Status::deadline_exceeded("the member did not open the stream in time"))?;
        let mut updates = opened?.into_inner();
        let mut next_report = Instant::now();
        loop {
            let update = tokio::select! {
                update = updates.message() => update?,
                () = sleep_until(next_report), if watched.pending.is_some() => {
                    let pause = self.report_history(watched).await;
                    next_report = Instant::now() + pause;
                    continue;
                }
            };
            let Some(update) = update else { return Ok(()) };
            let topology = match update.change {
                Some(Change::Full(full)) => {
                    Topology::try_from(full).map_err(|error| Status::data_loss(error.to_string()))?
                }
                Some(Change::Delta(delta)) => {
                    let delta = convert::delta_from_proto(update.version, delta);
                    let delta = delta.map_err(|error| Status::data_loss(error.to_string()))?;
                    let mut topology = Topology::clone(&watched.offered);
                    topology
                        .apply(delta)
                        .map_err(|error| Status::data_loss(error.to_string()))?;
                    topology
                }
                None if !update.members.is_empty() => {
                    self.update_members(update.members);
                    // The task needs no owner, because it has a time limit.
                    mosec_tasks::spawn(self.clone().detect_forwarding(target.to_owned()));
                    continue;
                }
                None => {
                    let version = update.version;
                    let problem = format!("unknown type of topology update at version {version}");
                    return Err(Status::unimplemented(problem));
                }
            };
            watched.update(topology);
            self.follow_trust(&watched.published.borrow());
        }
    }

    /// Reports the history that this process follows, and its topology if the leader has requested it.
    /// Returns the time until the next report.
    async fn report_history(&self, watched: &mut WatchedTopology<'_>) -> Duration {
        let topology = watched.published.borrow().clone();
        let (Some(PendingAcceptance { wants_topology }), Some(history)) =
            (watched.pending, &topology.history)
        else {
            return REPORT_INTERVAL;
        };
        let request = proto::ReportHistoryRequest {
            process: self.name().to_owned(),
            history: history.id.get(),
            version: topology.version,
            topology: wants_topology.then(|| (&*topology).into()),
            from: String::new(),
        };
        let limits = (REPORT_TIMEOUT, REPORT_TIMEOUT);
        match self.call_within(limits, request).await {
            Ok(response) => {
                watched.pending = Some(PendingAcceptance {
                    wants_topology: response.wants_topology,
                });
                if response.wants_topology && !wants_topology {
                    return Duration::ZERO;
                }
            }
            Err(error) => tracing::debug!(%error, "cannot report the history"),
        }
        REPORT_INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use mosec_types::{ClusterHistory, HistoryId};

    use super::*;

    fn topology(version: u64, history: u64, replaces: &[u64]) -> Topology {
        let id = |number: &u64| HistoryId::new(*number).unwrap();
        let history = ClusterHistory {
            id: id(&history),
            replaces: replaces.iter().map(id).collect(),
            restored: false,
        };
        Topology {
            version,
            history: Some(history),
            ..Topology::default()
        }
    }

    #[test]
    fn another_history_is_published_after_it_is_accepted() {
        let (published, _) = watch::channel(Arc::new(topology(500, 1, &[])));
        let mut watched = WatchedTopology {
            published: &published,
            offered: published.borrow().clone(),
            pending: None,
        };
        // The control plane has no history yet, so there is nothing to accept.
        watched.update(Topology::default());
        assert_eq!((published.borrow().version, watched.pending), (500, None));
        watched.update(topology(3, 2, &[]));
        assert!(published.borrow().version == 500 && watched.pending.is_some());
        assert_eq!(
            watched.offered.version, 3,
            "later changes must apply to the control plane's topology"
        );
        watched.update(topology(9, 2, &[1]));
        assert_eq!((published.borrow().version, watched.pending), (9, None));
    }
}
