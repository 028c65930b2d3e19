//! Lets processes return whose certificates are out of date, for example after months without power (ADR 105).
//!
//! Such a certificate only identifies the process. An operator must also agree, with a join token or with [`open`].

use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use mosec_api::{call, proto};
use mosec_scheduler::state::{CertificateRecord, Model, Refusal};
use mosec_tls::{Certificate, LiveIdentity, Role, SigningRequest};
use mosec_types::units::to_millis;
use tokio::time::{Instant, timeout};
use tonic::{Request, Response, Status};

use crate::access;
use crate::api::Api;
use crate::api::forward::is_forwarded;
use crate::api::refusal::rejection_status;

/// Time for which processes can return without a token. It allows for hosts that are still booting.
const OPEN_FOR: Duration = Duration::from_secs(60 * 60);
/// Time limit for the other members. It is below that of the client's attempt.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

/// Lets processes return at all running members that sign certificates. This is not in the log, because a majority of
/// the members may be among those processes.
pub(crate) async fn open(
    api: &Api,
    request: Request<proto::ReadmitRequest>,
) -> Result<Response<proto::ReadmitResponse>, Status> {
    let mut is_open = false;
    if let Some(issuer) = &api.cert_issuer {
        issuer.readmit_until(Instant::now() + OPEN_FOR);
        let by = access::caller(&request);
        tracing::warn!(%by, "processes can renew out-of-date certificates for {OPEN_FOR:?}");
        is_open = true;
    }
    if !is_forwarded(&request) {
        let others = api.handle.peers.others(api.handle.member).into_iter();
        let results = join_all(others.map(async |(member, address)| {
            let channel = api.handle.peers.channel(member, &address).ok()?;
            let sent = call::send(channel, api.forwarded(proto::ReadmitRequest {}));
            Some(
                timeout(MEMBER_TIMEOUT, sent)
                    .await
                    .ok()?
                    .ok()?
                    .into_inner()
                    .open_for_ms,
            )
        }));
        is_open |= results
            .await
            .into_iter()
            .flatten()
            .any(|open_for_ms| open_for_ms > 0);
        if !is_open {
            return Err(Status::failed_precondition(
                "no running member has the key of the certificate authority: start one with --ca-dir DIR",
            ));
        }
    }
    let open_for_ms = if is_open { to_millis(OPEN_FOR) } else { 0 };
    Ok(Response::new(proto::ReadmitResponse { open_for_ms }))
}

/// Returns the earlier certificate of a joiner, if it is one of a process of this cluster.
///
/// # Errors
/// Returns an error unless the joiner has its key, or that of the renewal which the cluster has recorded for its owner.
pub(super) fn previous_certificate(
    api: &Api,
    pem: &str,
    signing: &SigningRequest,
) -> Result<Option<Certificate>, Status> {
    let identity = api.revocations.identity().map(LiveIdentity::current);
    let certificate = identity.and_then(|identity| identity.authorities().inspect_pem(pem).ok());
    let Some(mut certificate) = certificate.filter(|it| it.issuer.is_some() && !it.peer().role.is_user())
    else {
        return Ok(None);
    };
    let key = signing.key_hash();
    if certificate.key != key {
        let model = api.model.borrow();
        let recorded = model
            .identities
            .get(certificate.peer())
            .map(|record| &record.certificate);
        let recorded = recorded.filter(|recorded| recorded.key == key);
        let recorded = recorded
            .ok_or_else(|| Status::permission_denied("the key does not belong to the certificate"))?;
        (certificate.claims, certificate.key) = (recorded.claims(), key);
    }
    Ok(Some(certificate))
}

/// Returns the next certificate of a process that returns without a token.
pub(super) async fn without_token(api: &Api, previous: &Certificate) -> Result<CertificateRecord, Status> {
    let peer = previous.peer();
    // Members cannot wait for a leader. A revocation that this member does not know yet also applies to the new certificate.
    let model = match peer.role {
        Role::ControlPlane => api.model.borrow().clone(),
        _ => api.read_on_any_member().await?,
    };
    let next = successor(&model, &previous.into()).map_err(|refusal| rejection_status(&refusal))?;
    let mut issuers = api.cert_issuer.iter();
    if issuers.any(|issuer| issuer.readmits(Instant::now())) {
        return Ok(next);
    }
    Err(match previous.validity.check(SystemTime::now()) {
        Ok(()) => Status::unavailable(format!(
            "the certificate of {peer} is valid by the clock of this member: correct the clock of its host"
        )),
        Err(_) => Status::permission_denied(format!("the certificate of {peer} is out of date")),
    })
}

/// Returns the next step in the lineage of `old`, with the same key. It is recorded when its owner connects.
///
/// # Errors
/// Returns an error if `old` is revoked, or if another key has replaced it.
pub(super) fn successor(model: &Model, old: &CertificateRecord) -> Result<CertificateRecord, Refusal> {
    let next = CertificateRecord {
        renewals: old.renewals.saturating_add(1),
        ..old.clone()
    };
    model.identities.check_renewal(&model.trust, old, &next)?;
    Ok(next)
}
