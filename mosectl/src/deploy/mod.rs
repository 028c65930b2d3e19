//! Turns a script or manifest into a revision, and follows its rollout.
//!
//! [`load`] creates the specification, [`prepare`] checks it against the cluster, [`bundle`] uploads the code and
//! [`weights`] the model files. [`follow`] waits until the revision serves and the [`gateways`] have its routes.

pub(crate) mod bundle;
mod conda;
mod container_arguments;
pub(crate) mod difference;
pub(crate) mod extension;
pub(crate) mod features;
pub(crate) mod follow;
pub(crate) mod gateways;
mod idle_settings;
pub(crate) mod images;
mod interpreter;
pub(crate) mod load;
mod local_names;
pub(crate) mod lost_jobs;
mod model_files;
mod nested_routes;
mod pasted_text;
mod plain_tokens;
mod requirements;
mod resets;
mod rollout_deadline;
pub(crate) mod routes;
pub mod script;
pub(crate) mod starter;
pub(crate) mod weights;

use std::path::Path;

use anyhow::Context as _;
use mosec_api::proto::{DeploymentStatus, PlanResponse};
use mosec_bundle::Packed;
use mosec_cli::failure::{Failure, Result};
use mosec_cli::terminal::{print_to_stderr, sanitize};
use mosec_scheduler::comparison;
use mosec_types::topology::{Deployment, Phase};
use mosec_types::{PipelineName, PipelineSpec, Revision};

use self::extension::extension_of;
use self::load::{SpecOptions, load_with_defaults, resolve_file};
use self::routes::PathChanges;
use self::weights::Weights;
use crate::connect::{Cluster, check_scope};

/// Returns the specification, code and weights of a new revision, after all checks and warnings that `deploy` and `plan`
/// have in common. Changes nothing in the cluster.
pub(crate) async fn prepare(
    cluster: &Cluster,
    file: &Path,
    options: &SpecOptions,
) -> Result<(PipelineSpec, Option<Packed>, Vec<Weights>)> {
    let (mut spec, defaults) = load_with_defaults(file, options)?;
    print_warnings(&pasted_text::warnings(&spec));
    print_warnings(&idle_settings::warnings(&spec));
    print_to_stderr(&plain_tokens::warnings(&spec));
    if defaults.pipeline.is_none() {
        keep_existing_name(cluster, file, options, &mut spec).await?;
    }
    features::check(cluster, &spec).await?;
    // The interpreter of a manifest may exist only on the nodes.
    let python = Some(options.local_python(&spec))
        .filter(|python| !python.starts_with('/') || Path::new(python).exists());
    let python = python.unwrap_or_else(load::default_python);
    images::pin(&mut spec, &python).await?;
    model_files::pin(&mut spec, &python).await?;
    let (found, source) = (weights::Found::new(&spec)?, spec.source.dir.clone());
    let packed = options.pack(&mut spec, &found.in_source)?;
    let is_script = extension_of(&resolve_file(file)?) == "py";
    let running = running_revisions(cluster).await?;
    print_to_stderr(&nested_routes::warnings(
        &spec,
        running.iter().map(|(revision, _)| &*revision.spec),
    ));
    let (current, statuses): (Vec<_>, Vec<_>) = running
        .into_iter()
        .filter(|(revision, _)| revision.spec.name == spec.name)
        .unzip();
    if current.is_empty() {
        check_scope(cluster, &spec.name).await?;
    }
    if is_script && options.keys.or(defaults.keys).is_none() && spec.keys.is_none() {
        check_is_open(&spec.name, &current)?;
    }
    let serving = current
        .iter()
        .filter(|revision| revision.phase.accepts_requests());
    let changes = PathChanges::new(serving.map(|revision| &*revision.spec), &spec);
    if is_script && options.routes.is_empty() {
        changes.check_not_moved_to_default()?;
    }
    print_to_stderr(&changes.warnings());
    for (revision, status) in current.iter().zip(&statuses) {
        if revision.phase == Phase::Serving {
            print_to_stderr(&resets::warnings(&revision.spec, &status.goal, &spec));
        }
    }
    let weights = found.pin(cluster, &mut spec, Path::new(&source)).await?;
    Ok((spec, packed, weights))
}

/// Returns the newest running revision of the pipeline, if it has the code, settings and scale of `spec`.
pub(crate) async fn identical_revision(
    cluster: &Cluster,
    spec: &PipelineSpec,
    plan: &PlanResponse,
) -> Result<Option<Revision>> {
    if let Some(revision) = plan.identical_revision {
        return Ok((revision > 0).then_some(Revision(revision)));
    }
    // Leaders of earlier releases do not compare.
    let running = running_revisions(cluster).await?.into_iter();
    let newest = running
        .filter(|(deployment, _)| deployment.spec.name == spec.name)
        .max_by_key(|(deployment, _)| deployment.revision);
    let identical = newest.filter(|(it, status)| comparison::is_same(&it.spec, &status.goal, spec));
    Ok(identical.map(|(deployment, _)| deployment.revision))
}

pub(crate) fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        print_to_stderr(&format!("warning: {}\n", sanitize(warning)));
    }
}

/// Returns the revisions that serve or are being rolled out, each with the rest of its status.
async fn running_revisions(cluster: &Cluster) -> Result<Vec<(Deployment, DeploymentStatus)>> {
    let status = cluster
        .client
        .status()
        .await
        .context("cannot read the current revisions")?;
    let deployments = status.deployments.into_iter();
    Ok(deployments
        .filter_map(|mut status| Some((Deployment::try_from(status.deployment.take()?).ok()?, status)))
        .filter(|(deployment, _)| deployment.phase.needs_replicas())
        .collect())
}

/// Returns an error if a pipeline requires API keys. If a script does not set `keys`, a forgotten flag
/// would open the pipeline to all clients.
fn check_is_open(name: &PipelineName, current: &[Deployment]) -> Result {
    if current.iter().any(|revision| revision.spec.keys.is_required()) {
        let problem = format!("pipeline {name} requires API keys, but the new revision would not");
        return Err(
            Failure::usage(problem).hint("add `--keys required`, or `--keys none` to open it to all clients")
        );
    }
    Ok(())
}

/// Uses the name that earlier releases derived from a script's path, if the cluster has such a pipeline. Otherwise, an
/// update would create a second one.
async fn keep_existing_name(
    cluster: &Cluster,
    path: &Path,
    args: &SpecOptions,
    spec: &mut PipelineSpec,
) -> Result {
    let file = resolve_file(path)?;
    if args.name.is_none()
        && extension_of(&file) == "py"
        && let Some(old) = script::derive_old_pipeline_name(&std::path::absolute(file)?)
        && old != spec.name
        && running_revisions(cluster)
            .await?
            .iter()
            .any(|(revision, _)| revision.spec.name == old)
    {
        spec.name = old;
    }
    Ok(())
}
