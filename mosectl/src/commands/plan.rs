//! `mosectl plan`: shows what a deployment would change.

use std::collections::BTreeSet;

use anyhow::{Context as _, anyhow};
use mosec_api::proto;
use mosec_cli::failure::{Failure, Result, VERSION_MISMATCH};
use mosec_cli::format::{count, new_table};
use mosec_cli::options::Output;
use mosec_cli::options::file::PipelineFile;
use mosec_cli::terminal;
use mosec_types::topology::{Deployment, Phase, Placement, unreserved_gpu_users};
use mosec_types::{PipelineSpec, Revision};
use serde::Serialize;

use crate::connect::{Cluster, Connection, connect};
use crate::deploy::images::has_only_images;
use crate::deploy::load::SpecOptions;
use crate::deploy::lost_jobs::{self, Next};
use crate::deploy::{bundle, difference, identical_revision, prepare, print_warnings, routes};
use crate::report::images::ImageReport;
use crate::report::status::replica_label;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl plan pipeline.yaml               what would change, and where replicas would go")]
pub struct Args {
    #[command(flatten)]
    file: PipelineFile,
    #[command(flatten)]
    spec: SpecOptions,
    /// Exit with 4 if `deploy --if-changed` would create a revision, and with 0 if not.
    #[arg(long, conflicts_with = "no_bundle")]
    exit_code: bool,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

/// Scripts parse this as JSON, so do not remove or rename fields.
#[derive(Debug, Serialize)]
struct Report {
    pipeline: String,
    /// Whether `deploy --if-changed` would create a revision. `None` if the code cannot be compared.
    changed: Option<bool>,
    /// Revision that serves now.
    serving: Option<u64>,
    /// One line for each key that differs from the serving revision.
    changes: Vec<String>,
    models: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    images: Vec<ImageReport>,
    replicas: Vec<ReplicaReport>,
    notes: Vec<String>,
    /// Warnings of the leader about the effects of the deployment.
    warnings: Vec<String>,
    /// Replicas that fit on no node, with the reasons.
    unplaced: Vec<String>,
}

#[derive(Debug, Serialize)]
struct ReplicaReport {
    stage: String,
    replica: u32,
    /// Only for a stage with `nodes`.
    #[serde(skip_serializing_if = "Option::is_none")]
    rank: Option<u32>,
    node: String,
    gpus: Vec<u32>,
}

pub(crate) async fn run(args: Args) -> Result {
    let cluster = connect(&args.connection)?;
    // The code is not uploaded. The id of its bundle shows whether it has changed.
    let (spec, packed, _) = prepare(&cluster, args.file.path(), &args.spec).await?;
    let is_comparable = packed.is_some() || has_only_images(&spec);
    let mut plan = cluster
        .client
        .plan(&spec)
        .await
        .map_err(|error| routes::failure(error, "cannot plan", &spec))?;
    if let Some(packed) = packed {
        bundle::check_size(packed.bytes.len(), plan.max_bundle_bytes)?;
    }
    let lost = lost_jobs::of_pipeline(&cluster, &spec.name, Next::Spec(&spec)).await;
    plan.warnings.extend(lost);
    print_warnings(&plan.warnings);
    let placements = plan.placements.iter().cloned().map(Placement::try_from);
    let placements = placements
        .collect::<Result<Vec<_>, _>>()
        .context(VERSION_MISMATCH)?;
    warn_of_unreserved_gpus(&cluster, &spec, &placements).await?;
    let (unplaced, proposal) = (plan.unplaced.len(), plan.proposal.clone());
    let changed = match is_comparable {
        true => Some(identical_revision(&cluster, &spec, &plan).await?.is_none()),
        false => None,
    };
    let report = Report::new(&spec, plan, &placements, changed)?;
    args.output.print(&report, &render(&report))?;
    // An unchanged pipeline needs no room for a second revision.
    if args.exit_code && changed == Some(false) {
        return Ok(());
    }
    if unplaced == 0 {
        return if args.exit_code {
            Err(Failure::changes())
        } else {
            Ok(())
        };
    }
    let failure = Failure::from(anyhow!(
        "cannot place {} in addition to the running ones",
        count(unplaced as u64, "replica")
    ));
    Err(match proposal {
        Some(proposal) => failure.hint(terminal::sanitize(&proposal)),
        None => failure,
    })
}

/// Prints the warnings that `deploy` prints when the revision serves.
async fn warn_of_unreserved_gpus(cluster: &Cluster, spec: &PipelineSpec, placements: &[Placement]) -> Result {
    let status = cluster
        .client
        .status()
        .await
        .context("cannot read the other pipelines")?;
    let others = status
        .deployments
        .into_iter()
        .filter_map(|it| Deployment::try_from(it.deployment?).ok());
    let planned = Deployment::new(
        Revision(0),
        spec.clone().into(),
        Phase::Serving,
        placements.to_vec(),
    );
    let future: Vec<_> = others
        .filter(|it| it.spec.name != spec.name)
        .chain([planned])
        .collect();
    let users = unreserved_gpu_users(&future).filter(|user| user.deployment.spec.name == spec.name);
    for warning in users.map(|user| user.to_string()).collect::<BTreeSet<_>>() {
        terminal::print_to_stderr(&format!("warning: {}\n", terminal::sanitize(&warning)));
    }
    Ok(())
}

impl Report {
    fn new(
        spec: &PipelineSpec,
        plan: proto::PlanResponse,
        placements: &[Placement],
        changed: Option<bool>,
    ) -> Result<Self> {
        let (serving, changes) = match plan.serving.zip(plan.serving_spec) {
            Some((revision, serving)) => {
                let serving = PipelineSpec::try_from(serving).context(VERSION_MISMATCH)?;
                let changes = difference::compare(&serving, &plan.serving_replicas, spec);
                (Some(revision), changes.context("cannot compare")?)
            }
            None => (None, Vec::new()),
        };
        let replica = |placement: &Placement| ReplicaReport {
            stage: spec
                .stage(placement.stage)
                .map_or("?", |stage| &stage.name)
                .to_owned(),
            replica: placement.replica.0,
            rank: placement.rank.map(|rank| rank.number),
            node: placement.node.to_string(),
            gpus: placement.gpus.clone(),
        };
        let mut placements = Vec::from_iter(placements.iter());
        placements.sort_by_key(|at| (at.stage, at.replica, at.rank.map(|rank| rank.number)));
        Ok(Self {
            pipeline: spec.name.to_string(),
            changed,
            serving,
            changes,
            models: spec.models().into_iter().map(Into::into).collect(),
            images: ImageReport::list(spec),
            replicas: placements.into_iter().map(replica).collect(),
            notes: plan.notes,
            warnings: plan.warnings,
            unplaced: plan.unplaced,
        })
    }
}

fn render(report: &Report) -> String {
    let name = &report.pipeline;
    let mut text = match report.serving {
        Some(revision) if report.changes.is_empty() => {
            format!("{name}: no changes from revision {revision}, which is serving\n")
        }
        Some(revision) => {
            let lines = report.changes.join("\n");
            format!("{name}: changes from revision {revision}, which is serving\n{lines}\n")
        }
        None => format!("{name}: a new pipeline\n"),
    };
    if !report.models.is_empty() {
        text += &format!("models: {}\n", report.models.join(", "));
    }
    for image in &report.images {
        text += &format!("image of {}\n", image.line());
    }
    let mut table = new_table(&["STAGE", "REPLICA", "NODE", "GPUS"]);
    for replica in &report.replicas {
        let gpus: Vec<_> = replica.gpus.iter().map(u32::to_string).collect();
        table.add_row([
            replica.stage.clone(),
            replica_label(replica.replica, replica.rank),
            replica.node.clone(),
            if gpus.is_empty() {
                "-".into()
            } else {
                gpus.join(",")
            },
        ]);
    }
    if !table.is_empty() {
        text += &format!("\n{}\n", table.trim_fmt());
    }
    for line in report.notes.iter().chain(&report.unplaced) {
        text += &format!("\n{}\n", terminal::sanitize(line));
    }
    text
}
