//! `mosectl whoami`: shows the identity that commands use, and checks that the cluster accepts it.

use anyhow::Context as _;
use mosec_wire::tls::to_unix_ms;
use serde::Serialize;

use crate::connect::{Connection, connect};
use crate::failure::Result;
use crate::options::Output;
use crate::report::format::format_time;
use crate::terminal::{self, sanitize};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

/// Scripts parse this as JSON, so do not remove or rename fields.
#[derive(Debug, Serialize)]
struct Report {
    name: String,
    role: &'static str,
    /// `None` if the identity is not limited.
    pipelines: Option<String>,
    cluster: String,
    /// Time in UTC, in RFC 3339 format.
    expires: String,
    directory: String,
    /// False if another key of this name has replaced this one.
    can_renew: bool,
    /// Whether the certificate is from an authority that is being replaced.
    must_renew: bool,
}

pub(crate) async fn run(args: Args) -> Result {
    let cluster = connect(&args.connection)?;
    let (identity, directory) = (
        cluster.identity.current(),
        cluster.identity.dir().display().to_string(),
    );
    let response = cluster.client.who_am_i().await;
    let response = response.with_context(|| format!("cannot use {} in {directory}", identity.peer()))?;
    let certificate = identity.certificate();
    let report = Report {
        name: identity.name().to_owned(),
        role: identity.role().name(),
        pipelines: certificate.claims.scope.clone().map(String::from),
        cluster: response.cluster_id,
        expires: format_time(to_unix_ms(certificate.validity.not_after)),
        directory,
        can_renew: response.is_newest,
        must_renew: certificate
            .issuer
            .is_some_and(|issuer| issuer.to_string() != response.signing_authority),
    };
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
