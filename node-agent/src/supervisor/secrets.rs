//! Waits for the secrets of a replica before its start.

use std::time::Duration;

use mosec_provision::secrets::{SecretError, StageSecrets};
use mosec_types::{SecretName, StartPhase};

use super::progress::StartReport;
use super::replica::Replica;

/// Pause between two calls to a control plane that is unavailable. Each call tries all members.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

impl Replica {
    /// Returns the secrets of the stage. Waits while the control plane is unavailable, and shows this in `report`.
    pub(super) async fn wait_for_secrets(
        &self,
        report: &StartReport<'_>,
    ) -> Result<StageSecrets, SecretError> {
        if self.stage.secrets.is_empty() {
            return Ok(StageSecrets::default());
        }
        let no_source = || SecretError::Rejected("this agent has no source for them".into());
        let store = self.agent.secrets.as_ref().ok_or_else(no_source)?;
        let names = self.stage.secrets.values().map(|used| &used.name);
        let names = Vec::from_iter(names.map(SecretName::as_str)).join(", ");
        let mut line = format!("needs the secrets {names}");
        let mut pause = Duration::ZERO;
        loop {
            let attempt = async {
                tokio::time::sleep(pause).await;
                store.get(&self.pool.spec, self.pool.stage).await
            };
            let reason = match report
                .during_with_line(attempt, || StartPhase::Waiting, || line.clone())
                .await
            {
                Err(SecretError::Unavailable(reason)) => reason,
                result => return result,
            };
            if pause.is_zero() {
                tracing::warn!(stage = %self.pool.stage, replica = %self.id, reason, "worker waits for its secrets");
            }
            line = format!("needs the secrets {names}, but {reason}");
            pause = RETRY_PAUSE;
        }
    }
}
