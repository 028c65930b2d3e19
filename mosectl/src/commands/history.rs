//! `mosectl history`: lists the deployments of a pipeline.

use mosec_types::PipelineName;
use mosec_wire::control::ControlError;
use tonic::Code;

use crate::connect::{Connection, connect};
use crate::failure::{Failure, Result};
use crate::options::Output;
use crate::report::history::{self, DeploymentReport};
use crate::terminal;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name of the pipeline.
    pipeline: PipelineName,
    #[arg(long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args) -> Result {
    let cluster = connect(&args.connection)?;
    let records = match cluster.client.history(&args.pipeline).await {
        Ok(records) => records,
        Err(
            error @ ControlError::Rejected {
                code: Code::NotFound, ..
            },
        ) => return Err(Failure::from(error).hint("`mosectl status` lists the pipelines")),
        Err(error) => return Err(error.into()),
    };
    let records: Vec<_> = records.into_iter().map(DeploymentReport::from).collect();
    let text = args.output.format(records.as_slice(), history::render)?;
    Ok(terminal::print(&text)?)
}
