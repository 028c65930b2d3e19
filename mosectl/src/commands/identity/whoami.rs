//! `mosectl whoami`: shows the identity that commands use, and checks that the cluster accepts it.

use mosec_cli::failure::Result;
use mosec_cli::options::Output;
use mosec_cli::terminal;
use mosec_cli::terminal::sanitize;

use crate::connect::{Connection, connect};
use crate::fetch::whoami::{Report, fetch_identity};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args) -> Result {
    let cluster = connect(&args.connection)?;
    let report = fetch_identity(&cluster).await?;
    Ok(terminal::print(&args.output.format(&report, render)?)?)
}

fn render(report: &Report) -> String {
    let mut text = format!("{}/{} in cluster {}\n", report.role, report.name, report.cluster);
    if let Some(pipelines) = &report.pipelines {
        text += &format!("pipelines: {pipelines}\n");
    }
    text += &format!("expires:   {}\ndirectory: {}\n", report.expires, report.directory);
    if !report.can_renew {
        text += "warning: a newer key has this name, so this one cannot renew. If it is not yours, tell an admin\n";
    } else if report.must_renew {
        text += "warning: the certificate authority is being replaced: run `mosectl login --renew`\n";
    }
    sanitize(&text)
}
