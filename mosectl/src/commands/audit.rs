//! `mosectl audit`: lists changes to the cluster.

use std::num::NonZeroU32;

use mosec_cli::failure::Result;
use mosec_cli::options::Output;
use mosec_types::units::parse_number;

use crate::connect::{Connection, connect};
use crate::report::audit;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl audit --limit 20                 the latest 20 changes
  mosectl audit --output json | jq '.[] | select(.rejection != null)'")]
pub struct Args {
    /// Number of most recent records to show [default: all].
    #[arg(long, value_parser = |text: &str| parse_number(text).map(NonZeroU32::get))]
    limit: Option<u32>,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args) -> Result {
    let cluster = connect(&args.connection)?;
    let records = cluster.client.audit(args.limit).await?;
    args.output.print_list(records, audit::render)
}
