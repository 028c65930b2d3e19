//! API calls that issue certificates: joining with a token, and renewal.
//!
//! Only members with the key of the certificate authority issue certificates. Other members forward the calls
//! to them. The leader records the use of a token in the log before a certificate is signed.

use std::time::{Duration, SystemTime};

use mosec_telemetry::now_unix_ms;
use mosec_types::units::to_millis;
use mosec_wire::control::proto::control_plane_server::ControlPlane as _;
use mosec_wire::control::{Call, JOIN_ATTEMPT_TIMEOUT, MAX_MESSAGE_BYTES, Service, proto};
use mosec_wire::tls::{PeerIdentity, Role, SigningRequest, hash_secret};
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

use super::tokens::optional_name;
use crate::access::cert_issuer::CertificateIssuer;
use crate::access::{self, Caller};
use crate::api::forward::{Failure, is_forwarded, unexpected_reply};
use crate::api::refusal::rejection_status;
use crate::api::{Api, invalid, origin};
use crate::state::model::tokens;
use crate::state::{Command, Peer, Reply, TokenUse};

/// Once less than a sixth of its lifetime is left, a certificate is renewed even if the renewal cannot be logged.
/// Processes try to renew at least five times in that period.
const LATE_RENEWAL_DIVISOR: u64 = 6;
/// Maximum number of concurrent joins at one member. Each may need a request to the leader.
pub(crate) const MAX_JOINS: usize = 16;
/// Maximum length of texts and signing requests from callers without a certificate.
const MAX_TEXT_BYTES: usize = 128;
const MAX_REQUEST_BYTES: usize = 4096;
/// Time limit for another member to sign, including a write to the log and the connection.
const MEMBER_SIGN_TIMEOUT: Duration = Duration::from_secs(6);
/// Time limit for all members together. The joiner must get the error messages before its own timeout.
const TOTAL_SIGN_TIMEOUT: Duration = Duration::from_secs(8);
const _: () = assert!(TOTAL_SIGN_TIMEOUT.as_millis() < JOIN_ATTEMPT_TIMEOUT.as_millis());

pub(crate) async fn join(
    api: &Api,
    request: Request<proto::JoinRequest>,
) -> Result<Response<proto::Certified>, Status> {
    let Ok(_permit) = api.join_permits.try_acquire() else {
        return Err(Status::resource_exhausted(format!(
            "this member is already handling {MAX_JOINS} joins: try again"
        )));
    };
    let message = request.get_ref();
    let texts = [
        &message.token,
        &message.secret,
        &message.name,
        &message.fallback_name,
    ];
    if texts
        .into_iter()
        .chain(&message.roles)
        .any(|text| text.len() > MAX_TEXT_BYTES)
        || message.roles.len() > Role::ALL.len()
    {
        return Err(invalid(
            "request",
            format!("a text is longer than {MAX_TEXT_BYTES} bytes"),
        ));
    }
    let signing = parse_signing_request(&message.signing_request)?;
    let Some(cert_issuer) = &api.cert_issuer else {
        return api.forward_to_issuer(request).await;
    };
    let usage = proto::UseTokenRequest {
        token: message.token.clone(),
        secret_hash: hash_secret(&message.token, &message.secret),
        roles: message.roles.clone(),
        name: message.name.clone(),
        fallback_name: message.fallback_name.clone(),
        key: signing.key_hash(),
        cert_ttl_ms: to_millis(cert_issuer.cert_ttl()),
    };
    let joined = api.use_token(Request::new(usage)).await?.into_inner();
    let role = joined.role.parse().map_err(|error| invalid("role", error))?;
    let name = mosec_types::NodeId::new(joined.name).map_err(|error| invalid("name", error))?;
    let peer = PeerIdentity { role, name };
    tracing::info!(%peer, token = message.token, "joined");
    sign(cert_issuer, &signing, &peer)
}

