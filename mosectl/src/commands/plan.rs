//! `mosectl plan`: shows what a deployment would change.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context as _, anyhow};
use mosec_types::topology::unreserved_gpu_users;
use mosec_types::topology::{Deployment, Phase, Placement};
use mosec_types::{PipelineSpec, Revision};
use mosec_wire::control::proto;

use crate::connect::{Cluster, Connection, connect};
use crate::deploy::load::SpecOptions;
use crate::deploy::{difference, identical_revision, prepare, routes};
use crate::failure::{Failure, Result, VERSION_MISMATCH};
use crate::report::format::new_table;
use crate::terminal;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl plan -f pipeline.yaml            what would change, and where replicas would go")]
pub(crate) struct Args {
    /// MOSEC script (server.py), manifest (pipeline.yaml), or a directory that contains one of them.
    #[arg(short, long)]
    file: PathBuf,
    #[command(flatten)]
    spec: SpecOptions,
    /// Exit with 4 if `deploy --if-changed` would create a revision, and with 0 if not.
    #[arg(long, conflicts_with = "no_bundle")]
    exit_code: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args) -> Result {
    let cluster = connect(&args.connection)?;
    // The code is not uploaded. The id of its bundle shows whether it has changed.
    let (spec, packed) = prepare(&cluster, &args.file, &args.spec).await?;
    let plan = cluster
        .client
        .plan(&spec)
        .await
        .map_err(|error| routes::failure(error, "cannot plan", &spec))?;
    if let Some((packed, max_bytes)) = packed.zip(plan.max_bundle_bytes)
        && packed.bytes.len() as u64 > max_bytes
    {
        let error = anyhow!("the bundle is larger than {max_bytes} bytes, the maximum of the control plane");
        return Err(Failure::from(error).hint("exclude files in .mosecignore, or raise its --max-bundle-mib"));
    }
    let placements = plan.placements.iter().cloned().map(Placement::try_from);
    let placements = placements
        .collect::<Result<Vec<_>, _>>()
        .context(VERSION_MISMATCH)?;
    warn_of_unreserved_gpus(&cluster, &spec, &placements).await?;
    let (unplaced, proposal) = (plan.unplaced.len(), plan.proposal.clone());
    terminal::print(&render(&spec, plan, &placements)?)?;
    // An unchanged pipeline needs no room for a second revision.
    if args.exit_code && identical_revision(&cluster, &spec).await?.is_some() {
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
        "cannot place {unplaced} replicas in addition to the running ones"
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

fn render(spec: &PipelineSpec, plan: proto::PlanResponse, placements: &[Placement]) -> Result<String> {
    let name = &spec.name;
    let mut text = match (plan.serving, plan.serving_spec) {
        (Some(revision), Some(serving)) => {
            let serving = PipelineSpec::try_from(serving).context(VERSION_MISMATCH)?;
            let lines = difference::compare_with_running(&serving, &plan.serving_replicas, spec)
                .context("cannot compare")?;
            if lines.is_empty() {
                format!("{name}: no changes from revision {revision}, which is serving\n")
            } else {
                let lines = lines.join("\n");
                format!("{name}: changes from revision {revision}, which is serving\n{lines}\n")
            }
        }
        _ => format!("{name}: a new pipeline\n"),
    };
    let models = Vec::from_iter(spec.models());
    if !models.is_empty() {
        text += &format!("models: {}\n", models.join(", "));
    }
    let mut table = new_table(&["STAGE", "REPLICA", "NODE", "GPUS"]);
    for placement in placements {
        let stage = spec
            .stage(placement.stage)
            .map_or("?", |stage| stage.name.as_str());
        let gpus: Vec<_> = placement.gpus.iter().map(u32::to_string).collect();
        table.add_row([
            stage.to_owned(),
            placement.replica.to_string(),
            placement.node.to_string(),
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
    for line in plan.notes.into_iter().chain(plan.unplaced) {
        text += &format!("\n{}\n", terminal::sanitize(&line));
    }
    Ok(text)
}
