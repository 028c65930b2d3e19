//! Client calls for operators: the audit log, join tokens and accepting a history.

use std::time::Duration;

use mosec_types::HistoryId;

use crate::control::client::{ControlClient, ControlError, Service};
use crate::control::proto;
use crate::tls::{JoinToken, Role};

/// Time limit for accepting a history. The control plane may have to write hundreds of entries to its Raft log.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(60);

/// Properties of a new join token.
#[derive(Debug, Clone)]
pub struct TokenSpec {
    /// Role of the certificates issued for the token.
    pub role: Role,
    /// Name that the token is valid for. If `None`, it is valid for any unused name.
    pub name: Option<String>,
    pub ttl: Duration,
    pub uses: u32,
}

impl ControlClient {
    /// Returns the changes that users requested, including rejected ones, oldest first. If `limit` is set, returns only
    /// the newest `limit` changes.
    pub async fn audit(&self, limit: Option<u32>) -> Result<Vec<proto::AuditRecord>, ControlError> {
        let request = proto::AuditRequest {
            limit: limit.unwrap_or(0),
        };
        let reply = self.call(request, |mut client, request| async move {
            client.audit(request).await
        });
        Ok(reply.await?.records)
    }

    /// Accepts the control plane's history, so that processes with an earlier history follow it.
    ///
    /// If `history` is set, the call only succeeds if it is the control plane's current history.
    pub async fn accept_history(
        &self,
        history: Option<HistoryId>,
    ) -> Result<proto::AcceptHistoryResponse, ControlError> {
        let request = proto::AcceptHistoryRequest {
            history: history.map_or(0, HistoryId::get),
            by: String::new(),
        };
        let send = |mut client: Service, request| async move { client.accept_history(request).await };
        self.call_within((ACCEPT_TIMEOUT, ACCEPT_TIMEOUT), request, send)
            .await
    }

    /// Registers a token that the caller has created. Returns its expiry time in milliseconds since 1970. The call can
    /// be repeated safely.
    pub async fn create_token(&self, token: &JoinToken, spec: &TokenSpec) -> Result<u64, ControlError> {
        let request = proto::CreateTokenRequest {
            id: token.id().to_owned(),
            secret_hash: token.secret_hash(),
            role: spec.role.name().to_owned(),
            name: spec.name.clone().unwrap_or_default(),
            ttl_ms: u64::try_from(spec.ttl.as_millis()).unwrap_or(u64::MAX),
            uses: spec.uses,
            by: String::new(),
        };
        let reply = self.call(request, |mut client, request| async move {
            client.create_token(request).await
        });
        Ok(reply.await?.expires_at_unix_ms)
    }

    /// Returns all tokens, ordered by expiry time.
    pub async fn tokens(&self) -> Result<Vec<proto::TokenRecord>, ControlError> {
        let request = proto::ListTokensRequest {};
        let reply = self.call(request, |mut client, request| async move {
            client.list_tokens(request).await
        });
        Ok(reply.await?.tokens)
    }

    /// Revokes a token.
    pub async fn revoke_token(&self, id: &str) -> Result<(), ControlError> {
        let request = proto::RevokeTokenRequest {
            id: id.to_owned(),
            by: String::new(),
        };
        self.call(request, |mut client, request| async move {
            client.revoke_token(request).await
        })
        .await?;
        Ok(())
    }
}
