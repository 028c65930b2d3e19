//! `mosectl history`: lists the deployments of a pipeline.

use mosec_cli::failure::{Result, hint_if_no_pipeline};
use mosec_cli::options::Output;
use mosec_types::PipelineName;

use crate::connect::{Connection, connect};
use crate::report::history;
use crate::report::status::scaling;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the pipeline.
    pipeline: PipelineName,
    /// List the recent starts, stops and changes of size instead of the deployments.
    #[arg(long)]
    scaling: bool,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args) -> Result {
    let cluster = connect(&args.connection)?;
    if args.scaling {
        let decisions = cluster.client.scaling_history(&args.pipeline).await;
        let decisions = decisions.map_err(hint_if_no_pipeline)?;
        let status = cluster.client.status().await?;
        let deployments = status.deployments.iter().filter_map(|it| it.deployment.as_ref());
        let names = deployments.filter_map(|it| Some((it.revision, &*it.spec.as_ref()?.name)));
        let names = names.collect();
        return args
            .output
            .print_list(decisions, |decisions| scaling::render_history(decisions, &names));
    }
    let records = cluster.client.history(&args.pipeline).await;
    let records = records.map_err(hint_if_no_pipeline)?;
    args.output.print_list(records, history::render)
}