/// Records one use of a token in the log.
pub(crate) async fn use_token(
    api: &Api,
    message: &proto::UseTokenRequest,
) -> Result<proto::UseTokenResponse, Failure> {
    let usage = TokenUse {
        id: message.token.clone(),
        secret_hash: message.secret_hash.clone(),
        roles: message.roles.clone(),
        name: optional_name(&message.name)?,
        fallback: optional_name(&message.fallback_name)?,
        key: message.key.clone(),
        cert_ttl_ms: Some(message.cert_ttl_ms).filter(|&ttl| ttl > 0),
    };
    let now = now_unix_ms();
    // Reject invalid requests before writing to the log, because callers without a certificate could fill it.
    // The local state may be outdated, so confirm the rejection with the latest state.
    if tokens::check_join(&api.model.borrow(), &usage, now).is_err() {
        let model = api.read().await?;
        if let Err(refusal) = tokens::check_join(&model, &usage, now) {
            tracing::info!(%refusal, "join rejected");
            return Err(rejection_status(&refusal).into());
        }
    }
    let command = Command::UseToken {
        // The audit trail replaces this with the joiner's name once it is known.
        origin: origin(&format!("token {}", usage.id)),
        usage: Box::new(usage),
    };
    match api.write(command, None).await? {
        Reply::Joined { peer } => Ok(proto::UseTokenResponse {
            role: peer.0.role.name().into(),
            name: peer.0.name.to_string(),
        }),
        other => Err(unexpected_reply(&other).into()),
    }
}

/// Records the renewal of a certificate in the log.
pub(crate) async fn reserve_name(
    api: &Api,
    message: &proto::ReserveNameRequest,
) -> Result<proto::ReserveNameResponse, Failure> {
    let peer = message.peer.parse();
    let peer = peer.map_err(|error: mosec_wire::tls::TlsError| invalid("peer", error))?;
    let command = Command::ReserveName {
        peer: Peer(peer),
        until_unix_ms: now_unix_ms().saturating_add(message.cert_ttl_ms),
    };
    api.write(command, None).await?;
    Ok(proto::ReserveNameResponse {})
}

/// Issues a certificate for a new key of the caller.
pub(crate) async fn renew(
    api: &Api,
    mut request: Request<proto::RenewRequest>,
) -> Result<Response<proto::Certified>, Status> {
    let peer = match access::caller(&request) {
        Caller::Peer(authenticated)
            if authenticated.peer.role == Role::ControlPlane && !request.get_ref().peer.is_empty() =>
        {
            let peer = request.get_ref().peer.parse();
            peer.map_err(|error: mosec_wire::tls::TlsError| invalid("peer", error))?
        }
        Caller::Peer(authenticated) => authenticated.peer,
        Caller::Anonymous | Caller::Unchecked => {
            return Err(Status::failed_precondition(
                "cannot renew a certificate: the connection has none",
            ));
        }
    };
    let signing = parse_signing_request(&request.get_ref().signing_request)?;
    let Some(cert_issuer) = &api.cert_issuer else {
        request.get_mut().peer = peer.to_string();
        return api.forward_to_issuer(request).await;
    };
    if api.model.borrow().tokens.has_joined(&peer) {
        let cert_ttl_ms = to_millis(cert_issuer.cert_ttl());
        let reserved = api.reserve_name(Request::new(proto::ReserveNameRequest {
            peer: peer.to_string(),
            cert_ttl_ms,
        }));
        if let Err(status) = reserved.await {
            // Without the log entry, the name would become free before the new certificate expires, so the
            // process must retry. Shortly before the old certificate expires, issue a new one anyway, because
            // the process could not continue without it.
            let soon = now_unix_ms().saturating_add(cert_ttl_ms / LATE_RENEWAL_DIVISOR);
            if api.model.borrow().tokens.is_valid_at(&peer, soon) {
                return Err(status);
            }
            tracing::warn!(%peer, error = status.message(), "failed to log the renewal of a certificate");
        }
    }
    tracing::info!(%peer, "certificate renewed");
    sign(cert_issuer, &signing, &peer)
}

