//! API calls that renew certificates. The leader logs a renewal before a member with the key signs it.

use mosec_api::proto;
use mosec_scheduler::state::format::THIRD;
use mosec_scheduler::state::{CertificateRecord, Command, Peer};
use mosec_telemetry::now_unix_ms;
use mosec_tls::{Role, TlsError, to_unix_ms};
use mosec_types::units::to_millis;
use tonic::{Code, Request, Response, Status};

use super::identities::{certificate_message, parse_certificate};
use super::signing::{Signer, parse_signing_request};
use crate::access;
use crate::api::forward::Failure;
use crate::api::refusal::rejection_status;
use crate::api::{Api, invalid};

/// Once less than a sixth of its lifetime is left, a certificate is renewed even if the renewal cannot be logged.
/// Processes try to renew at least five times in that period.
const LATE_RENEWAL_DIVISOR: u64 = 6;

/// Issues a certificate for a new key of the caller.
pub(crate) async fn renew(
    api: &Api,
    mut request: Request<proto::RenewRequest>,
) -> Result<Response<proto::Certified>, Status> {
    let old = certificate_to_renew(&request)?;
    let signing = parse_signing_request(&request.get_ref().signing_request)?;
    let Some(signer) = Signer::of(api) else {
        request.get_mut().peer = old.claims().to_string();
        request.get_mut().certificate = Some(certificate_message(&old));
        return api.forward_to_issuer(request).await;
    };
    let validity = signer.validity(api).await;
    let new = CertificateRecord {
        renewals: old.renewals.saturating_add(1),
        key: signing.key_hash(),
        expires_at_unix_ms: to_unix_ms(validity.not_after),
        issuer: signer.ca.fingerprint().to_string(),
        ..old.clone()
    };
    let (peer, cert_ttl_ms) = (&old.peer.0, to_millis(signer.cert_ttl));
    if let Err(status) = log_renewal(api, &old, &new, cert_ttl_ms).await {
        // Without the log entry, the name would become free before the new certificate expires, so the process must
        // retry. Shortly before the old certificate expires, issue a new one anyway, because the process could not
        // continue without it. The new one keeps the lineage, so each revocation of the old one applies to it.
        let is_late =
            old.expires_at_unix_ms <= now_unix_ms().saturating_add(cert_ttl_ms / LATE_RENEWAL_DIVISOR);
        if !is_late || matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated) {
            tracing::warn!(%peer, error = status.message(), "certificate not renewed");
            return Err(status);
        }
        let model = api.model.borrow().clone();
        let allowed = model.identities.check_renewal(&model.trust, &old, &new);
        allowed.map_err(|refusal| rejection_status(&refusal))?;
        tracing::warn!(%peer, error = status.message(), "failed to log the renewal of a certificate");
    }
    tracing::info!(%peer, "certificate renewed");
    signer.sign(&signing, &new.claims(), validity)
}

/// Returns the certificate of the caller, or of the one for whom a member forwards the call.
fn certificate_to_renew(request: &Request<proto::RenewRequest>) -> Result<CertificateRecord, Status> {
    let (caller, message) = (access::caller(request), request.get_ref());
    let no_certificate =
        || Status::failed_precondition("cannot renew a certificate: the connection has none");
    let certificate = caller.certificate().ok_or_else(no_certificate)?;
    if certificate.peer().role != Role::ControlPlane || message.peer.is_empty() {
        return Ok(certificate.into());
    }
    // Members of earlier releases only send the owner.
    let peer = message.peer.clone();
    parse_certificate(message.certificate.clone().unwrap_or(proto::CertificateRecord {
        peer,
        expires_at_unix_ms: u64::MAX,
        ..Default::default()
    }))
}

async fn log_renewal(
    api: &Api,
    old: &CertificateRecord,
    new: &CertificateRecord,
    cert_ttl_ms: u64,
) -> Result<(), Status> {
    let model = api.model.borrow().clone();
    if model.format >= THIRD {
        let request = proto::RecordCertificateRequest {
            certificate: Some(certificate_message(new)),
            renews: Some(certificate_message(old)),
            member: None,
        };
        api.record_certificate(Request::new(request)).await?;
    } else if model.tokens.has_joined(&old.peer.0) {
        let peer = old.peer.0.to_string();
        api.reserve_name(Request::new(proto::ReserveNameRequest { peer, cert_ttl_ms }))
            .await?;
    }
    Ok(())
}

/// Logs a renewal, or a certificate that is in use.
pub(crate) async fn record(
    api: &Api,
    message: &proto::RecordCertificateRequest,
) -> Result<proto::RecordCertificateResponse, Failure> {
    let renews = message.renews.clone().map(parse_certificate).transpose()?;
    let certificate = parse_certificate(message.certificate.clone().unwrap_or_default())?;
    // A holder of a replaced key retries for as long as it runs, which must not fill the log.
    if let Some(old) = &renews {
        let model = api.read().await?;
        let allowed = model.identities.check_renewal(&model.trust, old, &certificate);
        if let Err(refusal) = allowed
            && !model.identities.reveals_copy(old)
        {
            return Err(rejection_status(&refusal).into());
        }
    }
    let membership = api.handle.peers.membership();
    let command = Command::RecordCertificate {
        certificate: Box::new(certificate),
        renews: renews.map(Box::new),
        member: message
            .member
            .filter(|member| membership.get_node(member).is_some()),
        at_unix_ms: now_unix_ms(),
    };
    api.write(command, None).await?;
    Ok(proto::RecordCertificateResponse {})
}

/// Logs a renewal in the formats before the third one.
pub(crate) async fn reserve_name(
    api: &Api,
    message: &proto::ReserveNameRequest,
) -> Result<proto::ReserveNameResponse, Failure> {
    let peer = message.peer.parse();
    let command = Command::ReserveName {
        peer: Peer(peer.map_err(|error: TlsError| invalid("peer", error))?),
        until_unix_ms: now_unix_ms().saturating_add(message.cert_ttl_ms),
    };
    api.write(command, None).await?;
    Ok(proto::ReserveNameResponse {})
}
