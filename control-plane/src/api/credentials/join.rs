//! The API call with which processes and users join: it exchanges a token for a certificate.
//!
//! Only members with the key of the certificate authority issue certificates. Other members forward the calls
//! to them. The leader records the use of a token in the log before a certificate is signed.

use std::time::{Instant, SystemTime};

use mosec_api::proto;
use mosec_scheduler::state::format::THIRD;
use mosec_scheduler::state::model::tokens;
use mosec_scheduler::state::{
    CertificateRecord, Command, Model, Peer, Refusal, Reply, TokenProblem, TokenUse,
};
use mosec_tls::{Claims, PeerIdentity, Role, hash_secret};
use mosec_types::topology::NodeHealth;
use mosec_types::units::to_millis;
use tonic::{Request, Response, Status};

use super::identities::{certificate_message, parse_certificate};
use super::origin;
use super::readmit;
use super::signing::{Signer, parse_signing_request};
use super::tokens::optional_name;
use crate::api::forward::{Failure, unexpected_reply};
use crate::api::refusal::rejection_status;
use crate::api::reports::hosts;
use crate::api::{Api, invalid};

/// Maximum number of concurrent joins at one member. Each may need a request to the leader.
pub(crate) const MAX_JOINS: usize = 16;
/// Maximum length of texts from callers without a certificate.
const MAX_TEXT_BYTES: usize = 128;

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
    if let Some(clock_unix_ms) = message.clock_unix_ms {
        let previous = readmit::previous_certificate(api, &message.previous_cert_pem, &signing)?;
        let previous = previous.ok_or_else(|| invalid("previous_cert_pem", "not that of a process"))?;
        hosts::report_locked_out(api, &previous, clock_unix_ms).await;
        return Ok(Response::new(proto::Certified::default()));
    }
    let Some(signer) = Signer::of(api) else {
        return api.forward_to_issuer(request).await;
    };
    let previous = readmit::previous_certificate(api, &message.previous_cert_pem, &signing)?;
    if let Some(previous) = &previous {
        match readmit::without_token(api, previous).await {
            Ok(next) => {
                tracing::info!(peer = %previous.peer(), "renewed an out-of-date certificate");
                return signer.sign(&signing, &next.claims(), signer.validity(api).await);
            }
            Err(status) if message.token.is_empty() => return Err(status),
            Err(_) => {}
        }
    } else if message.token.is_empty() {
        return Err(Status::permission_denied("a join token is required"));
    }
    let usage = proto::UseTokenRequest {
        token: message.token.clone(),
        secret_hash: hash_secret(&message.token, &message.secret),
        roles: message.roles.clone(),
        name: message.name.clone(),
        fallback_name: message.fallback_name.clone(),
        key: signing.key_hash(),
        cert_ttl_ms: to_millis(signer.cert_ttl),
        issuer: signer.ca.fingerprint().to_string(),
        previous: previous.map(|previous| certificate_message(&(&previous).into())),
    };
    let joined = api.use_token(Request::new(usage)).await?.into_inner();
    let role = joined.role.parse().map_err(|error| invalid("role", error))?;
    let name = mosec_types::NodeId::new(joined.name).map_err(|error| invalid("name", error))?;
    let peer = PeerIdentity { role, name };
    tracing::info!(%peer, token = message.token, "joined");
    let claims = match joined.certificate {
        Some(certificate) => parse_certificate(certificate)?.claims(),
        None => Claims::new(peer, SystemTime::now()),
    };
    signer.sign(&signing, &claims, signer.validity(api).await)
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
        issuer: Some(message.issuer.clone()).filter(|issuer| !issuer.is_empty()),
    };
    let now = hosts::cluster_time(api);
    if let Some(previous) = message.previous.clone() {
        let next = keep_name(&*api.read().await?, &usage, &parse_certificate(previous)?, now);
        if let Some(next) = next.map_err(|refusal| rejection_status(&refusal))? {
            return Ok(proto::UseTokenResponse {
                role: next.peer.0.role.name().into(),
                name: next.peer.0.name.to_string(),
                certificate: Some(certificate_message(&next)),
            });
        }
    }
    // Reject invalid requests before writing to the log, because callers without a certificate could fill it.
    // The local state may be outdated, so confirm the rejection with the latest state.
    let mut checked = tokens::check_join(&api.model.borrow(), &usage, now);
    if checked.is_err() {
        checked = tokens::check_join(&*api.read().await?, &usage, now);
    }
    let (Peer(peer), is_repeat) = checked.map_err(|refusal| {
        tracing::info!(%refusal, "join rejected");
        rejection_status(&refusal)
    })?;
    if (api.model.borrow().tokens.get(&usage.id)).is_some_and(|token| token.is_from_the_future(now)) {
        // Only the leader knows the time of the cluster.
        api.read().await?;
        return Err(Status::permission_denied(format!(
            "token {} was created at a later time than the clocks of the cluster show: correct them, or create a new token",
            usage.id
        ))
        .into());
    }
    if !is_repeat && takes_name_in_use(api, &usage.id, &peer) {
        // The joiner tries again, because its predecessor may have ended a moment ago.
        let problem = format!("{peer} is running: stop it, or choose another --name");
        return Err(Status::unavailable(problem).into());
    }
    let command = Command::UseToken {
        // The audit trail replaces this with the joiner's name once it is known.
        origin: origin(api, &format!("token {}", usage.id)),
        usage: Box::new(usage),
    };
    let is_recorded = !message.issuer.is_empty() && api.model.borrow().format >= THIRD;
    let peer = match api.write(command, None).await? {
        Reply::Joined { peer } => peer.0,
        other => return Err(unexpected_reply(&other).into()),
    };
    let model = api.model.borrow().clone();
    let certificate = model.identities.get(&peer).map(|record| &record.certificate);
    let certificate = certificate.filter(|certificate| certificate.key == message.key);
    // Without its record, the certificate would lack the scope of the token.
    if is_recorded && certificate.is_none() {
        let problem = format!(
            "the identity of {peer} is not recorded: another one has joined at the same time, or the cluster has too many"
        );
        return Err(Status::aborted(problem).into());
    }
    Ok(proto::UseTokenResponse {
        role: peer.role.name().into(),
        name: peer.name.to_string(),
        certificate: certificate.filter(|_| is_recorded).map(certificate_message),
    })
}

