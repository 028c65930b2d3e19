//! The way to the leader.
//!
//! A handler reads and writes as if this member were the leader. If it is not, the handler ends with
//! [`Failure::NotLeader`], and the call is forwarded, at most once.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mosec_api::call::{decode_response, encode_request, send_encoded};
use mosec_api::proto::LeaderInfo;
use mosec_api::{Call, FORWARDED_KEY, LEADER_KEY, proto, with_cause};
use mosec_scheduler::state::{Command, Dedup, Model, Proposal, Reply};
use mosec_types::Scope;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::refusal::rejection_status;
use super::{Api, invalid};
use crate::access;
use crate::raft::handle::ProposeError;

/// Time for which [`Api::poll`] waits. It must be well below the limit for an attempt of a call.
const POLL_TIMEOUT: Duration = Duration::from_millis(1500);
/// Time allowed for the connection, in addition to the leader's own time limit.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum length of the client name in a deduplication ID. Limits the size of the state.
const MAX_CLIENT_BYTES: usize = 64;
/// The metadata of a forwarded call that has the [`sender_host`].
const SENDER_KEY: &str = "mosec-sender";

/// The reason why this member has not completed a call.
pub(crate) enum Failure {
    NotLeader(Option<LeaderInfo>),
    Status(Status),
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self::Status(status)
    }
}

impl From<ProposeError> for Failure {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { leader } => Self::NotLeader(leader),
            error => Self::Status(error_status(error)),
        }
    }
}

impl Api {
    /// Returns a state with all changes that were acknowledged before the call.
    pub(super) async fn read(&self) -> Result<Arc<Model>, Failure> {
        self.handle.read_barrier().await?;
        Ok(self.model.borrow().clone())
    }

    /// Like [`Api::read`], but a follower waits until it has the leader's version. Changes that are not part of the
    /// topology may be missing.
    pub(super) async fn read_on_any_member(&self) -> Result<Arc<Model>, Status> {
        let leader = match self.read().await {
            Ok(model) => return Ok(model),
            Err(Failure::Status(status)) => return Err(status),
            Err(Failure::NotLeader(leader)) => leader,
        };
        let status = self
            .forward(leader, Request::new(proto::StatusRequest {}))
            .await?;
        let (version, mut model) = (status.into_inner().version, self.model.clone());
        let current = model.wait_for(|model| model.version >= version);
        match tokio::time::timeout(self.handle.quorum_timeout, current).await {
            Ok(Ok(current)) => Ok(current.clone()),
            _ => Err(Status::unavailable("this member is behind the leader")),
        }
    }

    /// Holds the call of a gateway until an `event` of the leader. Returns `None` if the gateway should call again.
    pub(super) async fn poll<T>(&self, event: impl Future<Output = T>) -> Result<Option<T>, Failure> {
        if self.handle.leading_term().is_none() {
            return Err(Failure::NotLeader(self.handle.leader()));
        }
        let event = tokio::time::timeout(POLL_TIMEOUT, event);
        match self.shutdown.run_until_cancelled(event).await {
            Some(result) => Ok(result.ok()),
            None => Err(Status::unavailable("this member is stopping").into()),
        }
    }

    /// Commits and applies a command. A rejection is an error.
    pub(super) async fn write(&self, command: Command, dedup: Option<Dedup>) -> Result<Reply, Failure> {
        Ok(check_reply(
            self.handle.propose(Proposal { command, dedup }).await?,
        )?)
    }

    /// Like [`Api::write`], for calls that respond with the version that contains the change.
    pub(super) async fn change(
        &self,
        command: Command,
        dedup: &Option<proto::Dedup>,
    ) -> Result<proto::ChangeResponse, Failure> {
        let version = version_of(self.write(command, parse_dedup(dedup)?).await?)?;
        Ok(proto::ChangeResponse { version })
    }

    /// Responds with the result of a handler, or forwards the request if this member is not the leader.
    pub(super) async fn respond_or_forward<Q: Call>(
        &self,
        result: Result<Q::Response, Failure>,
        request: Request<Q>,
    ) -> Result<Response<Q::Response>, Status> {
        match result {
            Ok(response) => Ok(Response::new(response)),
            Err(Failure::Status(status)) => Err(status),
            Err(Failure::NotLeader(leader)) => self.forward(leader, request).await,
        }
    }

    /// Sends `request` to the leader. If `request` was already forwarded, returns an error that names the
    /// leader.
    pub(super) async fn forward<Q: Call>(
        &self,
        leader: Option<LeaderInfo>,
        request: Request<Q>,
    ) -> Result<Response<Q::Response>, Status> {
        self.forward_within(self.handle.quorum_timeout, leader, request)
            .await
    }

    /// Like [`Api::forward`], for a call on which the leader spends up to `limit`.
    pub(super) async fn forward_within<Q: Call>(
        &self,
        limit: Duration,
        leader: Option<LeaderInfo>,
        request: Request<Q>,
    ) -> Result<Response<Q::Response>, Status> {
        let request = encode_request(request);
        decode_response(self.forward_encoded(limit, leader, Q::PATH, request).await?)
    }

