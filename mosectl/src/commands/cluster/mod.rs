//! `mosectl cluster`: manages the members of the control plane.

mod init;
mod systemd;

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use mosec_api::endpoint::parse_initial_member;
use mosec_api::proto;
use mosec_cli::failure::{Failure, Result};
use mosec_cli::options::{Output, parse_timeout};
use mosec_cli::terminal;
use mosec_files::durable;
use mosec_types::HistoryId;
use serde_json::json;

use crate::connect::steps::repeat_until_done;
use crate::connect::{Connection, connect, connect_for_write};
use crate::report::former_history::{self, FormerHistoryReport};
use crate::report::members::{self, MembersReport};
use crate::watch;
use crate::watch::Watch;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Create the certificate authority, identities and settings of a new cluster. Contacts no other host.
    Init(init::Init),
    /// Create the identity and settings of another member. Run this on its host.
    Join(init::Join),
    /// Show the members and their state.
    Status(Status),
    /// Add a member that was started with --seeds, and wait until it votes.
    Add(Add),
    /// Remove a running or failed member permanently.
    Remove(Remove),
    /// Let gateways and agents follow a control plane that has lost its disks. Running pipelines are kept.
    Accept(Accept),
}

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl cluster status
  mosectl cluster status --watch           update continuously
  mosectl cluster status --exit-code       in a script")]
struct Status {
    /// Exit with 1 unless a majority of the members is in sync and has a leader.
    #[arg(long, conflicts_with = "watch")]
    exit_code: bool,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    watch: Watch,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl cluster add 4=10.0.0.4:7400

You can interrupt this command and run it again: it continues where it stopped.")]
struct Add {
    /// Number and address of the member, such as 4=10.0.0.4:7400.
    member: MemberAddress,
    /// Maximum time until the member is in sync and votes.
    #[arg(long, default_value = "10m", value_parser = parse_timeout)]
    timeout: Duration,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl cluster remove 2                 a member that has failed or will be stopped")]
struct Remove {
    /// Number of the member.
    member: u64,
    /// Maximum time to wait if another membership change is in progress.
    #[arg(long, default_value = "1m", value_parser = parse_timeout)]
    timeout: Duration,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl cluster accept                   after checking the running pipelines with `mosectl status`

No worker is stopped or started. Deploy all pipelines again afterwards, because the control plane has lost their code.")]
struct Accept {
    /// Id of the control plane's history, as shown by `mosectl status`. The command fails if the id has changed since.
    history: Option<HistoryId>,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

/// Number and address of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
struct MemberAddress {
    id: u64,
    address: String,
}

impl FromStr for MemberAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (id, address) = parse_initial_member(text)?;
        Ok(Self { id, address })
    }
}

impl fmt::Display for MemberAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.id, self.address)
    }
}

pub(crate) async fn run(args: Args) -> Result {
    match args.command {
        Command::Init(args) => init::init(&args),
        Command::Join(args) => init::join(args).await,
        Command::Status(args) => status(args).await,
        Command::Add(args) => add(args).await,
        Command::Remove(args) => remove(args).await,
        Command::Accept(args) => accept(args).await,
    }
}

async fn status(args: Status) -> Result {
    let cluster = connect(&args.connection)?;
    let fetch = || async { Ok(MembersReport::from(cluster.client.members().await?)) };
    if !args.exit_code {
        return watch::show(args.watch, args.output, fetch, members::render).await;
    }
    let report = fetch().await?;
    terminal::print(&args.output.format(&report, members::render)?)?;
    if report.healthy {
        return Ok(());
    }
    let failure = Failure::from(anyhow!("the control plane has no majority with a leader"));
    Err(failure.hint("start the members that are unreachable, or wait for an election"))
}

async fn add(args: Add) -> Result {
    let cluster = connect_for_write(&args.connection)?;
    let MemberAddress { id, address } = &args.member;
    let step = async || cluster.client.add_member(*id, address).await.map(waits_for);
    let hint = async || {
        let mut hint = format!("`mosectl cluster add {}` continues where it stopped", args.member);
        let list = cluster.client.members().await;
        if list.is_ok_and(|list| list.members.iter().any(|member| member.id == *id)) {
            hint += &format!("; `mosectl cluster remove {id}` removes the member again");
        }
        hint
    };
    repeat_until_done(step, args.timeout, hint).await?;
    let text = format!("member {id} at {address} is a voting member\n");
    args.output
        .print(&json!({"member": id, "address": address}), &text)
}

