//! `mosectl deploy`: creates a new revision and waits until it serves.

use std::time::Duration;

use mosec_api::ControlError;
use mosec_api::proto::PlanResponse;
use mosec_cli::failure::Result;
use mosec_cli::options::file::PipelineFile;
use mosec_cli::options::{Output, parse_timeout};
use mosec_cli::terminal::{print_to_stderr, sanitize};
use mosec_types::spec::PLAYGROUND_PATH;
use mosec_types::{PipelineName, PipelineSpec, Revision};

use crate::connect::{Cluster, Connection, connect_for_write, fetch_report};
use crate::deploy::load::{SpecOptions, load_spec};
use crate::deploy::lost_jobs::{self, Next};
use crate::deploy::{bundle, follow, gateways, identical_revision, prepare, print_warnings, routes, weights};
use crate::report::status::warnings;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl deploy server.py                 an unchanged MOSEC script
  mosectl deploy examples/ocr              the pipeline.yaml or server.py in a directory
  mosectl deploy server.py --route /ocr    another path than /inference
  mosectl deploy server.py --name ocr -- --timeout 5000
  mosectl deploy server.py --if-changed    in a job that runs for each commit
  mosectl deploy server.py --in-place      if the old and the new model do not both fit")]
pub struct Args {
    #[command(flatten)]
    file: PipelineFile,
    #[command(flatten)]
    spec: SpecOptions,
    /// Maximum time for workers to become ready in each step of the rollout [default: `start_timeout` of the stages, 30m].
    #[arg(long, value_parser = parse_timeout)]
    timeout: Option<Duration>,
    /// Create no revision if the newest one has the same code and settings. If that is still being rolled out, wait for it.
    #[arg(long, conflicts_with_all = ["no_bundle", "list_files"])]
    if_changed: bool,
    /// List the files that would be uploaded, and why others are left out. Deploys nothing, and needs no cluster.
    #[arg(long, conflicts_with = "no_bundle")]
    list_files: bool,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args) -> Result {
    if args.list_files {
        return bundle::list_files(&load_spec(args.file.path(), &args.spec)?, args.output);
    }
    // Load the connection settings first, to report errors in them before the code is inspected, which can take long.
    let cluster = connect_for_write(&args.connection)?;
    let (spec, packed, models) = prepare(&cluster, args.file.path(), &args.spec).await?;
    let failure = |error| routes::failure(error, "cannot deploy", &spec);
    let mut plan = match cluster.client.plan(&spec).await {
        Ok(plan) => plan,
        Err(error @ ControlError::Unavailable { .. }) => return Err(failure(error)),
        // A long upload would be in vain.
        Err(error) if !models.is_empty() => return Err(failure(error)),
        // The deployment has the same checks, and adds its rejection to the audit trail.
        Err(_) => PlanResponse::default(),
    };
    // This saves the upload. The leader compares again, because another job may deploy in the meantime.
    if args.if_changed
        && let Some(revision) = identical_revision(&cluster, &spec, &plan).await?
    {
        return follow_unchanged(&cluster, &spec.name, revision, &args).await;
    }
    let lost = lost_jobs::of_pipeline(&cluster, &spec.name, Next::Spec(&spec)).await;
    plan.warnings.extend(lost);
    plan.warnings.extend(unused_gpus(&cluster, &spec).await);
    print_warnings(&plan.warnings);
    weights::upload(&cluster.client, &models, plan.max_bundle_bytes).await?;
    if let Some(packed) = packed {
        bundle::upload(&cluster, packed, plan.max_bundle_bytes).await?;
    }
    let response = cluster
        .client
        .deploy_with(&spec, args.timeout, args.if_changed)
        .await;
    let response = response.map_err(failure)?;
    let revision = Revision(response.revision);
    if response.is_unchanged {
        return follow_unchanged(&cluster, &spec.name, revision, &args).await;
    }
    let mut ending = follow::wait_until_serving(&cluster, &spec.name, revision, args.timeout).await?;
    ending.report.warnings.splice(..0, plan.warnings);
    let status = std::mem::take(&mut ending.status);
    // The plan may not know this problem, because gateways open their stores only when a route has jobs.
    if let Some(problem) = status.deployments.iter().find_map(|it| it.job_problem.as_ref())
        && spec.has_jobs()
        && !ending.report.warnings.contains(problem)
    {
        print_warnings(std::slice::from_ref(problem));
        ending.report.warnings.push(problem.clone());
    }
    ending.print(&cluster, args.output).await?;
    if matches!(args.output, Output::Table) {
        if status.lists_all_gateways == Some(true)
            && status.gateways.iter().all(|gateway| gateway.is_unreachable)
        {
            print_to_stderr("note: no gateway is up: start `mosec-gateway`, so that requests can arrive\n");
        }
        print_to_stderr(&first_try(&spec, cluster.gateway.as_deref()));
    }
    Ok(())
}

/// The playground shows a route with a host only under this name.
fn first_try(spec: &PipelineSpec, gateway: Option<&str>) -> String {
    let first = spec.routes.iter().min_by_key(|route| route.host.is_some());
    match (
        first.and_then(|route| Some((route.host.as_ref()?, sanitize(&route.path)))),
        gateway,
    ) {
        (Some((host, path)), Some(gateway)) => {
            format!("try it at {gateway}{path} with the header `Host: {host}`\n")
        }
        (Some((host, path)), None) => {
            format!("try it at {path} of a gateway, with the header `Host: {host}`\n")
        }
        (None, Some(gateway)) => format!("try it at {gateway}{PLAYGROUND_PATH}\n"),
        (None, None) => format!("try it at {PLAYGROUND_PATH} of a gateway\n"),
    }
}

/// Returns the warnings about unused GPUs of the serving revision, because the new one has often served no request when
/// the command ends.
async fn unused_gpus(cluster: &Cluster, spec: &PipelineSpec) -> Vec<String> {
    if spec.stages.iter().all(|stage| stage.needs.gpus == 0) {
        return Vec::new();
    }
    // The next calls report an error.
    let Ok(report) = fetch_report(cluster).await else {
        return Vec::new();
    };
    let serving = report.serving(spec.name.as_str());
    serving.map(warnings::of_unused_gpus).unwrap_or_default()
}

/// Reports a revision that `--if-changed` has found, and waits for it if it is still being rolled out.
async fn follow_unchanged(cluster: &Cluster, name: &PipelineName, revision: Revision, args: &Args) -> Result {
    args.output
        .print_step(&format!("{name}: no changes from revision {revision}\n"))?;
    if matches!(args.output, Output::Table)
        && let Some(found) = fetch_report(cluster).await?.revision(revision.0)
        && found.phase == "serving"
    {
        print_warnings(&warnings::of_replicas(found));
        gateways::wait_until_applied(cluster).await;
        return Ok(());
    }
    let mut ending = follow::wait_for_ending(cluster, name, revision, args.timeout, None).await?;
    ending.report.changed = false;
    ending.print(cluster, args.output).await
}
