//! API calls for secrets. The leader encrypts a value before it enters the log.

pub(crate) mod keys;
pub(crate) mod values;

use std::collections::BTreeSet;

use mosec_api::{MAX_SECRET_BYTES, proto};
use mosec_scheduler::state::model::secrets::Secret;
use mosec_scheduler::state::{Command, Model, ScopeChange, SecretChange};
use mosec_types::SecretName;
use mosec_types::secret::SecretValue;
use mosec_types::topology::Deployment;
use tonic::Status;

use super::forward::{Failure, parse_scope};
use super::{Api, invalid, origin};

pub(crate) async fn set(
    api: &Api,
    request: &proto::SetSecretRequest,
) -> Result<proto::ChangeResponse, Failure> {
    let name = parse_name(&request.name)?;
    let scope = match request.pipelines.as_deref() {
        None => ScopeChange::Keep,
        Some("") => ScopeChange::Remove,
        Some(text) => ScopeChange::Set(text.parse().map_err(|error| invalid("pipelines", error))?),
    };
    let value = match request.value.as_deref() {
        None => None,
        Some(bytes) if (1..=MAX_SECRET_BYTES).contains(&bytes.len()) => {
            keys::check_first_key(api, &*api.read().await?).await?;
            Some(keys::seal(api, &name, &SecretValue::new(bytes))?)
        }
        Some(bytes) => {
            let problem = format!("expected 1 to {MAX_SECRET_BYTES} bytes, found {}", bytes.len());
            return Err(invalid("value", problem).into());
        }
    };
    let limit = parse_scope(&request.by_scope)?;
    let command = Command::SetSecret {
        change: Box::new(SecretChange {
            name,
            value,
            scope,
            limit,
        }),
        origin: origin(&request.by),
    };
    api.change(command, &request.dedup).await
}

pub(crate) async fn delete(
    api: &Api,
    request: &proto::DeleteSecretRequest,
) -> Result<proto::ChangeResponse, Failure> {
    let command = Command::DeleteSecret {
        name: parse_name(&request.name)?,
        limit: parse_scope(&request.by_scope)?,
        origin: origin(&request.by),
    };
    api.change(command, &request.dedup).await
}

pub(crate) async fn list(
    api: &Api,
    request: &proto::ListSecretsRequest,
) -> Result<proto::ListSecretsResponse, Failure> {
    let (limit, model) = (parse_scope(&request.by_scope)?, api.read().await?);
    let visible = model
        .secrets
        .iter()
        .filter(|(_, secret)| secret.is_managed_by(limit.as_ref()));
    let secrets = visible.filter_map(|(name, secret)| to_record(api, &model, name, secret));
    Ok(proto::ListSecretsResponse {
        secrets: secrets.collect(),
    })
}

fn to_record(api: &Api, model: &Model, name: &SecretName, secret: &Secret) -> Option<proto::SecretRecord> {
    let (&version, newest) = secret.newest()?;
    let pipelines = |is_selected: &dyn Fn(&Deployment) -> bool| {
        let users = model.users_of_secret(name).filter(|user| is_selected(user));
        Vec::from_iter(BTreeSet::from_iter(users.map(|user| user.spec.name.to_string())))
    };
    Some(proto::SecretRecord {
        name: name.to_string(),
        pipelines: secret.scope.clone().map(String::from).unwrap_or_default(),
        version,
        set_by: secret.origin.by.clone(),
        set_at_unix_ms: secret.origin.at_unix_ms,
        used_by: pipelines(&|_| true),
        outdated: pipelines(&|user| user.phase.needs_replicas() && user.revision.0 < version),
        key: newest.key.clone(),
        is_readable: api.keyring.open(name, newest).is_some(),
    })
}

fn parse_name(name: &str) -> Result<SecretName, Status> {
    // The error does not quote the text, which may be a value in the wrong place.
    SecretName::new(name).map_err(|_| invalid("name", "expected 1 to 63 characters of a-z, 0-9, '-' and '_'"))
}
