//! Streams topology changes to clients such as gateways. Each member sends its own copy of the state, which
//! can be older than the leader's.

pub(crate) mod cache;

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use mosec_api::proto;
use mosec_telemetry::GaugeGuard;
use tokio::sync::watch::Receiver;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use self::cache::WatcherVersion;
use super::{Api, ReplyStream, forward};
use crate::access;

/// Interval at which an idle stream checks whether this member's state is still current.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a stream continues if this member has no contact with the leader, or an older topology than the caller.
/// After that, the stream ends and the caller must use another member.
const STALE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a stream of all changes since the caller's version, followed by each new change.
///
/// # Errors
///
/// Returns an error if this member has no cluster state yet.
pub(super) async fn follow(
    api: &Api,
    request: Request<proto::WatchTopologyRequest>,
) -> Result<Response<ReplyStream<proto::TopologyUpdate>>, Status> {
    let expiry = access::until_certificate_expires(access::caller(&request));
    let request = request.into_inner();
    if !api.handle.has_state() {
        // Do not send an empty topology: the caller would stop using the nodes and pipelines that other
        // members know.
        return Err(Status::unavailable("this member has no cluster state yet"));
    }
    let model = &api.model;
    let gauge = GaugeGuard::new(&api.metrics.watch_clients);
    // Each Raft log has its own history ID, and versions of different logs cannot be compared. Callers
    // without a history send zero.
    let history = model
        .borrow()
        .history
        .as_ref()
        .map_or(0, |history| history.id.get());
    let is_known = request.from_version > 0 && [0, history].contains(&request.history);
    let client_version = is_known.then_some(WatcherVersion::Reported {
        version: request.from_version,
        crc: request.from_crc,
    });
    // The caller may know that a change was made, so its first update must not wait for a pause of the cache.
    let current = model.borrow().clone();
    api.watch_cache.update(&current);
    let watcher = Watcher {
        api: api.clone(),
        changed: api.watch_cache.subscribe(),
        client_version,
        pending: VecDeque::new(),
        sent_members: request.wants_members.then(Vec::new),
        stale_since: None,
        _gauge: gauge,
    };
    let updates = stream::unfold(Some(watcher), |watcher| async {
        let mut watcher = watcher?;
        match watcher.next().await {
            Ok(update) => Some((Ok(update), Some(watcher))),
            Err(status) => Some((Err(status), None)),
        }
    });
    Ok(Response::new(Box::pin(updates.take_until(expiry))))
}

struct Watcher {
    api: Api,
    changed: Receiver<()>,
    /// Version that the caller has after it receives all updates in `pending`. `None` if the caller needs the whole
    /// topology.
    client_version: Option<WatcherVersion>,
    /// Updates that must be sent next. The watch cache limits their size.
    pending: VecDeque<proto::TopologyUpdate>,
    /// Member addresses that the caller has received. `None` if it did not request them.
    sent_members: Option<Vec<String>>,
    /// Time when a check first found no contact with the leader, or an older topology than the caller's. `None`
    /// if the last check found neither.
    stale_since: Option<Instant>,
    _gauge: GaugeGuard,
}

impl Watcher {
    async fn next(&mut self) -> Result<proto::TopologyUpdate, Status> {
        loop {
            if let Some(update) = self.pending.pop_front() {
                return Ok(update);
            }
            self.changed.mark_unchanged();
            self.pending = self.api.watch_cache.since(self.client_version).into();
            if let Some(last) = self.pending.back() {
                self.client_version = Some(WatcherVersion::Sent(last.version));
                continue;
            }
            let members = self.api.handle.peers.addresses();
            if let Some(sent_members) = self
                .sent_members
                .as_mut()
                .filter(|sent_members| **sent_members != members)
            {
                sent_members.clone_from(&members);
                return Ok(proto::TopologyUpdate {
                    version: self.client_version.map_or(0, WatcherVersion::version),
                    change: None,
                    members,
                });
            }
            let shutting_down = || Status::unavailable("shutting down");
            tokio::select! {
                () = self.api.shutdown.cancelled() => return Err(shutting_down()),
                changed = self.changed.changed() => changed.map_err(|_| shutting_down())?,
                () = mosec_tasks::tick(CHECK_INTERVAL) => {
                    if let Some(update) = self.check().await? {
                        return Ok(update);
                    }
                }
            }
        }
    }

    /// Checks whether this member can still serve the caller. Returns the whole topology if the caller has a
    /// version that the control plane has lost.
    ///
    /// # Errors
    ///
    /// Returns an error if the caller must use another member.
    async fn check(&mut self) -> Result<Option<proto::TopologyUpdate>, Status> {
        let version = self.client_version.map(WatcherVersion::version);
        let is_behind = version > Some(self.api.model.borrow().version);
        if !is_behind && self.api.handle.has_leader_contact() {
            self.stale_since = None;
            return Ok(None);
        }
        let since = *self.stale_since.get_or_insert_with(Instant::now);
        if since.elapsed() < STALE_TIMEOUT {
            return Ok(None);
        }
        if is_behind && self.api.handle.read_barrier().await.is_ok() {
            // This member is the leader and its state is up to date. The caller's version is newer, so the
            // control plane has lost it.
            let model = self.api.model.borrow().clone();
            tracing::warn!(
                theirs = version,
                ours = model.version,
                "client has a newer version than the leader; sending the whole topology"
            );
            self.api.watch_cache.update(&model);
            let full_update = self.api.watch_cache.full_update();
            self.client_version = Some(WatcherVersion::Sent(full_update.version));
            return Ok(Some(full_update));
        }
        Err(forward::not_leader(self.api.handle.leader().as_ref()))
    }
}
