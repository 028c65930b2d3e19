//! Pins the model files of a new revision, so that all nodes and all later starts get the same ones.

use std::collections::HashMap;

use anyhow::anyhow;
use mosec_node_agent::find_commit;
use mosec_types::PipelineSpec;

use crate::failure::{Failure, Result};
use crate::terminal::{print_to_stderr, sanitize};

const HINT: &str =
    "mosectl uses HF_TOKEN and HF_ENDPOINT of this host. It needs no hub if `revision` is a whole commit";

/// Sets the commit of each repository. Stages with the same branch get the same commit.
pub(super) async fn pin(spec: &mut PipelineSpec, python: &str) -> Result {
    let mut commits = HashMap::<String, String>::new();
    for stage in &mut spec.stages {
        for model in &mut stage.model_files {
            let name = model.to_string();
            if let Some(commit) = model.given_commit().or(commits.get(&name).map(String::as_str)) {
                model.commit = commit.to_owned();
                continue;
            }
            model.commit = find_commit(python, model).await.map_err(|problem| {
                Failure::from(anyhow!(
                    "stage {}: model_files: cannot pin {name}: {problem}",
                    stage.name
                ))
                .hint(HINT)
            })?;
            print_to_stderr(&format!(
                "pinned {} to commit {}\n",
                sanitize(&name),
                model.commit
            ));
            commits.insert(name, model.commit.clone());
        }
    }
    Ok(())
}
