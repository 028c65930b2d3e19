//! `mosectl ca rotate`: replaces the certificate authority of a running cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use mosec_cli::failure::{Failure, Result};
use mosec_cli::options::{Output, parse_timeout};
use mosec_cli::terminal::sanitize;
use mosec_tls::{CONSOLE_ACCOUNT, ClusterCa};
use mosec_types::text::list_some;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::connect::steps::repeat_until_done;
use crate::connect::{Cluster, Connection, connect_for_write};
use crate::console::identity as console;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl ca rotate --dir new-ca      the new CA signs, and both are trusted
  mosectl ca rotate --finish          after the users have run `mosectl login --renew`")]
pub(crate) struct Args {
    /// Directory of the new certificate authority. If it has none, one is created.
    #[arg(long, required_unless_present = "finish")]
    dir: Option<PathBuf>,
    /// Stop trusting the old certificate authority.
    #[arg(long, conflicts_with = "dir")]
    finish: bool,
    /// Finish even if this locks out users and processes that have not renewed their certificates.
    #[arg(long, conflicts_with = "dir")]
    force: bool,
    /// Time limit. To continue afterwards, run the command again.
    #[arg(long, default_value = "2m", value_parser = parse_timeout)]
    timeout: Duration,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

pub(super) async fn run(args: Args) -> Result {
    let cluster = connect_for_write(&args.connection)?;
    match &args.dir {
        Some(dir) => start(&cluster, dir, args.timeout, args.output).await,
        None => finish(&cluster, args.force, args.timeout, args.output).await,
    }
}

async fn start(cluster: &Cluster, dir: &Path, timeout: Duration, output: Output) -> Result {
    if !dir.join("ca.pem").exists() {
        ClusterCa::create()?.save(dir)?;
        output.print_step(&format!(
            "created a certificate authority in {}: keep an offline copy\n",
            dir.display()
        ))?;
    }
    let new = ClusterCa::load(dir)
        .with_context(|| format!("cannot load the certificate authority in {}", dir.display()))?;
    let step = async || {
        cluster
            .client
            .start_rotation(&new)
            .await
            .map(|step| (!step.done).then_some(step.waits_for))
    };
    repeat_until_done(step, timeout, async || continue_hint()).await?;
    renew_own_identity(cluster).await?;
    let behind = accounts_behind(cluster).await?;
    let mut text =
        "the new CA signs, and the running gateways and agents have renewed their certificates\n".to_owned();
    if !behind.is_empty() {
        text += &format!("not renewed yet: {}\n", list_some(&behind));
        text += "users run `mosectl login --renew`, and processes renew when they start\n";
    }
    text += "the old CA is trusted until you run `mosectl ca rotate --finish`\n";
    let authority = cluster.client.who_am_i().await?.signing_authority;
    output.print(
        &json!({"authority": authority, "finished": false, "not_renewed": behind}),
        &text,
    )
}

/// Returns the accounts that still have the old authority. The console of Compose or Helm renews by itself, and gets some
/// time for that, so that `--finish` can follow at once. If it is stopped, it needs no renewal.
async fn accounts_behind(cluster: &Cluster) -> Result<Vec<String>> {
    let deadline = Instant::now() + 5 * console::CHECK_INTERVAL;
    loop {
        let identities = cluster.client.identities().await?.into_iter();
        let behind = identities
            .filter(|known| known.state == "old CA" && !known.account.starts_with("control-plane/"));
        let mut behind: Vec<_> = behind.map(|known| sanitize(&known.account)).collect();
        if behind.iter().all(|account| account != CONSOLE_ACCOUNT) || Instant::now() >= deadline {
            behind.retain(|account| account != CONSOLE_ACCOUNT);
            return Ok(behind);
        }
        sleep(console::CHECK_INTERVAL / 10).await;
    }
}

async fn finish(cluster: &Cluster, force: bool, timeout: Duration, output: Output) -> Result {
    renew_own_identity(cluster).await?;
    let step = async || {
        cluster
            .client
            .finish_rotation(force)
            .await
            .map(|step| (!step.done).then_some(step.waits_for))
    };
    repeat_until_done(step, timeout, async || continue_hint()).await?;
    let authority = cluster.client.who_am_i().await?.signing_authority;
    let text = format!(
        "the cluster trusts only the CA {:.16}; join tokens of earlier ones no longer work\n",
        sanitize(&authority)
    );
    output.print(&json!({"authority": authority, "finished": true}), &text)
}

fn continue_hint() -> String {
    "run the command again to continue; the log of a process shows why it cannot follow".to_owned()
}

/// The caller must know the new authority before the members get its certificates.
async fn renew_own_identity(cluster: &Cluster) -> Result {
    let signing = cluster.client.who_am_i().await?.signing_authority;
    let (identity, dir) = (cluster.identity.current(), cluster.identity.dir());
    if identity
        .certificate()
        .issuer
        .is_some_and(|issuer| issuer.to_string() != signing)
    {
        let renewed = cluster.client.renew_now(cluster.identity.live(), dir).await;
        let renewed = renewed.with_context(|| format!("cannot renew your own identity in {}", dir.display()));
        let hint = "fix this and run the command again, or get an identity from the new CA with a token";
        renewed.map_err(|error| Failure::from(error).hint(hint))?;
    }
    Ok(())
}
