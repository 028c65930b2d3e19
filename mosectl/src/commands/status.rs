//! `mosectl status`: shows the state of the cluster.

use anyhow::Context as _;
use clap::ValueEnum;
use serde::Serialize;

use crate::connect::{Cluster, Connection, connect};
use crate::failure::{Result, VERSION_MISMATCH};
use crate::old_names::with_old_fields;
use crate::options::watch::{self, Watch};
use crate::report::{Report, table};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl status                           the current state
  mosectl status --watch                   update continuously
  mosectl status --output json | jq -r '.nodes[] | select(.health != \"up\").name'")]
pub(crate) struct Args {
    #[arg(long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    watch: Watch,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Clone, Copy, Default, ValueEnum)]
pub(crate) enum Output {
    /// Human-readable table.
    #[default]
    Table,
    /// JSON object, described in docs/mosectl.md.
    Json,
}

impl Output {
    /// Returns `value` as JSON, or as the table that `render` creates.
    pub(crate) fn format<T: Serialize + ?Sized>(
        self,
        value: &T,
        render: impl FnOnce(&T) -> String,
    ) -> Result<String> {
        Ok(match self {
            Self::Table => render(value),
            Self::Json => {
                let text = with_old_fields(value).and_then(|json| serde_json::to_string_pretty(&json));
                text.context("cannot write JSON")? + "\n"
            }
        })
    }
}

/// Requests the state of the cluster from its leader.
pub(crate) async fn fetch_report(cluster: &Cluster) -> Result<Report> {
    let response = cluster.client.status().await.context("cannot get the status")?;
    let report = Report::try_from(response);
    Ok(report.context(VERSION_MISMATCH)?)
}

pub(crate) async fn run(args: Args) -> Result {
    let cluster = connect(&args.connection)?;
    watch::show(args.watch, args.output, || fetch_report(&cluster), table::render).await
}
