//! API calls that create, list and delete API keys.

use mosec_api::proto;
use mosec_scheduler::state::Command;
use mosec_scheduler::state::model::keys::KeyRecord;
use mosec_types::feature::Feature;
use mosec_types::{ApiKey, KeyName};

use super::origin;
use crate::api::forward::Failure;
use crate::api::pipelines::features;
use crate::api::reports::hosts::cluster_time;
use crate::api::{Api, invalid};

pub(crate) async fn create(
    api: &Api,
    request: &proto::CreateKeyRequest,
) -> Result<proto::ChangeResponse, Failure> {
    let origin = origin(api, &request.by);
    let message = match (&request.key, &request.limited_key) {
        (Some(key), None) if key.pipelines.is_none() => key.clone(),
        (None, Some(key)) if key.pipelines.is_some() => key.clone(),
        (None, None) => return Err(invalid("key", "is missing").into()),
        _ => {
            let expected =
                "expected either a key without `pipelines` here, or one with them in `limited_key`";
            return Err(invalid("key", expected).into());
        }
    };
    let key = Box::new(ApiKey {
        expires_at_unix_ms: request.ttl_ms.map(|ttl| origin.at_unix_ms.saturating_add(ttl)),
        ..ApiKey::try_from(message).map_err(|error| invalid("key", error))?
    });
    let needed = Feature::needed_by_key(&key);
    if !needed.is_empty() {
        features::require(api, needed).await?;
    }
    let command = Command::CreateKey { key, origin };
    api.change(command, &request.dedup).await
}

pub(crate) async fn delete(
    api: &Api,
    request: &proto::DeleteKeyRequest,
) -> Result<proto::ChangeResponse, Failure> {
    let command = Command::DeleteKey {
        name: KeyName::new(&request.name).map_err(|error| invalid("name", error))?,
        origin: origin(api, &request.by),
    };
    api.change(command, &request.dedup).await
}

pub(crate) async fn list(api: &Api, _: &proto::ListKeysRequest) -> Result<proto::ListKeysResponse, Failure> {
    let (model, now) = (api.read().await?, cluster_time(api));
    let to_message = |KeyRecord { key, created }: &KeyRecord| proto::KeyRecord {
        key: Some(key.into()),
        expired: key.is_expired(now),
        created_by: created.by.clone(),
        created_at_unix_ms: created.at_unix_ms,
    };
    let keys = model.keys.records().map(to_message).collect();
    Ok(proto::ListKeysResponse { keys })
}
