//! `mosectl deploy`: creates a new revision and waits until it serves.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mosec_types::topology::Phase;

use crate::connect::{Connection, connect_for_write};
use crate::deploy::load::{SpecOptions, load_spec};
use crate::deploy::{bundle, follow, gateways, identical_revision, prepare, routes};
use crate::failure::Result;
use crate::options::{Output, parse_timeout};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl deploy server.py                 an unchanged MOSEC script
  mosectl deploy examples/ocr              the pipeline.yaml or server.py in a directory
  mosectl deploy server.py --route /ocr    another path than /inference
  mosectl deploy server.py --name ocr -- --timeout 5000
  mosectl deploy server.py --if-changed    in a job that runs for each commit
  mosectl deploy server.py --in-place      if the old and the new model do not both fit")]
pub(crate) struct Args {
    /// MOSEC script (server.py), manifest (pipeline.yaml), or a directory that contains one of them.
    file: PathBuf,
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
        return bundle::list_files(
            Path::new(&load_spec(&args.file, &args.spec)?.source.dir),
            args.output,
        );
    }
    // Load the connection settings first, to report errors in them before the code is inspected, which can take long.
    let cluster = connect_for_write(&args.connection)?;
    let (spec, packed) = prepare(&cluster, &args.file, &args.spec).await?;
    if args.if_changed
        && let Some(current) = identical_revision(&cluster, &spec).await?
    {
        let (name, revision) = (&spec.name, current.revision);
        args.output
            .print_step(&format!("{name}: no changes from revision {revision}\n"))?;
        if matches!((current.phase, args.output), (Phase::Serving, Output::Table)) {
            gateways::wait_until_applied(&cluster).await;
            return Ok(());
        }
        let mut ending = follow::wait_for_ending(&cluster, name, revision, args.timeout, None).await?;
        ending.report.changed = false;
        return ending.print(&cluster, args.output).await;
    }
    if let Some(packed) = packed {
        bundle::upload(&cluster, packed).await?;
    }
    let revision = cluster
        .client
        .deploy(&spec, args.timeout)
        .await
        .map_err(|error| routes::failure(error, "cannot deploy", &spec))?;
    let ending = follow::wait_until_serving(&cluster, &spec.name, revision, args.timeout).await?;
    ending.print(&cluster, args.output).await
}
