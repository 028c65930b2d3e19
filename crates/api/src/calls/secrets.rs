//! Client calls for secrets.

use std::collections::BTreeMap;
use std::fmt;

use mosec_types::secret::SecretValue;
use mosec_types::{Scope, SecretName, StageKey};

use crate::client::{ControlClient, ControlError};
use crate::generated::proto;

/// Maximum size of a value. Enough for a key with its certificate chain, and it fits into one log entry.
pub const MAX_SECRET_BYTES: usize = 24 * 1024;

impl ControlClient {
    /// Creates or changes a secret. Running revisions keep their value.
    ///
    /// Without `value`, only the scope changes. Without `scope`, the secret keeps its scope, and `Some(None)` removes it.
    pub async fn set_secret(
        &self,
        name: &SecretName,
        value: Option<&SecretValue>,
        scope: Option<Option<&Scope>>,
    ) -> Result<(), ControlError> {
        let request = proto::SetSecretRequest {
            name: name.to_string(),
            value: value.map(|value| value.expose().to_vec()),
            pipelines: scope.map(|scope| scope.map(Scope::to_string).unwrap_or_default()),
            dedup: Some(self.next_dedup()),
            ..Default::default()
        };
        self.call(request).await.map(drop)
    }

    /// Returns the secrets that the caller may see, ordered by name and without their values.
    pub async fn secrets(&self) -> Result<Vec<proto::SecretRecord>, ControlError> {
        Ok(self.call(proto::ListSecretsRequest::default()).await?.secrets)
    }

    /// Deletes a secret that is not in use.
    pub async fn delete_secret(&self, name: &SecretName) -> Result<(), ControlError> {
        let request = proto::DeleteSecretRequest {
            name: name.to_string(),
            dedup: Some(self.next_dedup()),
            ..Default::default()
        };
        self.call(request).await.map(drop)
    }

    /// Returns the values of all secrets of a stage. The caller must be the agent of a node that the stage is placed on.
    pub async fn get_secrets(
        &self,
        stage: StageKey,
    ) -> Result<BTreeMap<SecretName, SecretValue>, ControlError> {
        let request = proto::GetSecretsRequest {
            revision: stage.revision.0,
            stage: stage.stage.0.into(),
        };
        let parse = |(name, value)| match SecretName::new(name) {
            Ok(name) => Ok((name, SecretValue::new(value))),
            Err(error) => Err(ControlError::Rejected {
                code: tonic::Code::Internal,
                message: format!("the control plane sent an {error}"),
            }),
        };
        self.call(request).await?.values.into_iter().map(parse).collect()
    }

    /// Encrypts some more values with the first key of the members. Repeat the call until it changes nothing.
    pub async fn rekey_secrets(&self) -> Result<proto::RekeySecretsResponse, ControlError> {
        self.call(proto::RekeySecretsRequest::default()).await
    }
}

impl fmt::Debug for proto::SetSecretRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut request = f.debug_struct("SetSecretRequest");
        request.field("name", &self.name).finish_non_exhaustive()
    }
}

impl fmt::Debug for proto::GetSecretsResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut response = f.debug_struct("GetSecretsResponse");
        response
            .field("names", &self.values.keys())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_has_no_values() {
        let request = proto::SetSecretRequest {
            name: "hf".into(),
            value: Some(vec![77]),
            ..Default::default()
        };
        let response = proto::GetSecretsResponse {
            values: [("hf".into(), vec![77])].into(),
        };
        assert_eq!(
            format!("{request:?} {response:?} {:?}", SecretValue::new([77])),
            r#"SetSecretRequest { name: "hf", .. } GetSecretsResponse { names: ["hf"], .. } SecretValue(..)"#
        );
    }
}