async fn remove(args: Remove) -> Result {
    let cluster = connect_for_write(&args.connection)?;
    let id = args.member;
    let before = cluster.client.members().await?;
    if before.members.iter().all(|member| member.id != id) {
        let error = anyhow!("there is no member {id}");
        return Err(Failure::from(error).hint("`mosectl cluster status` lists the members"));
    }
    let step = async || cluster.client.remove_member(id).await.map(waits_for);
    let hint = async || "`mosectl cluster status` shows the members".to_owned();
    repeat_until_done(step, args.timeout, hint).await?;
    let mut reports = before
        .members
        .iter()
        .filter(|member| member.id == id)
        .map(|member| &member.report);
    if reports.all(|report| report.as_ref().is_none_or(|report| report.has_ca_key)) {
        terminal::print_to_stderr(
            "a CA key on its host can create new identities: if you no longer control that host, \
             run `mosectl ca rotate`\n",
        );
    }
    let text = format!("member {id} is removed; if its process is still running, it exits on its own\n");
    args.output.print(&json!({"member": id}), &text)
}

async fn accept(args: Accept) -> Result {
    let cluster = connect_for_write(&args.connection)?;
    let accepted = cluster.client.accept_history(args.history).await?;
    let current = former_history::format_history_id(accepted.history);
    let former: Vec<_> = accepted
        .former
        .into_iter()
        .map(FormerHistoryReport::from)
        .collect();
    let report = json!({"history": current, "former": former});
    if former.is_empty() {
        let text = format!("nothing to accept: all connected processes already follow history {current}\n");
        return args.output.print(&report, &text);
    }
    let lines = former.iter().map(|former| {
        format!(
            "history {current} replaces {}\n{}\n",
            former.history,
            former.running_pipelines()
        )
    });
    args.output.print(&report, &lines.collect::<String>())
}

/// Returns what a change waits for, or `None` if it is complete.
fn waits_for(change: proto::MemberChange) -> Option<String> {
    (!change.done).then_some(change.waits_for)
}

/// Formats a member's settings as `NAME=value` lines, which service managers, Docker and shells read alike.
fn format_settings(lines: &[(&str, String)]) -> Result<String> {
    let mut text = String::new();
    for (name, value) in lines {
        if value.contains(|c: char| c.is_whitespace() || "\"'$`\\#;&|<>()*?".contains(c)) {
            let message =
                format!("{name}: expected no spaces or special characters of a shell, found {value:?}");
            return Err(Failure::usage(message));
        }
        text += &format!("{name}={value}\n");
    }
    Ok(text)
}

/// Returns the path as text, or an error if it is not UTF-8.
fn path_to_string(path: &std::path::Path) -> Result<String> {
    let text = path.to_str().map(str::to_owned);
    text.ok_or_else(|| Failure::usage(format!("{}: expected a path in UTF-8", path.display())))
}

fn write(path: &std::path::Path, text: &str) -> Result {
    Ok(durable::write(path, text.as_bytes()).with_context(|| format!("cannot write {}", path.display()))?)
}

/// Data directory and listen address of a member.
#[derive(Debug, clap::Args)]
struct MemberOptions {
    /// Directory on the member's host for its log and snapshots.
    #[arg(long, default_value = "/var/lib/mosec")]
    data_dir: PathBuf,
    /// IP address on which the member listens. The port is that of the member's address.
    #[arg(long, default_value = "0.0.0.0")]
    listen: std::net::IpAddr,
}

impl MemberOptions {
    fn listen_on(&self, port: u16) -> String {
        std::net::SocketAddr::new(self.listen, port).to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_has_a_number_and_an_address() {
        let member = "4=10.0.0.4:7400".parse::<MemberAddress>().unwrap();
        assert_eq!((member.id, member.address.as_str()), (4, "10.0.0.4:7400"));
        assert_eq!(member.to_string(), "4=10.0.0.4:7400");
        for bad in ["4", "x=a:1", "4=a", "4=:1", "4=a:0", "4=a:b"] {
            assert!(bad.parse::<MemberAddress>().is_err(), "{bad}");
        }
    }

    #[test]
    fn settings_that_would_need_quotes_are_rejected() {
        let text = format_settings(&[
            ("MOSEC_MEMBER_ID", "1".into()),
            ("MOSEC_INITIAL_MEMBERS", "1=a:1,2=b:1".into()),
        ]);
        assert_eq!(
            text.unwrap(),
            "MOSEC_MEMBER_ID=1\nMOSEC_INITIAL_MEMBERS=1=a:1,2=b:1\n"
        );
        let error = format_settings(&[("MOSEC_DATA_DIR", "/my data".into())]).unwrap_err();
        assert!(
            error
                .to_string()
                .starts_with("MOSEC_DATA_DIR: expected no spaces"),
            "{error}"
        );
    }
}
