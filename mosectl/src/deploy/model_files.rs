//! Pins the model files of a new revision, so that all nodes and all later starts get the same ones.

use std::collections::HashMap;

use anyhow::anyhow;
use mosec_node_agent::{allows_other_downloads, cache_warnings, find_commit};
use mosec_types::PipelineSpec;

use super::print_warnings;
use crate::failure::{Failure, Result};
use crate::terminal::{print_to_stderr, sanitize};

const HINT: &str = "mosectl uses HF_TOKEN and HF_ENDPOINT of this host. It needs no hub if `revision` is a whole commit. \
     Other repositories than models need a prefix: kernels/, datasets/ or spaces/";

/// Sets the commit of each repository. Stages with the same branch get the same commit.
pub(super) async fn pin(spec: &mut PipelineSpec, python: &str) -> Result {
    let mut commits = HashMap::<String, String>::new();
    for stage in &mut spec.stages {
        let at = format!("stage {}: model_files", stage.name);
        if !stage.model_files.is_empty() && allows_other_downloads(stage) {
            print_warnings(&[format!(
                "{at}: `env` turns off HF_HUB_OFFLINE, so libraries load the newest commit of a name: to get the pinned \
                 one, pass it as `revision`, or load $MOSEC_MODEL_DIR"
            )]);
        }
        for warning in cache_warnings(stage) {
            print_warnings(&[format!("{at}: {warning}")]);
        }
        for model in &mut stage.model_files {
            let name = model.to_string();
            if let Some(commit) = model.given_commit() {
                model.commit = commit.to_owned();
                continue;
            }
            model.commit = commits.get(&name).cloned().unwrap_or_default();
            let pinned = find_commit(python, model)
                .await
                .map_err(|problem| Failure::from(anyhow!("{at}: cannot pin {name}: {problem}")).hint(HINT))?;
            if let Some(problem) = pinned.selection_error {
                return Err(anyhow!("{at}: {name}: {problem}").into());
            }
            model.commit = pinned.commit;
            if commits.insert(name.clone(), model.commit.clone()).is_none() {
                print_to_stderr(&format!(
                    "pinned {} to commit {}\n",
                    sanitize(&name),
                    model.commit
                ));
            }
            for warning in pinned.warnings {
                print_warnings(&[format!("{at}: {warning}")]);
            }
        }
    }
    Ok(())
}
