//! The public gRPC service.
//!
//! Every member accepts calls and forwards those that need the leader, at most once ([`forward`]). Heartbeats
//! are redirected instead, because they are frequent and use a stream.

pub(crate) mod cluster;
pub(crate) mod credentials;
mod forward;
mod logs;
pub(crate) mod pipelines;
mod read_timeout;
pub(crate) mod reports;
mod watch;

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::{Stream, StreamExt as _};
use mosec_types::resources::MAX_GPUS;
use mosec_types::{Capacity, Incarnation, NodeId, PipelineName};
use mosec_wire::control::port_of;
use mosec_wire::control::proto::{self, control_plane_server};
use tokio::sync::{Semaphore, watch as channel};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use self::cluster::members::MissingBundles;
use crate::access;
use crate::access::cert_issuer::CertificateIssuer;
use crate::api::logs::relay::Relay;
use crate::api::watch::cache::WatchCache;
use crate::bundles::Bundles;
use crate::metrics::Metrics;
use crate::raft::handle::{ProposeError, RaftHandle};
use crate::raft::members::MembershipChanger;
use crate::raft::transport::network::Network;
use crate::reconcile::SharedLeaderState;
use crate::state::{Command, Dedup, Model, Origin, Proposal, Refusal, Reply};

/// Maximum length of the client name in a deduplication ID. Limits the size of the state.
const MAX_CLIENT_BYTES: usize = 64;
/// Maximum length of the reason why a GPU is unusable.
const MAX_GPU_REASON_BYTES: usize = 256;
/// Maximum length of a GPU's model name.
const MAX_MODEL_BYTES: usize = 256;
/// Maximum total length of a node's address, build and labels.
const MAX_NODE_BYTES: usize = 16 * 1024;

/// State shared by all API calls. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) cluster_id: String,
    pub(crate) handle: RaftHandle,
    pub(crate) model: channel::Receiver<Arc<Model>>,
    pub(crate) leadership: Arc<SharedLeaderState>,
    pub(crate) watch_cache: Arc<WatchCache>,
    pub(crate) healthy_deadline: Duration,
    /// Issues certificates. `None` on members without the key of the certificate authority.
    pub(crate) cert_issuer: Option<CertificateIssuer>,
    /// Limits concurrent joins.
    pub(crate) join_permits: Arc<Semaphore>,
    pub(crate) bundles: Bundles,
    pub(crate) members: MembershipChanger<Network, MissingBundles>,
    /// Open requests for worker logs.
    pub(crate) relay: Relay,
    pub(crate) metrics: Metrics,
    /// Cancelled at shutdown to end all streams.
    pub(crate) shutdown: CancellationToken,
}

type ReplyStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl control_plane_server::ControlPlane for Api {
    async fn register_node(
        &self,
        request: Request<proto::RegisterNodeRequest>,
    ) -> Result<Response<proto::RegisterNodeResponse>, Status> {
        let allowed_node = access::allowed_node(&request);
        let command = parse_registration(request.get_ref())?;
        if let Command::RegisterNode { id, .. } = &command {
            access::check_node(allowed_node.as_ref(), id)?;
        }
        match self.handle.register(command).await {
            Err(ProposeError::NotLeader { leader }) => {
                let send =
                    |mut client: forward::Client, request| async move { client.register_node(request).await };
                self.forward(leader, request, send).await
            }
            reply => match check_reply(reply)? {
                Reply::Done { version } => Ok(Response::new(proto::RegisterNodeResponse { version })),
                other => Err(unexpected_reply(&other)),
            },
        }
    }

    type HeartbeatStream = ReplyStream<proto::HeartbeatReply>;

    async fn heartbeat(
        &self,
        request: Request<Streaming<proto::HeartbeatRequest>>,
    ) -> Result<Response<Self::HeartbeatStream>, Status> {
        let allowed_node = access::allowed_node(&request);
        let expiry = access::until_certificate_expires(access::caller(&request));
        let replies = reports::heartbeat::respond(self.clone(), allowed_node, request.into_inner());
        Ok(Response::new(Box::pin(replies.take_until(expiry))))
    }

    async fn deploy(
        &self,
        request: Request<proto::DeployRequest>,
    ) -> Result<Response<proto::DeployResponse>, Status> {
        pipelines::revisions::deploy(self, request).await
    }

    async fn rollback(
        &self,
        request: Request<proto::RollbackRequest>,
    ) -> Result<Response<proto::DeployResponse>, Status> {
        pipelines::revisions::rollback(self, request).await
    }

    async fn history(
        &self,
        request: Request<proto::HistoryRequest>,
    ) -> Result<Response<proto::HistoryResponse>, Status> {
        pipelines::revisions::history(self, request).await
    }

    async fn delete(
        &self,
        mut request: Request<proto::DeleteRequest>,
    ) -> Result<Response<proto::DeleteResponse>, Status> {
        let user = access::requesting_user(&request, &request.get_ref().by);
        let message = request.get_ref();
        let pipeline = PipelineName::new(&message.pipeline).map_err(|error| invalid("pipeline", error))?;
        let dedup = parse_dedup(message.dedup.clone())?;
        let origin = origin(&user);
        request.get_mut().by = user;
        let proposal = Proposal {
            command: Command::Delete { pipeline, origin },
            dedup,
        };
        match self.handle.propose(proposal).await {
            Err(ProposeError::NotLeader { leader }) => {
                let send = |mut client: forward::Client, request| async move { client.delete(request).await };
                self.forward(leader, request, send).await
            }
            reply => check_reply(reply).map(|_| Response::new(proto::DeleteResponse {})),
        }
    }

    async fn promote(
        &self,
        request: Request<proto::PromoteRequest>,
    ) -> Result<Response<proto::ChangeResponse>, Status> {
        let send = |mut client: forward::Client, request| async move { client.promote(request).await };
        pipelines::changes::apply_or_forward(self, request, send).await
    }

    async fn abort(
        &self,
        request: Request<proto::AbortRequest>,
    ) -> Result<Response<proto::ChangeResponse>, Status> {
        let send = |mut client: forward::Client, request| async move { client.abort(request).await };
        pipelines::changes::apply_or_forward(self, request, send).await
    }

    async fn scale(
        &self,
        request: Request<proto::ScaleRequest>,
    ) -> Result<Response<proto::ChangeResponse>, Status> {
        let send = |mut client: forward::Client, request| async move { client.scale(request).await };
        pipelines::changes::apply_or_forward(self, request, send).await
    }

    async fn set_traffic(
        &self,
        request: Request<proto::SetTrafficRequest>,
    ) -> Result<Response<proto::ChangeResponse>, Status> {
        let send = |mut client: forward::Client, request| async move { client.set_traffic(request).await };
        pipelines::changes::apply_or_forward(self, request, send).await
    }

    async fn drain_node(
        &self,
        request: Request<proto::DrainNodeRequest>,
    ) -> Result<Response<proto::ChangeResponse>, Status> {
        let send = |mut client: forward::Client, request| async move { client.drain_node(request).await };
        pipelines::changes::apply_or_forward(self, request, send).await
    }

    async fn remove_node(
        &self,
        request: Request<proto::RemoveNodeRequest>,
    ) -> Result<Response<proto::ChangeResponse>, Status> {
        let send = |mut client: forward::Client, request| async move { client.remove_node(request).await };
        pipelines::changes::apply_or_forward(self, request, send).await
    }

    async fn plan(
        &self,
        request: Request<proto::PlanRequest>,
    ) -> Result<Response<proto::PlanResponse>, Status> {
        pipelines::plan::plan(self, request).await
    }

    async fn report_traffic(
        &self,
        request: Request<proto::TrafficReport>,
    ) -> Result<Response<proto::TrafficAck>, Status> {
        reports::traffic::report(self, request).await
    }

    async fn put_bundle(
        &self,
        request: Request<Streaming<proto::BundleChunk>>,
    ) -> Result<Response<proto::PutBundleResponse>, Status> {
        pipelines::bundles::put(self, request).await
    }

    async fn has_bundle(
        &self,
        request: Request<proto::HasBundleRequest>,
    ) -> Result<Response<proto::HasBundleResponse>, Status> {
        pipelines::bundles::has(self, request).await
    }

    type GetBundleStream = ReplyStream<proto::BundleChunk>;

    async fn get_bundle(
        &self,
        request: Request<proto::GetBundleRequest>,
    ) -> Result<Response<Self::GetBundleStream>, Status> {
        pipelines::bundles::get(self, request).await
    }

    type BackupStream = ReplyStream<proto::BackupChunk>;

    async fn backup(
        &self,
        request: Request<proto::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        cluster::backup::create(self, &request).await
    }

    async fn status(
        &self,
        request: Request<proto::StatusRequest>,
    ) -> Result<Response<proto::StatusResponse>, Status> {
        let send = |mut client: forward::Client, request| async move { client.status(request).await };
        self.read_on_leader(request, send, |_| Ok(cluster::status::build(self)))
            .await
    }

    type WatchTopologyStream = ReplyStream<proto::TopologyUpdate>;

    async fn watch_topology(
        &self,
        request: Request<proto::WatchTopologyRequest>,
    ) -> Result<Response<Self::WatchTopologyStream>, Status> {
        let expiry = access::until_certificate_expires(access::caller(&request));
        let updates = watch::follow(self.clone(), request.get_ref())?;
        Ok(Response::new(Box::pin(updates.take_until(expiry))))
    }

    async fn audit(
        &self,
        request: Request<proto::AuditRequest>,
    ) -> Result<Response<proto::AuditResponse>, Status> {
        cluster::audit::audit(self, request).await
    }

    type LogsStream = ReplyStream<proto::LogsReply>;

    async fn logs(&self, request: Request<proto::LogsRequest>) -> Result<Response<Self::LogsStream>, Status> {
        logs::stream_to_client(self, request).await
    }

    async fn send_logs(
        &self,
        request: Request<Streaming<proto::LogsChunk>>,
    ) -> Result<Response<proto::SendLogsResponse>, Status> {
        logs::receive_from_agent(self, request).await
    }

    async fn create_token(
        &self,
        request: Request<proto::CreateTokenRequest>,
    ) -> Result<Response<proto::CreateTokenResponse>, Status> {
        credentials::tokens::create(self, request).await
    }

    async fn list_tokens(
        &self,
        request: Request<proto::ListTokensRequest>,
    ) -> Result<Response<proto::ListTokensResponse>, Status> {
        credentials::tokens::list(self, request).await
    }

    async fn revoke_token(
        &self,
        request: Request<proto::RevokeTokenRequest>,
    ) -> Result<Response<proto::RevokeTokenResponse>, Status> {
        credentials::tokens::revoke(self, request).await
    }

    async fn create_key(
        &self,
        request: Request<proto::CreateKeyRequest>,
    ) -> Result<Response<proto::ChangeResponse>, Status> {
        let send = |mut client: forward::Client, request| async move { client.create_key(request).await };
        pipelines::changes::apply_or_forward(self, request, send).await
    }

    async fn list_keys(
        &self,
        request: Request<proto::ListKeysRequest>,
    ) -> Result<Response<proto::ListKeysResponse>, Status> {
        credentials::keys::list(self, request).await
    }

    async fn delete_key(
        &self,
        request: Request<proto::DeleteKeyRequest>,
    ) -> Result<Response<proto::ChangeResponse>, Status> {
        let send = |mut client: forward::Client, request| async move { client.delete_key(request).await };
        pipelines::changes::apply_or_forward(self, request, send).await
    }

    async fn join(&self, request: Request<proto::JoinRequest>) -> Result<Response<proto::Certified>, Status> {
        credentials::join::join(self, request).await
    }

    async fn use_token(
        &self,
        request: Request<proto::UseTokenRequest>,
    ) -> Result<Response<proto::UseTokenResponse>, Status> {
        credentials::join::use_token(self, request).await
    }

    async fn reserve_name(
        &self,
        request: Request<proto::ReserveNameRequest>,
    ) -> Result<Response<proto::ReserveNameResponse>, Status> {
        credentials::join::reserve_name(self, request).await
    }

    async fn renew(
        &self,
        request: Request<proto::RenewRequest>,
    ) -> Result<Response<proto::Certified>, Status> {
        credentials::join::renew(self, request).await
    }

    async fn report_history(
        &self,
        request: Request<proto::ReportHistoryRequest>,
    ) -> Result<Response<proto::ReportHistoryResponse>, Status> {
        cluster::history::report(self, request).await
    }

    async fn accept_history(
        &self,
        request: Request<proto::AcceptHistoryRequest>,
    ) -> Result<Response<proto::AcceptHistoryResponse>, Status> {
        cluster::history::accept(self, request).await
    }

    async fn list_members(
        &self,
        request: Request<proto::ListMembersRequest>,
    ) -> Result<Response<proto::ListMembersResponse>, Status> {
        Ok(Response::new(cluster::members::list(self, request).await))
    }

    async fn add_member(
        &self,
        request: Request<proto::AddMemberRequest>,
    ) -> Result<Response<proto::MemberChange>, Status> {
        cluster::members::add(self, request).await
    }

    async fn remove_member(
        &self,
        request: Request<proto::RemoveMemberRequest>,
    ) -> Result<Response<proto::MemberChange>, Status> {
        cluster::members::remove(self, request).await
    }
}