/// Returns the next certificate of a joiner whose token is valid, except that the joiner itself has taken the name.
///
/// # Errors
/// Returns an error if the `previous` certificate is revoked, because a token that was left in the settings of the process
/// would otherwise undo that.
fn keep_name(
    model: &Model,
    usage: &TokenUse,
    previous: &CertificateRecord,
    now_unix_ms: u64,
) -> Result<Option<CertificateRecord>, Refusal> {
    if previous.is_revoked(&model.trust) {
        return Err(Refusal::Revoked(previous.peer.clone()));
    }
    let Peer(peer) = &previous.peer;
    let token = model.tokens.get(&usage.id);
    let suits = token
        .is_some_and(|token| token.new.role == peer.role.name() && !token.is_from_the_future(now_unix_ms));
    match tokens::check_join(model, usage, now_unix_ms) {
        Err(Refusal::Token {
            problem: TokenProblem::NameTaken(name),
            ..
        }) if suits && name == peer.name.as_str() => Ok(readmit::successor(model, previous).ok()),
        _ => Ok(None),
    }
}

/// Returns whether a joiner with a token for many names would take the name of a running process.
fn takes_name_in_use(api: &Api, token: &str, peer: &PeerIdentity) -> bool {
    let model = api.model.borrow().clone();
    if model
        .tokens
        .get(token)
        .is_none_or(|token| token.new.name_prefix.is_none())
    {
        return false;
    }
    // Only the leader decides, because the state of other members may be outdated.
    let is_running = api.leadership.read(|leader| match peer.role {
        Role::Agent => model
            .nodes
            .get(&peer.name)
            .is_some_and(|node| node.health == NodeHealth::Up),
        _ => {
            let mut gateways = leader.gateways.list(Instant::now());
            gateways.any(|gateway| gateway.name == peer.name.as_str() && !gateway.is_unreachable())
        }
    });
    is_running == Some(true)
}
