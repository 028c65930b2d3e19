//! Client calls for join tokens and API keys.

use std::time::Duration;

use mosec_tls::{JoinToken, Role};
use mosec_types::units::to_millis;
use mosec_types::{ApiKey, KeyName, Scope};

use crate::client::{ControlClient, ControlError};
use crate::generated::proto;

/// Lifetime and expiry time of a token that does not expire.
pub const NEVER_MS: u64 = u64::MAX;

/// Properties of a new join token.
#[derive(Debug, Clone)]
pub struct TokenSpec {
    /// Role of the certificates issued for the token.
    pub role: Role,
    /// Name that the token is valid for, or a prefix followed by `*`. If `None`, it is valid for any unused name.
    pub name: Option<String>,
    pub ttl: Duration,
    pub uses: u32,
    /// The pipelines to which deployers are limited.
    pub pipelines: Option<Scope>,
}

/// Follows the role of a token with a scope. A member of an earlier release rejects this role, instead of creating a token
/// without limits.
pub const LIMITED_ROLE_REMARK: &str = " with --pipelines, which needs an upgrade of all members";

impl ControlClient {
    /// Registers a token that the caller has created. Returns its expiry time in milliseconds since 1970. The call can
    /// be repeated safely.
    pub async fn create_token(&self, token: &JoinToken, spec: &TokenSpec) -> Result<u64, ControlError> {
        let request = proto::CreateTokenRequest {
            id: token.id().to_owned(),
            secret_hash: token.secret_hash(),
            role: spec.role.name().to_owned() + spec.pipelines.as_ref().map_or("", |_| LIMITED_ROLE_REMARK),
            pipelines: spec.pipelines.clone().map(String::from).unwrap_or_default(),
            name: spec.name.clone().unwrap_or_default(),
            ttl_ms: to_millis(spec.ttl),
            uses: spec.uses,
            by: String::new(),
        };
        Ok(self.call(request).await?.expires_at_unix_ms)
    }

    /// Returns all tokens, ordered by expiry time.
    pub async fn tokens(&self) -> Result<Vec<proto::TokenRecord>, ControlError> {
        Ok(self.call(proto::ListTokensRequest {}).await?.tokens)
    }

    /// Revokes a token.
    pub async fn revoke_token(&self, id: &str) -> Result<(), ControlError> {
        let request = proto::RevokeTokenRequest {
            id: id.to_owned(),
            by: String::new(),
        };
        self.call(request).await.map(drop)
    }

    /// Registers a key that the caller has created. It expires after `ttl`, by the clock of the leader.
    pub async fn create_key(&self, key: &ApiKey, ttl: Option<Duration>) -> Result<(), ControlError> {
        let request = proto::CreateKeyRequest {
            key: key.pipelines.is_none().then(|| key.into()),
            limited_key: key.pipelines.is_some().then(|| key.into()),
            ttl_ms: ttl.map(to_millis),
            dedup: Some(self.next_dedup()),
            by: String::new(),
        };
        self.call(request).await.map(drop)
    }

    /// Returns all keys, ordered by name.
    pub async fn keys(&self) -> Result<Vec<proto::KeyRecord>, ControlError> {
        Ok(self.call(proto::ListKeysRequest {}).await?.keys)
    }

    pub async fn delete_key(&self, name: &KeyName) -> Result<(), ControlError> {
        let request = proto::DeleteKeyRequest {
            name: name.to_string(),
            dedup: Some(self.next_dedup()),
            by: String::new(),
        };
        self.call(request).await.map(drop)
    }
}
