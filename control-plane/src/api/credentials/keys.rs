//! API calls that create, list and delete API keys.

use mosec_types::{ApiKey, KeyName};
use mosec_wire::control::proto;
use tonic::{Request, Response, Status};

use crate::api::pipelines::changes::{Change, accessors};
use crate::api::{Api, forward, invalid, now_unix_ms};
use crate::state::model::keys::KeyRecord;
use crate::state::{Command, Origin};

impl Change for proto::CreateKeyRequest {
    accessors!();

    fn command(&self, origin: Origin) -> Result<Command, Status> {
        let message = self.key.clone().ok_or_else(|| invalid("key", "is missing"))?;
        let key = ApiKey {
            expires_at_unix_ms: self.ttl_ms.map(|ttl| origin.at_unix_ms.saturating_add(ttl)),
            ..ApiKey::try_from(message).map_err(|error| invalid("key", error))?
        };
        Ok(Command::CreateKey {
            key: Box::new(key),
            origin,
        })
    }
}

impl Change for proto::DeleteKeyRequest {
    accessors!();

    fn command(&self, origin: Origin) -> Result<Command, Status> {
        let name = KeyName::new(&self.name).map_err(|error| invalid("name", error))?;
        Ok(Command::DeleteKey { name, origin })
    }
}

pub(crate) async fn list(
    api: &Api,
    request: Request<proto::ListKeysRequest>,
) -> Result<Response<proto::ListKeysResponse>, Status> {
    let send = |mut client: forward::Client, request| async move { client.list_keys(request).await };
    let respond = |_: &proto::ListKeysRequest| {
        let (model, now) = (api.model.borrow().clone(), now_unix_ms());
        let to_message = |KeyRecord { key, created }: &KeyRecord| proto::KeyRecord {
            key: Some(key.into()),
            expired: key.is_expired(now),
            created_by: created.by.clone(),
            created_at_unix_ms: created.at_unix_ms,
        };
        let keys = model.keys.records().map(to_message).collect();
        Ok(proto::ListKeysResponse { keys })
    };
    api.read_on_leader(request, send, respond).await
}
