//! `mosectl identity`, `revoke` and `whoami`: show identities, and take them away.

pub(crate) mod revoke;
pub(crate) mod whoami;

use clap::Subcommand;
use mosec_cli::failure::Result;
use mosec_cli::options::Output;

use crate::connect::{Connection, connect};
use crate::report::identities;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List all users and processes that have joined or connected, and when their certificates expire.
    List {
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
        #[command(flatten)]
        connection: Connection,
    },
}

pub(crate) async fn run(args: Args) -> Result {
    let Action::List { output, connection } = args.action;
    let found = connect(&connection)?.client.identities().await?;
    output.print_list(found, identities::render)
}
