//! API calls that create, list and revoke join tokens.

use mosec_api::{LIMITED_ROLE_REMARK, NEVER_MS, proto};
use mosec_scheduler::state::limits::MAX_USES;
use mosec_scheduler::state::model::tokens::{Token, TokenState};
use mosec_scheduler::state::{Command, NewToken};
use mosec_tls::{Role, UNLIMITED_USES};
use mosec_types::NodeId;
use tonic::Status;

use super::origin;
use crate::api::forward::Failure;
use crate::api::reports::hosts::cluster_time;
use crate::api::{Api, invalid};

/// Maximum lifetime of a token for users and members, so that leaked tokens expire.
const MAX_TTL_MS: u64 = 30 * 24 * 60 * 60 * 1000;
/// Number of hexadecimal digits of a token's id and of a SHA-256 hash.
const ID_DIGITS: usize = 12;
const HASH_DIGITS: usize = 64;

pub(crate) async fn create(
    api: &Api,
    request: &proto::CreateTokenRequest,
) -> Result<proto::CreateTokenResponse, Failure> {
    let origin = origin(api, &request.by);
    let token = Box::new(new_token(request, origin.at_unix_ms)?);
    let expires_at_unix_ms = token.expires_at_unix_ms;
    api.write(Command::CreateToken { token, origin }, None).await?;
    Ok(proto::CreateTokenResponse { expires_at_unix_ms })
}

pub(crate) async fn list(
    api: &Api,
    _: &proto::ListTokensRequest,
) -> Result<proto::ListTokensResponse, Failure> {
    let (model, now) = (api.read().await?, cluster_time(api));
    let mut tokens = model.tokens.list();
    // A new token ends the listing of old ones. They stay stored, because its time may be wrong.
    let last_created = tokens.iter().map(|token| token.created.at_unix_ms).max();
    tokens.retain(|token| !token.has_long_expired(now.min(last_created.unwrap_or(0))));
    let tokens = tokens.into_iter().map(|token| to_message(token, now)).collect();
    Ok(proto::ListTokensResponse { tokens })
}

pub(crate) async fn revoke(
    api: &Api,
    request: &proto::RevokeTokenRequest,
) -> Result<proto::RevokeTokenResponse, Failure> {
    let command = Command::RevokeToken {
        id: hex_digits("id", &request.id, ID_DIGITS)?,
        origin: origin(api, &request.by),
    };
    api.write(command, None).await?;
    Ok(proto::RevokeTokenResponse {})
}

fn new_token(message: &proto::CreateTokenRequest, now_unix_ms: u64) -> Result<NewToken, Status> {
    let pipelines = (!message.pipelines.is_empty()).then(|| message.pipelines.parse());
    let pipelines = pipelines
        .transpose()
        .map_err(|error| invalid("pipelines", error))?;
    let role = message
        .role
        .strip_suffix(LIMITED_ROLE_REMARK)
        .filter(|_| pipelines.is_some());
    let role: Role = role
        .unwrap_or(&message.role)
        .parse()
        .map_err(|error| invalid("role", error))?;
    if pipelines.is_some() && role != Role::Deployer {
        return Err(invalid(
            "pipelines",
            format!("only deployers can be limited, found the role {role}"),
        ));
    }
    // Only agents and gateways are started by machines, without an operator who creates a token for each.
    let is_for_fleet = matches!(role, Role::Agent | Role::Gateway);
    if message.ttl_ms == 0 {
        return Err(invalid("ttl", "expected a time above zero, found 0 s"));
    }
    if message.ttl_ms > MAX_TTL_MS && !is_for_fleet {
        let found = match message.ttl_ms {
            NEVER_MS => "never".to_owned(),
            ttl_ms => format!("{} s", ttl_ms / 1000),
        };
        let problem = format!(
            "expected up to 30 days for the role {role}, found {found}: only tokens for agents and gateways can last longer"
        );
        return Err(invalid("ttl", problem));
    }
    let is_unlimited = message.uses == UNLIMITED_USES;
    if !is_unlimited && !(1..=MAX_USES).contains(&message.uses) {
        let problem = format!("expected 1 to {MAX_USES} or unlimited, found {}", message.uses);
        return Err(invalid("uses", problem));
    }
    let name_prefix = message.name.strip_suffix('*');
    if (is_unlimited || name_prefix.is_some()) && !is_for_fleet {
        let problem = format!("expected agent or gateway with --uses unlimited or --names, found {role}");
        return Err(invalid("role", problem));
    }
    let name = optional_name(name_prefix.unwrap_or(&message.name))?;
    Ok(NewToken {
        id: hex_digits("id", &message.id, ID_DIGITS)?,
        secret_hash: hex_digits("secret_hash", &message.secret_hash, HASH_DIGITS)?,
        role: role.name().to_owned(),
        name: name.filter(|_| name_prefix.is_none()),
        name_prefix: name_prefix.map(str::to_owned),
        expires_at_unix_ms: now_unix_ms.saturating_add(message.ttl_ms),
        uses: message.uses,
        pipelines,
    })
}

pub(crate) fn optional_name(name: &str) -> Result<Option<NodeId>, Status> {
    let name = (!name.is_empty()).then(|| NodeId::new(name));
    name.transpose().map_err(|error| invalid("name", error))
}

/// Checks that `text` consists of `digits` hexadecimal digits.
fn hex_digits(field: &str, text: &str, digits: usize) -> Result<String, Status> {
    let valid = text.len() == digits && text.bytes().all(|digit| digit.is_ascii_hexdigit());
    if valid {
        return Ok(text.to_owned());
    }
    let problem = format!("expected {digits} hexadecimal digits, found {} bytes", text.len());
    Err(invalid(field, problem))
}

fn to_message(token: &Token, now_unix_ms: u64) -> proto::TokenRecord {
    let new = &token.new;
    let state = match token.state(now_unix_ms) {
        TokenState::Open if token.is_from_the_future(now_unix_ms) => TokenState::Expired,
        state => state,
    };
    proto::TokenRecord {
        id: new.id.clone(),
        role: new.role.clone(),
        name: new.name.as_ref().map(ToString::to_string).unwrap_or_default(),
        expires_at_unix_ms: new.expires_at_unix_ms,
        names: new
            .name_prefix
            .as_ref()
            .map(|prefix| format!("{prefix}*"))
            .unwrap_or_default(),
        uses: new.uses,
        earlier_uses: token.earlier_uses,
        used_by: token
            .used_by
            .iter()
            .map(|(peer, _)| peer.0.name.to_string())
            .collect(),
        created_by: token.created.by.clone(),
        created_at_unix_ms: token.created.at_unix_ms,
        pipelines: new.pipelines.clone().map(String::from).unwrap_or_default(),
        state: state.name().into(),
    }
}
