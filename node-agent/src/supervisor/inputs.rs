//! Collects everything that a process needs before it starts.

use std::sync::Arc;

use mosec_provision::code::{CodeError, PreparedCode, Start};
use mosec_provision::containers::Image;
use mosec_provision::isolation::Sandbox;
use mosec_provision::model_files::{OFFLINE_HINT, View, cache_warnings};
use mosec_provision::secrets::ProcessSecrets;
use mosec_provision::{code, isolation};

use super::model_files::Models;
use super::progress::StartReport;
use super::replica::Replica;
use super::run_end::RunEnd;

/// The files and limits of a process and its forks. Their directories stay until this is dropped.
pub(super) struct Inputs {
    pub(super) code: PreparedCode,
    pub(super) image: Option<Image>,
    pub(super) models: Models,
    pub(super) secrets: ProcessSecrets,
    /// `None` if the agent does not isolate pipelines.
    pub(super) sandbox: Option<Sandbox>,
}

impl Replica {
    pub(super) fn next_start(&self) -> Start {
        let (stage, mut failed_starts) = (self.pool.stage, 0);
        self.update(|status| failed_starts = status.failed_starts);
        Start { stage, failed_starts }
    }

    pub(super) async fn prepare(&self, report: &StartReport<'_>) -> anyhow::Result<Arc<Inputs>> {
        let secrets = &self.wait_for_secrets(report).await?;
        if let Some(image) = self.stage.image() {
            return self.prepare_container(image, report, secrets).await.map(Arc::new);
        }
        let spec = &self.pool.spec;
        let start = self.next_start();
        let store = self
            .agent
            .code
            .as_ref()
            .map(|store| store.of_pipeline(&spec.name).for_start(start));
        let store = store.as_ref();
        let code = code::prepare(store, spec, &self.agent.config.python, secrets);
        let phase = || code::preparation_phase(store, &spec.source);
        let step = || store.map(code::CodeStore::installation_step).unwrap_or_default();
        let code = report.during_with_line(code, phase, step).await?;
        for warning in code.warning.iter().chain(&code.changes) {
            self.add_message(warning);
        }
        let models = self.wait_for_model_files(report, secrets, start).await?;
        let secrets = secrets.for_process()?;
        let sandbox = self.create_sandbox(&code, models.view.as_deref(), &secrets).await;
        let sandbox = sandbox.map_err(|error| CodeError::Isolation(error.to_string()))?;
        Ok(Arc::new(Inputs {
            code,
            image: None,
            models,
            secrets,
            sandbox,
        }))
    }

    /// Returns the sandbox for the next process. `None` if the agent does not isolate pipelines.
    async fn create_sandbox(
        &self,
        prepared: &PreparedCode,
        models: Option<&View>,
        secrets: &ProcessSecrets,
    ) -> std::io::Result<Option<Sandbox>> {
        let Some(isolation) = &self.agent.config.isolation else {
            return Ok(None);
        };
        let own = prepared.dirs.iter().cloned().chain(secrets.dir().map(Into::into));
        let own = own.chain(models.into_iter().flat_map(View::own_dirs));
        isolation
            .sandbox(&self.pool.spec.name, own.collect(), models.map(View::dir))
            .await
            .map(Some)
    }

    /// Hides the secrets in the error of a process, and adds hints.
    pub(super) fn explain_end(&self, mut end: RunEnd, inputs: &Inputs) -> RunEnd {
        end.error = inputs.secrets.mask.text(end.error);
        let is_offline = inputs.models.view.as_deref().is_some_and(View::is_offline);
        if is_offline && self.stage.engine.is_some() && end.ready_for.is_none() {
            self.add_message(OFFLINE_HINT);
            for warning in cache_warnings(&self.stage) {
                self.add_message(&warning);
            }
        }
        if inputs.sandbox.is_some() {
            end.error = isolation::explain_denial(end.error);
        }
        end
    }
}