    /// Like [`Api::forward_within`], for the encoded request of the method at `path`. It is compiled once for all methods.
    fn forward_encoded(
        &self,
        limit: Duration,
        leader: Option<LeaderInfo>,
        path: &'static str,
        request: Request<Bytes>,
    ) -> BoxFuture<'_, Result<Response<Bytes>, Status>> {
        let send = move |channel, request| send_encoded(channel, path, request);
        Box::pin(self.forward_with(limit, leader, request, send))
    }

    /// Like [`Api::forward_within`], but `send` makes the call.
    pub(super) async fn forward_with<Q, R>(
        &self,
        limit: Duration,
        leader: Option<LeaderInfo>,
        request: Request<Q>,
        send: impl FnOnce(Channel, Request<Q>) -> BoxFuture<'static, Result<Response<R>, Status>>,
    ) -> Result<Response<R>, Status> {
        let target = leader.clone().filter(|leader| leader.id != self.handle.member);
        let (Some(target), false) = (target, is_forwarded(&request)) else {
            return Err(not_leader(leader.as_ref()));
        };
        let channel = self.handle.peers.channel(target.id, &target.address);
        let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
        let (caller, host) = (access::caller(&request), sender_host(&request));
        let mut request = self.forwarded(request.into_inner());
        if let Ok(host) = host.parse() {
            request.metadata_mut().insert(SENDER_KEY, host);
        }
        access::revocation::name_caller(&caller, request.metadata_mut());
        let timeout = limit + CONNECT_TIMEOUT;
        match tokio::time::timeout(timeout, send(channel, request)).await {
            Ok(response) => response.map_err(with_cause),
            Err(_) => Err(Status::unavailable(format!(
                "the leader at {} did not respond in time",
                target.address
            ))),
        }
    }

    /// Returns a request that the receiving member does not forward again.
    pub(super) fn forwarded<Q>(&self, message: Q) -> Request<Q> {
        let mut request = Request::new(message);
        request
            .metadata_mut()
            .insert(FORWARDED_KEY, self.handle.member.into());
        request
    }
}

pub(super) fn is_forwarded<Q>(request: &Request<Q>) -> bool {
    request.metadata().contains_key(FORWARDED_KEY)
}

/// Returns the IP address from which a call has reached its first member. It is only for display.
pub(super) fn sender_host<Q>(request: &Request<Q>) -> String {
    let ip = if is_forwarded(request) {
        let named = request.metadata().get(SENDER_KEY);
        named.and_then(|value| value.to_str().ok()?.parse::<IpAddr>().ok())
    } else {
        let remote = request.extensions().get::<Option<SocketAddr>>();
        remote.copied().flatten().map(|address| address.ip())
    };
    ip.map_or_else(|| "an unknown host".into(), |ip| ip.to_canonical().to_string())
}

/// Puts the caller's name and scope into `by` and `by_scope`, if the request has them. Only members may name another user.
pub(super) fn set_user<Q: Call>(request: &mut Request<Q>) {
    let named = request.get_mut().user_mut().map(std::mem::take);
    let user = access::requesting_user(request, &named.unwrap_or_default());
    if let Some(by) = request.get_mut().user_mut() {
        *by = user;
    }
    let named = request.get_mut().scope_mut().map(std::mem::take);
    let scope = access::requesting_scope(request, named.unwrap_or_default());
    if let Some(by_scope) = request.get_mut().scope_mut() {
        *by_scope = scope;
    }
}

/// Returns the scope in the field `by_scope`, or `None` if the user is not limited.
pub(super) fn parse_scope(by_scope: &str) -> Result<Option<Scope>, Status> {
    let scope = (!by_scope.is_empty()).then(|| by_scope.parse());
    scope.transpose().map_err(|error| invalid("by_scope", error))
}

pub(super) fn parse_dedup(message: &Option<proto::Dedup>) -> Result<Option<Dedup>, Status> {
    let Some(proto::Dedup { client, seq }) = message.clone() else {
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

/// Converts a rejection into an error.
pub(super) fn check_reply(reply: Reply) -> Result<Reply, Status> {
    match reply {
        Reply::Refused(refusal) => Err(rejection_status(&refusal)),
        reply => Ok(reply),
    }
}

/// Returns the version that contains a change.
pub(super) fn version_of(reply: Reply) -> Result<u64, Status> {
    match reply {
        Reply::Done { version } => Ok(version),
        other => Err(unexpected_reply(&other)),
    }
}

/// Returns the error for a reply that does not match the request. The cause is a client that reuses the
/// deduplication ID of another write.
pub(super) fn unexpected_reply(reply: &Reply) -> Status {
    Status::internal(format!(
        "unexpected reply {reply:?}: the client may have reused the deduplication ID of another write"
    ))
}

/// Returns the error of a member that is not the leader. The error names the leader if this member knows it.
pub(super) fn not_leader(leader: Option<&LeaderInfo>) -> Status {
    let Some(leader) = leader else {
        return Status::unavailable("no leader is known");
    };
    let mut status = Status::unavailable(format!(
        "the leader is member {} at {}",
        leader.id, leader.address
    ));
    if let Ok(address) = leader.address.parse() {
        status.metadata_mut().insert(LEADER_KEY, address);
    }
    status
}

/// Converts an error of Raft into a gRPC status.
pub(super) fn error_status(error: ProposeError) -> Status {
    match error {
        ProposeError::TooLarge { .. } => Status::invalid_argument(error.to_string()),
        ProposeError::Format { .. } => Status::failed_precondition(error.to_string()),
        ProposeError::NotLeader { leader } => not_leader(leader.as_ref()),
        ProposeError::NoQuorum(_) | ProposeError::ChangeInProgress => Status::unavailable(error.to_string()),
        ProposeError::Stopped(source) => Status::unavailable(format!("this member has stopped: {source}")),
    }
}
