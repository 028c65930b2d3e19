//! Checks the specification in a request.

use mosec_api::{lost_setting, proto};
use mosec_scheduler::state::limits::MAX_PIPELINE_REPLICAS;
use mosec_types::PipelineSpec;
use mosec_types::spec::MAX_SPEC_BYTES;
use tonic::Status;

use crate::api::invalid;

/// Returns the specification in a request after checking that it can run on a cluster.
pub(crate) fn parse_spec(spec: Option<proto::PipelineSpec>) -> Result<PipelineSpec, Status> {
    let spec = spec.ok_or_else(|| invalid("spec", "is missing"))?;
    let spec = PipelineSpec::try_from(spec).map_err(|error| invalid("spec", error))?;
    if let Some(setting) = spec.stages.iter().find_map(lost_setting) {
        return Err(Status::failed_precondition(format!(
            "a process of an earlier release has removed the {setting} from the pipeline: upgrade all members and mosectl"
        )));
    }
    validate(&spec)?;
    if let Some(model) = spec.model_files().find(|model| model.pin().is_empty()) {
        let (key, _) = model.pin_with_key();
        return Err(invalid(
            "model_files",
            format!("{model} is not pinned: set its `{key}`"),
        ));
    }
    let mut images = spec.stages.iter().filter_map(|stage| stage.image());
    if let Some(image) = images.find(|image| !image.is_pinned()) {
        return Err(invalid(
            "image",
            format!("{image} is not pinned: set its `digest`"),
        ));
    }
    check_size(&spec)?;
    Ok(spec)
}

/// Rejects a specification that does not fit into a log entry, and names its largest part.
fn check_size(spec: &PipelineSpec) -> Result<(), Status> {
    fn size(value: &impl serde::Serialize) -> usize {
        serde_json::to_vec(value).map_or(0, |json| json.len())
    }
    let total = size(spec);
    if total <= MAX_SPEC_BYTES {
        return Ok(());
    }
    let env: usize = spec.stages.iter().map(|stage| size(&stage.env)).sum();
    let args: usize = spec.stages.iter().flat_map(|stage| &stage.args).map(size).sum();
    let parts = [
        (args, "`args`: move large values into files of the code"),
        (
            env,
            "`env`, which counts once for each replica: move large values into files of the code",
        ),
        (
            size(&spec.stages) - env - args,
            "stages: split them into several pipelines",
        ),
        (size(&spec.routes), "routes: split them into several pipelines"),
        (
            size(&spec.source),
            "requirements and arguments: install some packages on the nodes instead",
        ),
        (
            size(&spec.openapi),
            "the OpenAPI document: shorten the docstrings and types of the workers",
        ),
    ];
    let (bytes, part) = parts.into_iter().max().unwrap_or_default();
    Err(Status::invalid_argument(format!(
        "the pipeline takes {total} bytes, but the maximum is {MAX_SPEC_BYTES}; {bytes} of them are for {part}"
    )))
}

/// Rejects a specification that cannot run on a cluster.
pub(crate) fn validate(spec: &PipelineSpec) -> Result<(), Status> {
    spec.validate_for_cluster()
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    let replicas: u64 = spec
        .stages
        .iter()
        .map(|stage| u64::from(stage.max_replicas.unwrap_or(stage.replicas)))
        .sum();
    if replicas > MAX_PIPELINE_REPLICAS {
        let problem = format!("expected at most {MAX_PIPELINE_REPLICAS} replicas in total, found {replicas}");
        return Err(invalid("stages", problem));
    }
    Ok(())
}
