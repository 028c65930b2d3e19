//! API calls that create, list and revoke join tokens.

use mosec_types::NodeId;
use mosec_wire::control::proto;
use mosec_wire::tls::Role;
use tonic::{Request, Response, Status};

use crate::access;
use crate::api::{Api, check_reply, forward, invalid, now_unix_ms, origin, unexpected_reply};
use crate::raft::handle::ProposeError;
use crate::state::limits::MAX_USES;
use crate::state::model::tokens::Token;
use crate::state::{Command, NewToken, Reply, TokenProblem};

/// Maximum lifetime of a token, so that leaked tokens expire. A month is enough to deliver and install new hosts.
const MAX_TTL_MS: u64 = 30 * 24 * 60 * 60 * 1000;
/// Number of hexadecimal digits of a token's id and of a SHA-256 hash.
const ID_DIGITS: usize = 12;
const HASH_DIGITS: usize = 64;

pub(crate) async fn create(
    api: &Api,
    mut request: Request<proto::CreateTokenRequest>,
) -> Result<Response<proto::CreateTokenResponse>, Status> {
    let user = access::requesting_user(&request, &request.get_ref().by);
    let origin = origin(&user);
    let token = new_token(request.get_ref(), origin.at_unix_ms)?;
    let expires_at_unix_ms = token.expires_at_unix_ms;
    request.get_mut().by = user;
    let command = Command::CreateToken {
        token: Box::new(token),
        origin,
    };
    match api.handle.propose(command.into()).await {
        Err(ProposeError::NotLeader { leader }) => {
            let send =
                |mut client: forward::Client, request| async move { client.create_token(request).await };
            api.forward(leader, request, send).await
        }
        reply => match check_reply(reply)? {
            Reply::Done { .. } => Ok(Response::new(proto::CreateTokenResponse { expires_at_unix_ms })),
            other => Err(unexpected_reply(&other)),
        },
    }
}

pub(crate) async fn list(
    api: &Api,
    request: Request<proto::ListTokensRequest>,
) -> Result<Response<proto::ListTokensResponse>, Status> {
    let send = |mut client: forward::Client, request| async move { client.list_tokens(request).await };
    let respond = |_: &proto::ListTokensRequest| {
        let (model, now) = (api.model.borrow().clone(), now_unix_ms());
        let tokens = model.tokens.list();
        let tokens = tokens.into_iter().map(|token| to_message(token, now)).collect();
        Ok(proto::ListTokensResponse { tokens })
    };
    api.read_on_leader(request, send, respond).await
}

pub(crate) async fn revoke(
    api: &Api,
    mut request: Request<proto::RevokeTokenRequest>,
) -> Result<Response<proto::RevokeTokenResponse>, Status> {
    let user = access::requesting_user(&request, &request.get_ref().by);
    let command = Command::RevokeToken {
        id: hex_digits("id", &request.get_ref().id, ID_DIGITS)?,
        origin: origin(&user),
    };
    request.get_mut().by = user;
    match api.handle.propose(command.into()).await {
        Err(ProposeError::NotLeader { leader }) => {
            let send =
                |mut client: forward::Client, request| async move { client.revoke_token(request).await };
            api.forward(leader, request, send).await
        }
        reply => check_reply(reply).map(|_| Response::new(proto::RevokeTokenResponse {})),
    }
}

fn new_token(message: &proto::CreateTokenRequest, now_unix_ms: u64) -> Result<NewToken, Status> {
    let role: Role = message.role.parse().map_err(|error| invalid("role", error))?;
    if !(1..=MAX_TTL_MS).contains(&message.ttl_ms) {
        let problem = format!("expected up to 30 days, found {} s", message.ttl_ms / 1000);
        return Err(invalid("ttl", problem));
    }
    if !(1..=MAX_USES).contains(&message.uses) {
        let problem = format!("expected 1 to {MAX_USES}, found {}", message.uses);
        return Err(invalid("uses", problem));
    }
    Ok(NewToken {
        id: hex_digits("id", &message.id, ID_DIGITS)?,
        secret_hash: hex_digits("secret_hash", &message.secret_hash, HASH_DIGITS)?,
        role: role.name().to_owned(),
        name: optional_name(&message.name)?,
        expires_at_unix_ms: now_unix_ms.saturating_add(message.ttl_ms),
        uses: message.uses,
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
    proto::TokenRecord {
        id: new.id.clone(),
        role: new.role.clone(),
        name: new.name.as_ref().map(ToString::to_string).unwrap_or_default(),
        expires_at_unix_ms: new.expires_at_unix_ms,
        uses: new.uses,
        used_by: token
            .used_by
            .iter()
            .map(|(peer, _)| peer.0.name.to_string())
            .collect(),
        created_by: token.created.by.clone(),
        created_at_unix_ms: token.created.at_unix_ms,
        state: token.state(now_unix_ms).name().into(),
    }
}

/// Returns the status for a rejected token operation.
pub(crate) fn rejection_status(problem: &TokenProblem, text: String) -> Status {
    match problem {
        TokenProblem::TooMany | TokenProblem::TooManyNames => Status::resource_exhausted(text),
        TokenProblem::Exists => Status::already_exists(text),
        TokenProblem::UnknownRole(_) => Status::invalid_argument(text),
        TokenProblem::Unknown => Status::not_found(text),
        TokenProblem::WrongSecret
        | TokenProblem::Revoked { .. }
        | TokenProblem::Expired { .. }
        | TokenProblem::UsedUp { .. }
        | TokenProblem::WrongRole { .. }
        | TokenProblem::WrongName { .. }
        | TokenProblem::NoName
        | TokenProblem::NameTaken(_) => Status::permission_denied(text),
    }
}
