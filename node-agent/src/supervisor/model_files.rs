//! Waits for the model files of a replica.

use std::path::PathBuf;
use std::sync::Arc;

use mosec_provision::code::Start;
use mosec_provision::containers::ContainerFiles;
use mosec_provision::model_files::{Access, View, model_dir_variable};
use mosec_provision::secrets::StageSecrets;
use mosec_types::StartPhase;
use tokio::process::Command;

use super::progress::StartReport;
use super::replica::Replica;

/// The model files of a replica.
#[derive(Default)]
pub(crate) struct Models {
    /// `None` if the stage lists no files, or if this agent is not part of a cluster.
    pub(super) view: Option<Arc<View>>,
    /// Variables and their directories, if this agent is not part of a cluster.
    local: Vec<(String, PathBuf)>,
}

impl Models {
    /// Sets the variables of a worker or an engine.
    pub(super) fn add_to(&self, command: &mut Command) {
        command.envs(self.local.iter().cloned());
        if let Some(view) = &self.view {
            view.add_to(command);
        }
    }

    pub(super) fn for_container(&self) -> ContainerFiles {
        let mut files = self.view.as_deref().map(View::for_container).unwrap_or_default();
        for (variable, dir) in &self.local {
            let target = format!("/mosec/{}", variable.to_lowercase());
            files.mounts.insert(target.clone().into(), dir.clone());
            files.variables.insert(variable.clone(), target);
        }
        files
    }
}

impl Replica {
    pub(super) async fn wait_for_model_files(
        &self,
        report: &StartReport<'_>,
        secrets: &StageSecrets,
        start: Start,
    ) -> anyhow::Result<Models> {
        if self.stage.model_files.is_empty() {
            return Ok(Models::default());
        }
        let access = Access::of(&self.pool.spec.name, &self.stage, self.id, secrets);
        let Some(store) = &self.agent.models else {
            return report
                .during(self.local_models(&access), || StartPhase::Downloading)
                .await;
        };
        let (work, progress) = store.prepare(
            &self.pool.spec.name,
            self.pool.stage.revision,
            &self.stage,
            access,
            start.suspects_damage(),
        );
        let view = report.during_with_line(work, || StartPhase::Downloading, || progress.borrow().clone());
        let view = view.await.map_err(anyhow::Error::msg)?;
        for warning in &view.warnings {
            self.add_message(warning);
        }
        Ok(Models {
            view: Some(view),
            local: Vec::new(),
        })
    }

    async fn local_models(&self, access: &Access) -> anyhow::Result<Models> {
        let source = &self.pool.spec.source;
        let stage = &self.stage;
        let python = source.python.as_ref().unwrap_or(&self.agent.config.python);
        let store = &self.shared.local_models;
        let mut local = Vec::new();
        for (index, model) in stage.model_files.iter().enumerate() {
            let dir = store.provide(&stage.name, model, source, python, access);
            local.extend(dir.await?.map(|dir| (model_dir_variable(index), dir)));
        }
        Ok(Models { view: None, local })
    }
}
