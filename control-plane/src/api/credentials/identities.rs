//! API calls that list and revoke identities.

use std::collections::BTreeSet;

use mosec_api::proto;
use mosec_scheduler::state::model::identities::IdentityRecord;
use mosec_scheduler::state::{CertificateRecord, Command, Model, Peer};
use mosec_tls::{Fingerprint, LiveIdentity, TlsError};
use mosec_types::NodeId;
use mosec_types::feature::Feature;
use tonic::{Request, Response, Status};

use super::origin;
use crate::access;
use crate::api::forward::Failure;
use crate::api::pipelines::features;
use crate::api::reports::hosts::{cluster_time, survey};
use crate::api::{Api, invalid};

/// Maximum length of a hash in a message.
const MAX_HASH_BYTES: usize = 64;
/// State of an identity that must renew before the old certificate authority is dropped.
pub(super) const OLD_AUTHORITY: &str = "old CA";
/// State of an identity of which a replaced key has tried to renew.
pub(super) const COPIED: &str = "copied";

pub(crate) async fn revoke(
    api: &Api,
    request: &proto::RevokeRequest,
) -> Result<proto::ChangeResponse, Failure> {
    let parts = request.account.split_once('/');
    let name = parts.filter(|(kind, _)| ["user", "agent", "gateway", "control-plane"].contains(kind));
    let problem = "expected user/, agent/, gateway/ or control-plane/, and a name";
    NodeId::new(name.ok_or_else(|| invalid("account", problem))?.1)
        .map_err(|error| invalid("account", error))?;
    features::require_of_members(api, Feature::Revocation).await?;
    let command = Command::Revoke {
        account: request.account.clone(),
        until_unix_ms: None,
        origin: origin(api, &request.by),
    };
    api.change(command, &request.dedup).await
}

pub(crate) async fn list(
    api: &Api,
    _: &proto::ListIdentitiesRequest,
) -> Result<proto::ListIdentitiesResponse, Failure> {
    let model = api.read().await?;
    let signing = api
        .revocations
        .identity()
        .and_then(LiveIdentity::signing_authority);
    let mut identities = known_identities(&model, signing, cluster_time(api));
    // The state does not have the start of a certificate, but its process reports it.
    let hosts = survey(api).into_iter().flat_map(|(survey, _)| survey.hosts);
    let early = hosts.filter(|host| host.has_early_certificate);
    let early = BTreeSet::from_iter(early.map(|host| format!("{}/{}", host.role.name(), host.name)));
    for identity in &mut identities {
        if identity.state == "valid" && early.contains(&identity.account) {
            identity.state = "not valid yet".to_owned();
        }
    }
    Ok(proto::ListIdentitiesResponse { identities })
}

/// Returns all identities that the state knows. `signing` is the authority that signs new certificates.
pub(super) fn known_identities(
    model: &Model,
    signing: Option<Fingerprint>,
    now_unix_ms: u64,
) -> Vec<proto::IdentityRecord> {
    let signing = signing.map(|authority| authority.to_string());
    let recorded = model.identities.records().map(|record| {
        let IdentityRecord {
            certificate,
            invited_by,
            is_copied,
        } = record;
        let state = match () {
            () if certificate.is_revoked(&model.trust) => "revoked",
            () if certificate.expires_at_unix_ms <= now_unix_ms => "expired",
            () if signing
                .as_ref()
                .is_some_and(|signing| *signing != certificate.issuer) =>
            {
                OLD_AUTHORITY
            }
            () if *is_copied => COPIED,
            () => "valid",
        };
        proto::IdentityRecord {
            account: certificate.peer.0.account(),
            role: certificate.peer.0.role.name().to_owned(),
            state: state.to_owned(),
            expires_at_unix_ms: Some(certificate.expires_at_unix_ms),
            pipelines: certificate
                .pipelines
                .clone()
                .map(String::from)
                .unwrap_or_default(),
            invited_by: invited_by.clone().unwrap_or_default(),
        }
    });
    let mut identities: Vec<_> = recorded.collect();
    // Of those that joined before the third format or have never connected, the state has only the name.
    let mut listed: BTreeSet<_> = identities
        .iter()
        .map(|identity| identity.account.clone())
        .collect();
    let revoked = model.trust.revoked.keys().map(|account| (account.clone(), None));
    for (account, expires_at_unix_ms) in model.tokens.accounts().chain(revoked) {
        let state = match () {
            () if model.trust.is_revoked(&account, 0) => "revoked",
            () if expires_at_unix_ms.is_some_and(|expiry| expiry <= now_unix_ms) => "expired",
            () if !model.trust.authorities.is_empty() => OLD_AUTHORITY,
            () => "valid",
        };
        if listed.insert(account.clone()) {
            identities.push(proto::IdentityRecord {
                account,
                state: state.to_owned(),
                expires_at_unix_ms,
                ..Default::default()
            });
        }
    }
    identities.sort_by(|a, b| a.account.cmp(&b.account));
    identities
}

/// Responds from the state of this member, so that it works without a leader.
pub(crate) async fn who_am_i(
    api: &Api,
    request: Request<proto::WhoAmIRequest>,
) -> Result<Response<proto::WhoAmIResponse>, Status> {
    let certificate = access::caller(&request)
        .certificate()
        .map(CertificateRecord::from);
    let signing = api
        .revocations
        .identity()
        .and_then(LiveIdentity::signing_authority);
    let model = api.model.borrow().clone();
    let newest = certificate
        .as_ref()
        .and_then(|own| model.identities.get(&own.peer.0));
    Ok(Response::new(proto::WhoAmIResponse {
        newest_key: newest
            .map(|known| known.certificate.key.clone())
            .unwrap_or_default(),
        cluster_id: api.cluster_id.clone(),
        is_newest: certificate.is_none_or(|certificate| model.identities.is_newest(&certificate)),
        signing_authority: signing.map(|authority| authority.to_string()).unwrap_or_default(),
    }))
}

pub(super) fn certificate_message(record: &CertificateRecord) -> proto::CertificateRecord {
    proto::CertificateRecord {
        peer: record.peer.0.to_string(),
        created_unix_ms: record.created_unix_ms,
        renewals: record.renewals,
        key: record.key.clone(),
        expires_at_unix_ms: record.expires_at_unix_ms,
        issuer: record.issuer.clone(),
        pipelines: record.pipelines.clone().map(String::from).unwrap_or_default(),
    }
}

pub(super) fn parse_certificate(message: proto::CertificateRecord) -> Result<CertificateRecord, Status> {
    if message.key.len().max(message.issuer.len()) > MAX_HASH_BYTES {
        return Err(invalid(
            "certificate",
            format!("a hash is longer than {MAX_HASH_BYTES} bytes"),
        ));
    }
    let peer = message
        .peer
        .parse()
        .map_err(|error: TlsError| invalid("peer", error))?;
    let pipelines = (!message.pipelines.is_empty()).then(|| message.pipelines.parse());
    Ok(CertificateRecord {
        peer: Peer(peer),
        created_unix_ms: message.created_unix_ms,
        renewals: message.renewals,
        key: message.key,
        expires_at_unix_ms: message.expires_at_unix_ms,
        issuer: message.issuer,
        pipelines: pipelines
            .transpose()
            .map_err(|error| invalid("pipelines", error))?,
    })
}
