//! `mosectl describe`: shows details of a pipeline or node.

use mosec_cli::failure::{Failure, Result};
use mosec_cli::options::Output;
use mosec_types::{NodeId, PipelineName};

use crate::connect::{Connection, connect};
use crate::fetch::describe::{fetch_node, fetch_pipeline};
use crate::report::describe::{NodeDescription, PipelineDescription};
use crate::watch;
use crate::watch::Watch;

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[command(after_long_help = "\
Examples:
  mosectl describe ocr            its settings, replicas and recent changes
  mosectl describe ocr --watch    the same, updated continuously
  mosectl describe node gpu-3     a node's resources and replicas
  mosectl describe pipeline node  a pipeline whose name is also a subcommand")]
pub struct Args {
    #[command(subcommand)]
    kind: Option<Kind>,
    /// Name of the pipeline.
    #[arg(required = true)]
    pipeline: Option<PipelineName>,
    #[command(flatten)]
    options: ViewOptions,
}

#[derive(Debug, clap::Args)]
struct ViewOptions {
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    watch: Watch,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, clap::Subcommand)]
enum Kind {
    /// Describe a pipeline.
    #[command(after_long_help = "\
Examples:
  mosectl describe pipeline node")]
    Pipeline(Pipeline),
    /// Describe a node.
    #[command(after_long_help = "\
Examples:
  mosectl describe node gpu-3
  mosectl describe node gpu-3 --watch")]
    Node(Node),
}

#[derive(Debug, clap::Args)]
struct Pipeline {
    /// Name of the pipeline.
    pipeline: PipelineName,
    #[command(flatten)]
    options: ViewOptions,
}

#[derive(Debug, clap::Args)]
struct Node {
    /// Name of the node.
    node: NodeId,
    #[command(flatten)]
    options: ViewOptions,
}

pub(crate) async fn run(args: Args) -> Result {
    match (args.kind, args.pipeline) {
        (Some(Kind::Node(Node { node, options })), _) => describe_node(&node, options).await,
        (Some(Kind::Pipeline(Pipeline { pipeline, options })), _) => {
            describe_pipeline(&pipeline, options).await
        }
        (None, Some(pipeline)) => describe_pipeline(&pipeline, args.options).await,
        // The parser requires one of them.
        (None, None) => Err(Failure::usage(
            "expected the name of a pipeline, or `node` and the name of a node",
        )),
    }
}

async fn describe_pipeline(name: &PipelineName, options: ViewOptions) -> Result {
    let cluster = connect(&options.connection)?;
    let fetch = || fetch_pipeline(&cluster, name);
    watch::show(options.watch, options.output, fetch, PipelineDescription::render).await
}

async fn describe_node(name: &NodeId, options: ViewOptions) -> Result {
    let cluster = connect(&options.connection)?;
    let fetch = || fetch_node(&cluster, name);
    watch::show(options.watch, options.output, fetch, NodeDescription::render).await
}
