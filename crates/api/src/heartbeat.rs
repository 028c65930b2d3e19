//! Registers a node and keeps its lease by sending heartbeats to the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use futures_util::future::BoxFuture;
use mosec_types::feature::Feature;
use mosec_types::load::LoadReport;
use mosec_types::peers::Peers;
use mosec_types::reach::Transport;
use mosec_types::topology::RunId;
use mosec_types::worker::TemplateStatus;
use mosec_types::{Capacity, Incarnation, NodeId, StageKey, Unreachable, WorkerStatus};
use rand::RngExt;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, Streaming};

use crate::calls::logs::LogRequest;
use crate::client::{ControlClient, ControlError, is_revoked, leader_hint};
use crate::generated::proto;
use crate::generated::proto::heartbeat_reply::Reply;

/// Time limit for a member's response, in heartbeat intervals. After this time, the next member is tried.
const TIMEOUT_INTERVALS: u32 = 3;
/// Minimum time between heartbeats when workers change state, so that one heartbeat reports many changes.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum size of all error texts in one heartbeat, so that the state of a thousand failing workers fits
/// into a message.
const MAX_ERRORS_BYTES: usize = 2 * 1024 * 1024;

/// Properties of a node that it registers with the control plane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registration {
    pub id: NodeId,
    pub incarnation: Incarnation,
    /// An earlier run that has certainly ended, so that the leader need not wait for its lease.
    pub ended: Option<Incarnation>,
    /// Address (`host:port`) at which gateways and other nodes connect to this node.
    pub address: String,
    pub labels: BTreeMap<String, String>,
    pub capacity: Capacity,
}

impl From<&Registration> for proto::RegisterNodeRequest {
    fn from(node: &Registration) -> Self {
        Self {
            id: node.id.to_string(),
            incarnation: node.incarnation.0,
            ended_incarnation: node.ended.map(|ended| ended.0),
            address: node.address.clone(),
            labels: node.labels.clone(),
            capacity: Some((&node.capacity).into()),
            build: Some(env!("CARGO_PKG_VERSION").to_owned()),
        }
    }
}

/// Content of a node's heartbeats, and channels that receive the content of the responses.
#[derive(Clone)]
pub struct Heartbeats {
    pub node: Registration,
    /// State of the node's workers. Changes are reported immediately.
    pub workers: watch::Receiver<Vec<WorkerStatus>>,
    /// Time between heartbeats.
    pub interval: Duration,
    /// Returns the nodes that this one cannot reach, up to [`MAX_UNREACHABLE`](mosec_types::reach::MAX_UNREACHABLE).
    pub unreachable: Arc<dyn Fn() -> Vec<Unreachable> + Send + Sync>,
    /// Nodes that respond on its links. Changes are reported immediately. `None` if they are unknown.
    pub linked: Option<watch::Receiver<Vec<(NodeId, Transport)>>>,
    pub load: Arc<dyn Fn() -> LoadReport + Send + Sync>,
    /// Receives requests for worker logs. Requests are dropped if the channel is full, because members repeat them.
    pub log_requests: mpsc::Sender<LogRequest>,
    /// Receives the time of the last acknowledged heartbeat. It is `None` until the first acknowledgement.
    pub acknowledged: watch::Sender<Option<Instant>>,
    /// Address (`host:port`) at which the agent serves its metrics.
    pub metrics_address: Option<String>,
    /// Whether the agent removes its node when it stops.
    pub leaves_on_stop: bool,
    pub preparations: Preparations,
    /// Receives the runs whose ranks on this node may stop, with each acknowledgement.
    pub finished_runs: watch::Sender<BTreeSet<RunId>>,
    /// The hundredths of each GPU, by its number, that stopping replicas still use.
    pub stopping_gpus: watch::Sender<BTreeMap<u32, u32>>,
    pub templates: watch::Sender<Vec<TemplateStatus>>,
    pub peers: Option<Arc<dyn PeerExchange>>,
}

/// Compares the replicas of a node with those of the others (ADR 77).
pub trait PeerExchange: Send + Sync {
    /// Returns the results of this node since the last call.
    fn report(&self) -> Vec<(StageKey, Peers)>;

