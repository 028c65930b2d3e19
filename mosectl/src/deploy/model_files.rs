//! Pins the model files of a new revision, so that all nodes and all later starts get the same ones.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use mosec_cli::failure::{Failure, Result};
use mosec_cli::terminal::{print_to_stderr, sanitize};
use mosec_provision::model_files::{
    allows_other_downloads, cache_warnings, find_pin, local_dir, model_dir_variable, path_warning,
};
use mosec_types::spec::ModelKind;
use mosec_types::{PipelineSpec, StageSpec};

use super::interpreter::is_installed;
use super::print_warnings;

const HUB_HINT: &str = "mosectl uses HF_TOKEN and HF_ENDPOINT of this host. It needs no hub if `revision` is a whole commit. \
     Other repositories than models need a prefix: kernels/, datasets/ or spaces/";
const S3_HINT: &str = "mosectl cannot read secrets, so it lists the objects with the AWS credentials of this host. \
     If this host reaches the store at another address than the nodes, set AWS_ENDPOINT_URL_S3";
const NO_PYTHON_HINT: &str = "mosectl needs Python 3.11 or later for this, and botocore for S3: set MOSEC_PYTHON, or run \
     mosectl in the image of the agents, as `docker-compose run mosectl` and the admin pod of the Helm chart do";

/// Sets the commit of each repository, and the digest of each URL of S3. Stages with the same branch get the same commit.
pub(super) async fn pin(spec: &mut PipelineSpec, python: &str) -> Result {
    let mut commits = HashMap::<String, String>::new();
    for stage in &mut spec.stages {
        let at = format!("stage {}: model_files", stage.name);
        if allows_other_downloads(stage) {
            print_warnings(&[format!(
                "{at}: `env` turns off HF_HUB_OFFLINE, so libraries load the newest commit of a name: to get the pinned \
                 one, pass it as `revision`, or load $MOSEC_MODEL_DIR"
            )]);
        }
        for warning in cache_warnings(stage) {
            print_warnings(&[format!("{at}: {warning}")]);
        }
        let mut models = stage.model_files.clone();
        for model in &mut models {
            if let Some(warning) = path_warning(&spec.source, model) {
                print_warnings(&[format!("{at}: {warning}")]);
            }
            let name = model.to_string();
            if let Some(commit) = model.given_commit() {
                model.commit = commit.to_owned();
                continue;
            }
            let hint = match model.kind() {
                ModelKind::Path | ModelKind::Http => continue,
                _ if !is_installed(python) => NO_PYTHON_HINT,
                ModelKind::Hub => HUB_HINT,
                ModelKind::S3 => S3_HINT,
            };
            model.commit = commits.get(&name).cloned().unwrap_or_default();
            let pinned = find_pin(python, &spec.name, stage, model)
                .await
                .map_err(|problem| Failure::from(anyhow!("{at}: cannot pin {name}: {problem}")).hint(hint))?;
            if let Some(problem) = pinned.selection_error {
                return Err(anyhow!("{at}: {name}: {problem}").into());
            }
            let report =
                |kind| print_to_stderr(&format!("pinned {} to {kind} {}\n", sanitize(&name), pinned.pin));
            if model.kind() == ModelKind::S3 {
                report("digest");
                model.digest = pinned.pin;
            } else {
                if commits.insert(name.clone(), pinned.pin.clone()).is_none() {
                    report("commit");
                }
                model.commit = pinned.pin;
            }
            for warning in pinned.warnings {
                print_warnings(&[format!("{at}: {warning}")]);
            }
        }
        stage.model_files = models;
    }
    Ok(())
}

/// Returns the variables that the modules of these stages may read when they are imported for a check.
/// The directory of a URL does not exist, because only the nodes download it.
pub(super) fn variables_for_imports(dir: &Path, stages: &[&StageSpec]) -> BTreeMap<String, PathBuf> {
    let entries = stages
        .iter()
        .rev()
        .flat_map(|stage| stage.model_files.iter().enumerate());
    entries
        .filter(|(_, model)| model.kind() != ModelKind::Hub)
        .map(|(index, model)| {
            let found = local_dir(dir, model).filter(|_| model.kind() == ModelKind::Path);
            (
                model_dir_variable(index),
                found.unwrap_or_else(|| "/model-files/only-on-nodes".into()),
            )
        })
        .collect()
}
