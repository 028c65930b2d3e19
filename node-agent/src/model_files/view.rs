//! The directory with the model files of a stage, and the variables that lead libraries to it.

use std::path::PathBuf;
use std::sync::Arc;

use mosec_types::PipelineName;
use mosec_types::spec::ModelFiles;
use ring::digest::{SHA256, digest};
use tokio::process::Command;

use crate::code::cache::{Cache, CachePin};

/// Variables of the agent that some libraries prefer to `HF_HUB_CACHE`.
const OTHER_CACHES: [&str; 5] = [
    "HUGGINGFACE_HUB_CACHE",
    "PYTORCH_PRETRAINED_BERT_CACHE",
    "PYTORCH_TRANSFORMERS_CACHE",
    "SENTENCE_TRANSFORMERS_HOME",
    "TRANSFORMERS_CACHE",
];

/// A cache of `huggingface_hub` with only the files of one stage. It stays on the disk until this is dropped.
pub(crate) struct View {
    pub(super) name: String,
    pub(super) models: Vec<ModelFiles>,
    pub(super) cache: Arc<Cache>,
    pub(super) _pin: CachePin,
}

impl View {
    /// Returns the name of the directory. It includes the pipeline, because each one must prove its own access.
    pub(super) fn name_for(pipeline: &PipelineName, models: &[ModelFiles]) -> String {
        let fields = |model: &ModelFiles| {
            serde_json::json!([model.repo, model.commit, model.include, model.exclude]).to_string()
        };
        let text: String = models.iter().map(fields).collect();
        format!(
            "{pipeline}-{}",
            hex::encode(&digest(&SHA256, text.as_bytes()).as_ref()[..16])
        )
    }

    pub(crate) fn dir(&self) -> PathBuf {
        self.cache.path(&self.name)
    }

    pub(super) fn repo_dir(&self, model: &ModelFiles) -> PathBuf {
        self.dir()
            .join(format!("models--{}", model.repo.replace('/', "--")))
    }

    /// Sets the variables of a worker or an engine.
    pub(crate) fn add_to(&self, command: &mut Command) {
        for variable in OTHER_CACHES {
            command.env_remove(variable);
        }
        command.env("HF_HUB_CACHE", self.dir()).env("HF_HUB_OFFLINE", "1");
        if let Some(first) = self.models.first() {
            command.env(
                "MOSEC_MODEL_DIR",
                self.repo_dir(first).join("snapshots").join(&first.commit),
            );
        }
    }
}

impl Drop for View {
    /// A rollback needs the files that were used last, even if their workers started long ago.
    fn drop(&mut self) {
        self.cache.record_use(&self.name);
    }
}