    /// Receives the results of the other nodes.
    fn receive(&self, stage: StageKey, others: Peers);
}

/// The stages whose code, packages and model files a node gets before it has a replica of them.
#[derive(Clone, Default)]
pub struct Preparations {
    /// Receives the stages that the leader asks for.
    pub wanted: watch::Sender<BTreeSet<StageKey>>,
    pub results: watch::Sender<BTreeMap<StageKey, Result<(), String>>>,
    /// Describes the downloads of stages that have no result yet.
    pub downloads: watch::Sender<BTreeMap<StageKey, watch::Receiver<String>>>,
}

impl Preparations {
    fn report(&self) -> Vec<proto::PreparedStage> {
        let (results, downloads) = (self.results.borrow().clone(), self.downloads.borrow().clone());
        let entry = |stage: StageKey, error, progress| proto::PreparedStage {
            stage: Some(stage.into()),
            error,
            progress,
        };
        let finished = results
            .iter()
            .map(|(&stage, result)| entry(stage, result.clone().err(), None));
        let unfinished = downloads.iter().filter(|(stage, _)| !results.contains_key(stage));
        finished
            .chain(unfinished.map(|(&stage, text)| entry(stage, None, Some(text.borrow().clone()))))
            .collect()
    }
}

/// Permanent errors that end the heartbeats of a node.
#[derive(Debug, thiserror::Error)]
pub enum HeartbeatError {
    #[error("another agent runs as node {0}: give each agent its own name")]
    Replaced(NodeId),
    /// The other agent has sent a heartbeat since this one asked to register.
    #[error("another agent runs as node {0}: give each agent its own name")]
    Copy(NodeId),
    #[error("the control plane rejected node {node}")]
    Rejected { node: NodeId, source: ControlError },
}

/// Reason for the end of a heartbeat stream.
enum StreamEnd {
    /// The node must register first.
    NotRegistered,
    /// Another agent has registered with the same name.
    Replaced,
    /// The connection or the member failed.
    Failed(Status),
}

impl ControlClient {
    /// Registers a node. Returns the topology version that contains it.
    pub async fn register_node(&self, node: &Registration) -> Result<u64, ControlError> {
        let request = proto::RegisterNodeRequest::from(node);
        Ok(self.call(request).await?.version)
    }

