//! Waits for the model files of a replica.

use std::sync::Arc;

use mosec_types::StartPhase;

use super::progress::StartReport;
use super::replica::Replica;
use crate::model_files::{Token, View};
use crate::secrets::StageSecrets;

impl Replica {
    /// Returns `None` if the stage lists no files, or if this agent is not part of a cluster.
    pub(super) async fn wait_for_model_files(
        &self,
        report: &StartReport<'_>,
        secrets: &StageSecrets,
    ) -> anyhow::Result<Option<Arc<View>>> {
        let models = &self.stage.model_files;
        let Some(store) = self.agent.models.as_ref().filter(|_| !models.is_empty()) else {
            for model in models.iter().filter(|model| model.revision.is_some()) {
                tracing::warn!(%model, "only a cluster applies `model_files`, so this worker may load another revision");
            }
            return Ok(None);
        };
        let token = Token::of(&self.stage, self.id, secrets);
        let (work, progress) = store.prepare(&self.pool.spec.name, &self.stage, token);
        let view = report.during_with_line(work, || StartPhase::Downloading, || progress.borrow().clone());
        let view = view.await.map_err(anyhow::Error::msg)?;
        for warning in &view.warnings {
            self.add_message(warning);
        }
        Ok(Some(view))
    }
}