fn parse_signing_request(der: &[u8]) -> Result<SigningRequest, Status> {
    if der.len() > MAX_REQUEST_BYTES {
        let problem = format!("expected at most {MAX_REQUEST_BYTES} bytes, found {}", der.len());
        return Err(invalid("signing_request", problem));
    }
    SigningRequest::from_der(der).map_err(|error| invalid("signing_request", error))
}

fn sign(
    cert_issuer: &CertificateIssuer,
    request: &SigningRequest,
    peer: &PeerIdentity,
) -> Result<Response<proto::Certified>, Status> {
    let signed = cert_issuer.sign(request, peer, SystemTime::now());
    let cert_pem = signed.map_err(|error| Status::internal(format!("cannot sign for {peer}: {error}")))?;
    Ok(Response::new(proto::Certified {
        ca_pem: cert_issuer.ca_pem().to_owned(),
        cert_pem,
    }))
}

/// Returns the time limit for the next member, so that enough time remains for the others. `remaining` is the remaining
/// time for all members, and `members` is the number of members that have not been tried.
fn member_timeout(remaining: Duration, members: usize) -> Duration {
    let members = u32::try_from(members).unwrap_or(u32::MAX).max(1);
    MEMBER_SIGN_TIMEOUT.min(remaining / members)
}

impl Api {
    /// Forwards the request to a member with the key of the certificate authority. Tries the members in the
    /// order of their numbers.
    async fn forward_to_issuer<Q: Call>(&self, request: Request<Q>) -> Result<Response<Q::Response>, Status> {
        let this_member = self.handle.member;
        if is_forwarded(&request) {
            return Err(Status::unimplemented(format!(
                "member {this_member} does not have the key of the certificate authority"
            )));
        }
        let message = request.into_inner();
        let mut unreachable = Vec::new();
        let others = self.handle.peers.others(this_member);
        let (count, deadline) = (others.len(), Instant::now() + TOTAL_SIGN_TIMEOUT);
        for (tried, (member, address)) in others.into_iter().enumerate() {
            let timeout = member_timeout(deadline.saturating_duration_since(Instant::now()), count - tried);
            let channel = self.handle.peers.channel(member, &address);
            let channel = channel.map_err(|error| Status::internal(error.to_string()))?;
            let client = Service::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
            match tokio::time::timeout(timeout, Q::send(client, self.forwarded(message.clone()))).await {
                Ok(Err(status)) if status.code() == Code::Unimplemented => {}
                Ok(Err(status)) if matches!(status.code(), Code::Unavailable | Code::Unknown) => {
                    unreachable.push(format!("member {member} at {address}: {}", status.message()));
                }
                Ok(response) => return response,
                Err(_) => unreachable.push(format!("member {member} at {address}: no response in time")),
            }
        }
        if unreachable.is_empty() {
            return Err(Status::failed_precondition(
                "no control-plane member has the key of the certificate authority: start one with --ca-dir DIR",
            ));
        }
        Err(Status::unavailable(format!(
            "no reachable member has the key of the certificate authority ({})",
            unreachable.join("; ")
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unresponsive_members_leave_time_for_the_others() {
        assert_eq!(member_timeout(TOTAL_SIGN_TIMEOUT, 1), MEMBER_SIGN_TIMEOUT);
        for members in 1..=10_usize {
            let first = member_timeout(TOTAL_SIGN_TIMEOUT, members);
            let mut left = TOTAL_SIGN_TIMEOUT;
            for tried in 0..members {
                let timeout = member_timeout(left, members - tried);
                assert!(timeout >= first, "member {tried} of {members}: {timeout:?}");
                left = left.checked_sub(timeout).expect("limits exceed the total time");
            }
        }
    }
}
