//! Client calls for API keys.

use std::time::Duration;

use mosec_types::{ApiKey, KeyName};

use crate::control::client::{ControlClient, ControlError, Service};
use crate::control::proto;

impl ControlClient {
    /// Registers a key that the caller has created. It expires after `ttl`, by the clock of the leader.
    pub async fn create_key(&self, key: &ApiKey, ttl: Option<Duration>) -> Result<(), ControlError> {
        let request = proto::CreateKeyRequest {
            key: Some(key.into()),
            ttl_ms: ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)),
            dedup: Some(self.next_dedup()),
            by: String::new(),
        };
        let send = |mut client: Service, request| async move { client.create_key(request).await };
        self.call(request, send).await.map(drop)
    }

    /// Returns all keys, ordered by name.
    pub async fn keys(&self) -> Result<Vec<proto::KeyRecord>, ControlError> {
        let send = |mut client: Service, request| async move { client.list_keys(request).await };
        Ok(self.call(proto::ListKeysRequest {}, send).await?.keys)
    }

    pub async fn delete_key(&self, name: &KeyName) -> Result<(), ControlError> {
        let request = proto::DeleteKeyRequest {
            name: name.to_string(),
            dedup: Some(self.next_dedup()),
            by: String::new(),
        };
        let send = |mut client: Service, request| async move { client.delete_key(request).await };
        self.call(request, send).await.map(drop)
    }
}