/// Returns the origin of a change by this user at the current time.
fn origin(by: &str) -> Origin {
    Origin {
        by: by.to_owned(),
        at_unix_ms: now_unix_ms(),
    }
}

/// Returns the current time in milliseconds since 1970, or 0 if the clock is set to an earlier time.
fn now_unix_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

fn parse_registration(message: &proto::RegisterNodeRequest) -> Result<Command, Status> {
    let bytes = message.address.len()
        + message.build.as_deref().map_or(0, str::len)
        + message
            .labels
            .iter()
            .map(|(key, value)| key.len() + value.len())
            .sum::<usize>();
    if bytes > MAX_NODE_BYTES {
        return Err(invalid(
            "labels",
            format!("expected at most {MAX_NODE_BYTES} bytes, found {bytes}"),
        ));
    }
    // Gateways connect to this address. Without this check, a mistake would only show up as an unreachable node.
    port_of(&message.address).map_err(|problem| invalid("address", problem))?;
    Ok(Command::RegisterNode {
        id: NodeId::new(&message.id).map_err(|error| invalid("id", error))?,
        incarnation: Incarnation(message.incarnation),
        address: message.address.clone(),
        labels: message.labels.clone(),
        capacity: parse_capacity(message.capacity.clone().unwrap_or_default())?,
        build: message.build.clone(),
    })
}

