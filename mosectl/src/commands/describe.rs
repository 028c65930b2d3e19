//! `mosectl describe`: shows details of a pipeline or node.

use anyhow::{Context as _, anyhow};
use mosec_types::{NodeId, PipelineName};
use mosec_wire::control::ControlError;
use tonic::Code;

use crate::connect::{Cluster, Connection, connect};
use crate::failure::{Failure, Result, VERSION_MISMATCH};
use crate::options::Output;
use crate::options::watch::{self, Watch};
use crate::report::describe::{NodeDescription, PipelineDescription};

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[command(after_long_help = "\
Examples:
  mosectl describe ocr            its settings, replicas and recent changes
  mosectl describe ocr --watch    the same, updated continuously
  mosectl describe node gpu-3     a node's resources and replicas
  mosectl describe pipeline node  a pipeline whose name is also a subcommand")]
pub(crate) struct Args {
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

async fn fetch_pipeline(cluster: &Cluster, name: &PipelineName) -> Result<PipelineDescription> {
    let not_found = || {
        let error = anyhow!("there is no pipeline {name}");
        Failure::from(error).hint("`mosectl status` lists the pipelines")
    };
    let history = match cluster.client.history(name).await {
        Ok(history) => history,
        Err(ControlError::Rejected {
            code: Code::NotFound, ..
        }) => return Err(not_found()),
        Err(error) => return Err(error.into()),
    };
    let status = cluster.client.status().await.context("cannot get the status")?;
    let audit = cluster.client.audit(None).await?;
    let description = PipelineDescription::new(name, status, history, audit).context(VERSION_MISMATCH)?;
    description.ok_or_else(not_found)
}

async fn describe_node(name: &NodeId, options: ViewOptions) -> Result {
    let cluster = connect(&options.connection)?;
    let fetch = || fetch_node(&cluster, name);
    watch::show(options.watch, options.output, fetch, NodeDescription::render).await
}

async fn fetch_node(cluster: &Cluster, name: &NodeId) -> Result<NodeDescription> {
    let status = cluster.client.status().await.context("cannot get the status")?;
    let audit = cluster.client.audit(None).await?;
    let description = NodeDescription::new(name, status, audit).context(VERSION_MISMATCH)?;
    description.ok_or_else(|| {
        let error = anyhow!("there is no node {name}");
        Failure::from(error).hint("`mosectl node list` lists the nodes")
    })
}