    /// Registers the node and keeps its lease until `cancel` is cancelled. Switches to another member if one fails.
    ///
    /// # Errors
    ///
    /// Returns an error if the control plane rejects the node, or if another agent has registered with the same name.
    pub fn run_heartbeats(
        &self,
        heartbeats: Heartbeats,
        cancel: CancellationToken,
    ) -> BoxFuture<'_, Result<(), HeartbeatError>> {
        Box::pin(async move {
            tokio::select! {
                result = self.register_and_send(heartbeats) => result,
                () = cancel.cancelled() => Ok(()),
            }
        })
    }

    async fn register_and_send(&self, mut heartbeats: Heartbeats) -> Result<(), HeartbeatError> {
        let timeout = heartbeats.interval * TIMEOUT_INTERVALS;
        let mut members = self.member_selector();
        let mut registered = false;
        loop {
            if !registered {
                self.register(&heartbeats.node).await?;
                members = self.member_selector();
                registered = true;
            }
            members.update(self.member_addresses());
            let target = members.next();
            let started = Instant::now();
            let status = match self.send_heartbeats(&target, &mut heartbeats).await {
                Ok(never) => match never {},
                Err(StreamEnd::Replaced) => {
                    return Err(HeartbeatError::Replaced(heartbeats.node.id.clone()));
                }
                Err(StreamEnd::NotRegistered) => {
                    registered = false;
                    continue;
                }
                Err(StreamEnd::Failed(status)) => status,
            };
            // The registration then fails with the reason.
            registered &= !is_revoked(&status);
            // A stream that lasted longer is not a repeated failure, so the next pause is short.
            if started.elapsed() > timeout {
                members.record_success();
            }
            tracing::debug!(%target, %status, "the heartbeat stream ended");
            let leader = leader_hint(&status).filter(|address| self.is_valid_address(address));
            tokio::time::sleep(members.record_failure(leader)).await;
        }
    }

    /// Registers the node. Retries until the control plane is available.
    async fn register(&self, node: &Registration) -> Result<(), HeartbeatError> {
        loop {
            match self.register_node(node).await {
                Ok(version) => {
                    tracing::info!(node = %node.id, incarnation = %node.incarnation, version, "node registered");
                    return Ok(());
                }
                Err(ControlError::Rejected {
                    code: Code::Aborted, ..
                }) => {
                    return Err(HeartbeatError::Replaced(node.id.clone()));
                }
                Err(ControlError::Rejected {
                    code: Code::AlreadyExists,
                    ..
                }) => {
                    return Err(HeartbeatError::Copy(node.id.clone()));
                }
                Err(error @ ControlError::Unavailable { .. }) => {
                    tracing::warn!(%error, "cannot register the node; trying again")
                }
                Err(source) => {
                    return Err(HeartbeatError::Rejected {
                        node: node.id.clone(),
                        source,
                    });
                }
            }
        }
    }

    /// Sends heartbeats to the member `target` until the stream ends.
    async fn send_heartbeats(
        &self,
        target: &str,
        heartbeats: &mut Heartbeats,
    ) -> Result<std::convert::Infallible, StreamEnd> {
        let Heartbeats {
            node,
            workers,
            interval,
            unreachable,
            linked,
            load,
            log_requests,
            acknowledged,
            metrics_address,
            leaves_on_stop,
            preparations,
            finished_runs,
            stopping_gpus,
            templates,
            peers,
        } = heartbeats;
        let interval = *interval;
        let timeout = interval * TIMEOUT_INTERVALS;
        // The channel holds two heartbeats. If the member has read neither when the third is due, it is stuck.
        let (sender, receiver) = mpsc::channel(2);
        let mut service = self.service(target);
        let open = tokio::time::timeout(timeout, service.heartbeat(into_stream(receiver)));
        let mut seq = 0;
        let mut link_changes = linked.clone();
        let mut send = |workers: &mut watch::Receiver<Vec<WorkerStatus>>| {
            seq += 1;
            // The callbacks may read the workers too, so they must not run while these are borrowed.
            let (unreachable, load) = (unreachable(), load());
            let stopping_gpus = stopping_gpus.borrow().clone();
            let peers = peers.iter().flat_map(|it| it.report()).map(Into::into).collect();
            let request = proto::HeartbeatRequest {
                peers,
                linked: linked.as_ref().map(|it| it.borrow().as_slice().into()),
                prepares: true,
                prepared: preparations.report(),
                templates: templates.borrow().iter().map(Into::into).collect(),
                stopping_gpus,
                metrics_address: metrics_address.clone(),
                leaves_on_stop: *leaves_on_stop,
                ..heartbeat_request(node, seq, &workers.borrow_and_update(), &unreachable, &load)
            };
            sender
                .try_send(request)
                .map_err(|_| StreamEnd::Failed(Status::unavailable("the member does not read heartbeats")))
        };
        send(workers)?;
        let mut replies = match open.await {
            Ok(opened) => opened.map_err(StreamEnd::Failed)?.into_inner(),
            Err(_) => {
                return Err(StreamEnd::Failed(Status::deadline_exceeded(
                    "the member did not open the stream in time",
                )));
            }
        };
        let mut next_heartbeat = Instant::now() + with_jitter(interval);
        let mut earliest_heartbeat = Instant::now() + MIN_INTERVAL;
        let mut last_reply = Instant::now();
        let mut workers_can_change = true;
        loop {
            tokio::select! {
                reply = next_reply(&mut replies) => {
                    let ack = reply?;
                    last_reply = Instant::now();
                    acknowledged.send_replace(Some(last_reply));
                    tracing::trace!(acknowledged = ack.seq, "heartbeat acknowledged");
                    let stages = ack.prepare.into_iter().filter_map(proto::StageRef::to_key);
                    preparations.wanted.send_replace(stages.collect());
                    let runs = ack.finished_runs.into_iter().filter_map(|run| run.try_into().ok());
                    finished_runs.send_replace(runs.collect());
                    if let Some(peers) = &peers {
                        for (stage, others) in ack.peers.into_iter().filter_map(proto::StagePeers::parse) {
                            peers.receive(stage, others);
                        }
                    }
                    for wanted in ack.logs {
                        let member = target.to_owned();
                        let _ = log_requests.try_send(LogRequest { member, wanted });
                    }
                }
                () = sleep_until(next_heartbeat) => {
                    if last_reply.elapsed() > timeout {
                        let status = Status::deadline_exceeded("the member does not respond to heartbeats");
                        return Err(StreamEnd::Failed(status));
                    }
                    send(workers)?;
                    next_heartbeat = Instant::now() + with_jitter(interval);
                    earliest_heartbeat = Instant::now() + MIN_INTERVAL;
                }
                Some(()) = async { link_changes.as_mut()?.changed().await.ok() } => {
                    next_heartbeat = next_heartbeat.min(earliest_heartbeat);
                }
                changed = workers.changed(), if workers_can_change => match changed {
                    Ok(()) => next_heartbeat = next_heartbeat.min(earliest_heartbeat),
                    // The sender was dropped. Heartbeats continue with the last known state.
                    Err(_) => workers_can_change = false,
                },
            }
        }
    }
}