fn parse_capacity(message: proto::Capacity) -> Result<Capacity, Status> {
    let gpus = message.gpus.len();
    if gpus > MAX_GPUS {
        return Err(invalid(
            "capacity.gpus",
            format!("expected at most {MAX_GPUS}, found {gpus}"),
        ));
    }
    if let Some(gpu) = message.gpus.iter().find(|gpu| gpu.model.len() > MAX_MODEL_BYTES) {
        let found = gpu.model.len();
        return Err(invalid(
            "capacity.gpus.model",
            format!("expected at most {MAX_MODEL_BYTES} bytes, found {found}"),
        ));
    }
    let unusable = &message.unusable_gpus;
    if unusable.len() > MAX_GPUS || unusable.iter().any(|gpu| gpu.reason.len() > MAX_GPU_REASON_BYTES) {
        return Err(invalid(
            "capacity.unusable_gpus",
            format!("expected at most {MAX_GPUS} reasons of up to {MAX_GPU_REASON_BYTES} bytes"),
        ));
    }
    Ok(message.into())
}

fn parse_dedup(message: Option<proto::Dedup>) -> Result<Option<Dedup>, Status> {
    let Some(proto::Dedup { client, seq }) = message else {
        return Ok(None);
    };
    if !(1..=MAX_CLIENT_BYTES).contains(&client.len()) {
        return Err(invalid(
            "dedup.client",
            format!("expected 1 to {MAX_CLIENT_BYTES} bytes, found {}", client.len()),
        ));
    }
    Ok(Some(Dedup { client, seq }))
}

fn invalid(field: &str, problem: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("{field}: {problem}"))
}

/// Returns the reply to a command. Converts rejections and Raft errors into gRPC errors.
fn check_reply(reply: Result<Reply, ProposeError>) -> Result<Reply, Status> {
    match reply {
        Ok(Reply::Refused(refusal)) => Err(rejection_status(&refusal)),
        Ok(reply) => Ok(reply),
        Err(error) => Err(forward::error_status(error)),
    }
}

fn rejection_status(refusal: &Refusal) -> Status {
    let text = refusal.to_string();
    match refusal {
        // Agents recognize by this code that they have been replaced.
        Refusal::StaleIncarnation { .. } | Refusal::StaleWrite { .. } => Status::aborted(text),
        Refusal::Token { problem, .. } => credentials::tokens::rejection_status(problem, text),
        Refusal::KeyExists(_) => Status::already_exists(text),
        Refusal::TooManyNodes(_) | Refusal::TooManyKeys(_) | Refusal::TooManyReplicas { .. } => {
            Status::resource_exhausted(text)
        }
        Refusal::UnknownPipeline(_)
        | Refusal::UnknownRevision(_)
        | Refusal::NotInRevisionLog { .. }
        | Refusal::UnknownStage { .. }
        | Refusal::UnknownKey(_)
        | Refusal::UnknownNode(_) => Status::not_found(text),
        Refusal::RouteTaken { .. }
        | Refusal::RevisionNotRollingOut { .. }
        | Refusal::NoPreviousRevision(_)
        | Refusal::AlreadyActive { .. }
        | Refusal::NoRollout(_)
        | Refusal::OtherRollout { .. }
        | Refusal::NoCanary { .. }
        | Refusal::TooFewEnvironments { .. }
        | Refusal::NumberTaken { .. }
        | Refusal::NodeInUse { .. } => Status::failed_precondition(text),
    }
}

/// Returns the error for a reply that does not match the request. The cause is a client that reuses the
/// deduplication ID of another write.
fn unexpected_reply(reply: &Reply) -> Status {
    Status::internal(format!(
        "unexpected reply {reply:?}: the client may have reused the deduplication ID of another write"
    ))
}
