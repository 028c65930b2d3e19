//! `mosectl status`: shows the state of the cluster.

use crate::connect::{Connection, connect, fetch_report};
use crate::failure::Result;
use crate::options::Output;
use crate::options::watch::{self, Watch};
use crate::report::status::table;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl status                           the current state
  mosectl status --watch                   update continuously
  mosectl status --output json | jq -r '.nodes[] | select(.health != \"up\").name'")]
pub(crate) struct Args {
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    watch: Watch,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args) -> Result {
    let cluster = connect(&args.connection)?;
    watch::show(args.watch, args.output, || fetch_report(&cluster), table::render).await
}