/// Returns the next acknowledgement.
///
/// # Errors
///
/// Returns the reason if the stream ended.
async fn next_reply(
    replies: &mut Streaming<proto::HeartbeatReply>,
) -> Result<proto::HeartbeatAck, StreamEnd> {
    let message = replies.message().await.map_err(StreamEnd::Failed)?;
    let message = message.ok_or_else(|| StreamEnd::Failed(Status::unavailable("the stream ended")))?;
    match message.reply {
        Some(Reply::Ack(ack)) => Ok(ack),
        Some(Reply::Redirect(redirect)) => Err(StreamEnd::Failed(not_leader(redirect))),
        Some(Reply::Refused(refusal)) => match proto::HeartbeatRefusal::try_from(refusal) {
            Ok(proto::HeartbeatRefusal::NotRegistered) => Err(StreamEnd::NotRegistered),
            Ok(proto::HeartbeatRefusal::StaleIncarnation) => Err(StreamEnd::Replaced),
            _ => Err(StreamEnd::Failed(Status::unimplemented(format!(
                "unknown reason {refusal} for a rejected heartbeat"
            )))),
        },
        None => Err(StreamEnd::Failed(Status::unimplemented(
            "unknown type of heartbeat response",
        ))),
    }
}

/// Converts a redirect to the error that other calls return in this case.
fn not_leader(redirect: proto::LeaderRedirect) -> Status {
    let mut status = Status::unavailable("the member is not the leader");
    if let Some(Ok(address)) = redirect.leader.map(|leader| leader.address.parse()) {
        status
            .metadata_mut()
            .insert(crate::constants::LEADER_KEY, address);
    }
    status
}

fn heartbeat_request(
    node: &Registration,
    seq: u64,
    workers: &[WorkerStatus],
    unreachable: &[Unreachable],
    load: &LoadReport,
) -> proto::HeartbeatRequest {
    let mut remaining_bytes = MAX_ERRORS_BYTES;
    let convert = |worker: &WorkerStatus| {
        let mut message = proto::WorkerStatus::from(worker);
        let length = message.last_error.as_ref().map_or(0, String::len);
        match remaining_bytes.checked_sub(length) {
            Some(rest) => remaining_bytes = rest,
            None => message.last_error = Some("(omitted: too many errors in one report)".into()),
        }
        message
    };
    let workers = workers.iter().map(convert).collect();
    proto::HeartbeatRequest {
        node: node.id.to_string(),
        incarnation: node.incarnation.0,
        seq,
        workers,
        unreachable: unreachable.iter().map(Into::into).collect(),
        features: Feature::names_of_build(),
        load: Some(load.into()),
        ..Default::default()
    }
}

/// Changes an interval by up to 10%, so that nodes that started together do not send their heartbeats together.
fn with_jitter(interval: Duration) -> Duration {
    interval.mul_f64(rand::rng().random_range(0.9..1.1))
}

fn into_stream<T: Send + 'static>(receiver: mpsc::Receiver<T>) -> impl Stream<Item = T> + Send + 'static {
    futures_util::stream::unfold(receiver, |mut receiver| async {
        receiver.recv().await.map(|item| (item, receiver))
    })
}
