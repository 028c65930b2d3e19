//! Signs certificates, or finds a member that has the key of the certificate authority.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mosec_api::{Call, JOIN_ATTEMPT_TIMEOUT, call, proto};
use mosec_tls::{Claims, ClusterCa, LiveIdentity, SigningRequest, Validity};
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

use crate::api::forward::is_forwarded;
use crate::api::reports::hosts::ask_cluster_time;
use crate::api::{Api, invalid};

/// Maximum length of signing requests, which callers without a certificate can send.
const MAX_REQUEST_BYTES: usize = 4096;
/// Time limit for another member to sign, including a write to the log and the connection.
const MEMBER_SIGN_TIMEOUT: Duration = Duration::from_secs(6);
/// Time limit for all members together. The joiner must get the error messages before its own timeout.
const TOTAL_SIGN_TIMEOUT: Duration = Duration::from_secs(8);
const _: () = assert!(TOTAL_SIGN_TIMEOUT.as_millis() < JOIN_ATTEMPT_TIMEOUT.as_millis());

/// The authority that signs new certificates, with its key.
pub(super) struct Signer<'a> {
    pub(super) ca: Arc<ClusterCa>,
    pub(super) cert_ttl: Duration,
    identity: &'a LiveIdentity,
}

impl Signer<'_> {
    /// Returns `None` if this member does not have the key.
    pub(super) fn of(api: &Api) -> Option<Signer<'_>> {
        let (issuer, identity) = (api.cert_issuer.as_ref()?, api.revocations.identity()?);
        Some(Signer {
            ca: issuer.find(identity.signing_authority()?)?,
            cert_ttl: issuer.cert_ttl(),
            identity,
        })
    }

    /// Returns the validity of a certificate that is issued now, by the time of the cluster (ADR 101).
    pub(super) async fn validity(&self, api: &Api) -> Validity {
        let cluster_time = ask_cluster_time(api).await;
        let own = Validity::issued_at(SystemTime::now(), self.cert_ttl);
        // Hosts that reject the certificate of this member are no measure for it.
        let of_member = self.identity.current().validity();
        let Some(now) = cluster_time.filter(|&time| of_member.check(time).is_ok()) else {
            return own;
        };
        let mut validity = Validity::issued_at(now, self.cert_ttl);
        // This member must accept the certificate too, even if its clock is behind.
        validity.not_before = validity.not_before.min(own.not_before);
        validity
    }

    pub(super) fn sign(
        &self,
        request: &SigningRequest,
        claims: &Claims,
        validity: Validity,
    ) -> Result<Response<proto::Certified>, Status> {
        let signed = self.ca.sign(request, claims, validity);
        Ok(Response::new(proto::Certified {
            cert_pem: signed
                .map_err(|error| Status::internal(format!("cannot sign for {claims}: {error}")))?,
            ca_pem: self.identity.current().ca_pem().to_owned(),
        }))
    }
}

pub(super) fn parse_signing_request(der: &[u8]) -> Result<SigningRequest, Status> {
    if der.len() > MAX_REQUEST_BYTES {
        let problem = format!("expected at most {MAX_REQUEST_BYTES} bytes, found {}", der.len());
        return Err(invalid("signing_request", problem));
    }
    SigningRequest::from_der(der).map_err(|error| invalid("signing_request", error))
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
    pub(super) async fn forward_to_issuer<Q: Call>(
        &self,
        request: Request<Q>,
    ) -> Result<Response<Q::Response>, Status> {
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
            match tokio::time::timeout(timeout, call::send(channel, self.forwarded(message.clone()))).await {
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
