//! `mosectl up`: runs a whole cluster in this process.

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use mosec_api::{ClientConfig, ControlClient};
use mosec_cli::failure::{Failure, Result};
use mosec_cli::terminal;
use mosec_cli::terminal::print_to_stderr;
use mosec_files::temp::LockedDir;
use mosec_telemetry::traces::TraceOptions;
use mosec_telemetry::{LogFormat, init_logging, stop_on_signal};
use mosec_tls::keyring::Keyring;
use mosec_types::topology::NodeHealth;
use mosec_types::units::parse_number;
use mosectl::connect::connect_to_local;
use mosectl::connect::context::{Context, ContextDir, PublishedContext};
use mosectl::connect::login::LoginDir;
use mosectl::console;
use mosectl::console::Console;
use mosectl::console::token::Token;
use mosectl::deploy::script;
use mosectl::report::status::{Report, RevisionReport};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::local::{LocalCluster, Options};

/// Maximum time until all parts are connected. On an idle machine, this takes a second.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between checks whether the cluster is ready.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time after which hanging tasks are abandoned at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl up                               a temporary cluster that runs until Ctrl-C
  mosectl up --data-dir state --port 9000  a cluster that keeps its pipelines between runs
  mosectl up --agents 2                    two nodes, to try placement and drains")]
pub(crate) struct Args {
    /// Address or host name on which the gateway listens.
    #[arg(long, default_value = "127.0.0.1")]
    address: String,
    /// Port of the gateway. Use 0 for any free port.
    #[arg(long, default_value_t = 8000, value_parser = parse_number::<u16>)]
    port: u16,
    /// Number of node agents.
    #[arg(long, default_value_t = 1, value_parser = parse_agents)]
    agents: u16,
    /// GPU to divide among the agents, such as H100:80GiB. Can be repeated [default: those that the NVIDIA driver reports].
    #[arg(long = "gpu", value_parser = mosec_node_agent::gpus::parse_gpu)]
    gpus: Vec<mosec_types::Gpu>,
    /// Directory for the cluster's state, jobs and certificates [default: a temporary directory, removed on exit].
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// File with the key that encrypts secrets, outside --data-dir [default: ~/.config/mosec/up-secrets.key with --data-dir,
    /// otherwise a key in memory].
    #[arg(long, env = "MOSEC_SECRETS_KEY", value_name = "FILE")]
    secrets_key: Option<PathBuf>,
    /// Python interpreter of the workers.
    #[arg(long, env = "MOSEC_PYTHON", default_value = "python3")]
    python: String,
    /// Log level (debug, info, warning or error), or a filter such as `mosec=debug`.
    #[arg(long, env = "MOSEC_LOG_LEVEL", default_value = "warning")]
    log_level: String,
    #[command(flatten)]
    http: mosec_gateway::HttpOptions,
    #[command(flatten)]
    traces: TraceOptions,
}

fn parse_agents(text: &str) -> Result<u16, &'static str> {
    let count = parse_number(text).ok().filter(|count| (1..=64).contains(count));
    count.ok_or("expected a number from 1 to 64")
}

pub(crate) fn run(args: Args) -> Result {
    init_logging(&args.log_level, LogFormat::Text);
    let Args {
        address,
        port,
        agents,
        gpus,
        python,
        data_dir,
        http,
        secrets_key,
        traces,
        ..
    } = args;
    let python = script::working_interpreter(&python)?;
    warn_of_ignored_keys();
    let keyring = load_keyring(secrets_key.as_deref(), data_dir.as_deref())?;
    let (data_dir, temp_dir) = match data_dir {
        Some(dir) => (dir, None),
        None => {
            let user = rustix::process::geteuid().as_raw();
            let dir = LockedDir::replace_abandoned(&std::env::temp_dir(), "mosec-up-", user)
                .context("cannot create a temporary directory")?;
            (dir.path().to_owned(), Some(dir))
        }
    };
    let options = Options {
        address,
        port,
        http,
        agents,
        gpus,
        python,
        data_dir,
        keyring,
        traces,
    };
    let runtime = mosec_tasks::build_runtime(&mut tokio::runtime::Builder::new_multi_thread())?;
    let result = runtime.block_on(serve(&options, temp_dir.is_some()));
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    if let Some(dir) = temp_dir {
        dir.close().context("cannot remove the temporary directory")?;
    }
    result
}

/// A member has its log directly in `--data-dir`, so users restore a backup there.
fn warn_of_misplaced_state(dir: &Path) {
    if ["log", "snapshots"].iter().all(|name| dir.join(name).is_dir()) {
        print_to_stderr(&format!(
            "warning: ignoring the data of a member in {}: restore the backup to {} instead (docs/guides/backup.md)\n",
            dir.display(),
            dir.join("state").display()
        ));
    }
}

fn load_keyring(file: Option<&Path>, data_dir: Option<&Path>) -> anyhow::Result<Keyring> {
    match (file, data_dir) {
        (Some(file), _) => Ok(Keyring::load_for_member(file, data_dir)?),
        (None, None) => Ok(Keyring::temporary()?),
        (None, Some(_)) => {
            let dir = LoginDir::for_current_user().context("the user has no home directory");
            let keyring = dir.and_then(|dir| Ok(Keyring::load_or_create(&dir.secrets_key())?));
            // A cluster without secrets also runs where the home directory is read-only.
            Ok(keyring.unwrap_or_else(|error| {
                print_to_stderr(&format!("warning: secrets need --secrets-key: {error:#}\n"));
                Keyring::default()
            }))
        }
    }
}

/// Warns of the variables that protect `python server.py`, because users may expect them to protect a cluster, too.
fn warn_of_ignored_keys() {
    for name in [mosec_provision::inherited_env::KEYS_VARIABLE, "MOSEC_KEYS_FILE"] {
        if std::env::var_os(name).is_some() {
            print_to_stderr(&format!(
                "warning: a cluster ignores {name}: create keys with `mosectl key create`, and deploy with \
                 `--keys required`, or with `keys: required` in a manifest\n"
            ));
        }
    }
}

async fn serve(options: &Options, is_temporary: bool) -> Result {
    let stop = stop_on_signal()?;
    let note = if is_temporary { ", removed on exit" } else { "" };
    print_to_stderr(&format!("state is in {}{note}\n", options.data_dir.display()));
    warn_of_misplaced_state(&options.data_dir);
    let cluster = LocalCluster::build(options).await.map_err(start_failure)?;
    let context = Context {
        control_plane: vec![cluster.control_plane_address()],
        identity: cluster.operator_dir().clone(),
        gateway: cluster.url(),
        pid: std::process::id(),
    };
    print_to_stderr(&format!("control plane on {}\n", cluster.control_plane_address()));
    print_to_stderr(&format!(
        "playground on {}{}\n",
        cluster.url(),
        mosec_types::spec::PLAYGROUND_PATH
    ));
    if let Some(address) = cluster.admin_address()? {
        print_to_stderr(&format!("metrics and health checks on http://{address}\n"));
    }
    let client = ClientConfig::new(context.control_plane.clone(), Some(cluster.operator().clone()));
    let client = ControlClient::new(client)?;
    let mut running = tokio::spawn(cluster.run(stop.clone()));
    let ready = tokio::select! {
        ended = &mut running => return Ok(ended??),
        ready = wait_until_ready(&client, options.agents) => ready,
    };
    // The link gives the rights of an admin, so it must not reach logs or scripts.
    let is_interactive = std::io::stdout().is_terminal() && std::io::stderr().is_terminal();
    let _console = if is_interactive && ready.is_ok() {
        let warn = |failure| print_to_stderr(&format!("warning: there is no console: {failure}\n"));
        start_console(&context).await.map_err(warn).ok()
    } else {
        None
    };
    let published = match ready {
        Ok(report) => announce(&report, &context),
        Err(error) => Err(error),
    };
    if published.is_err() {
        stop.cancel();
    }
    tokio::select! {
        biased; // checks `stop` first, because a stopped cluster may already have ended
        () = stop.cancelled() => {}
        ended = &mut running => return Ok(ended??),
    }
    print_to_stderr("stopping after the requests in flight have finished\n");
    let ended = running.await;
    published?;
    Ok(ended??)
}

/// Prints the link of a console, which runs until the result is dropped.
async fn start_console(context: &Context) -> Result<AbortOnDropHandle<()>> {
    let (cluster, token) = (connect_to_local(context)?, Token::random());
    let (listener, url) = console::listen(console::DEFAULT_ADDRESS).await?;
    print_to_stderr(&format!("console on {}\n", token.link(&url)));
    Ok(AbortOnDropHandle::new(tokio::spawn(
        Console::new(cluster, token).run(listener),
    )))
}

fn start_failure(error: anyhow::Error) -> Failure {
    let is_port_in_use = error.chain().any(|cause| {
        let io = cause.downcast_ref::<std::io::Error>();
        io.is_some_and(|io| io.kind() == std::io::ErrorKind::AddrInUse)
    });
    let failure = Failure::from(error);
    if is_port_in_use {
        failure.hint("choose another --port, or 0 for any free port")
    } else {
        failure
    }
}

/// Waits until every agent's heartbeats and the gateway's reports reach the leader.
async fn wait_until_ready(client: &ControlClient, agents: u16) -> Result<Report> {
    let deadline = Instant::now() + READY_TIMEOUT;
    let names: Vec<_> = (1..=agents).map(|number| format!("node-{number}")).collect();
    loop {
        let report = Report::try_from(client.status().await?)?;
        let is_up = |name: &String| {
            let node = report.nodes.iter().find(|node| node.name == *name);
            node.is_some_and(|node| node.health == NodeHealth::Up.name() && node.last_contact_ms.is_some())
        };
        let has_gateway = report.gateways.iter().any(|gateway| gateway.health == "up");
        match names.iter().find(|&name| !is_up(name)) {
            None if has_gateway || Instant::now() >= deadline => return Ok(report),
            Some(name) if Instant::now() >= deadline => {
                return Err(anyhow::anyhow!("{name} has not joined within {READY_TIMEOUT:?}").into());
            }
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Prints that the cluster is ready, and publishes its address for other `mosectl` commands.
fn announce(report: &Report, context: &Context) -> Result<Option<PublishedContext>> {
    for node in &report.nodes {
        print_to_stderr(&format!("{} is {}\n", node.name, node.health));
    }
    for revision in report
        .pipelines
        .iter()
        .filter(|revision| revision.reason.is_none())
    {
        let RevisionReport {
            name,
            revision: number,
            phase,
            routes,
            ..
        } = revision;
        let (routes, workers) = (routes.join(" "), revision.readiness());
        print_to_stderr(&format!(
            "{name} revision {number} is {phase} on {routes} (workers ready: {workers})\n"
        ));
    }
    let published = ContextDir::for_current_user()
        .publish(context)
        .context("cannot publish the address of this cluster for other mosectl commands")?;
    let Context {
        control_plane,
        identity,
        gateway,
        ..
    } = context;
    if published.is_none() {
        let identity = terminal::quote_for_shell(&identity.to_string_lossy());
        print_to_stderr(&format!(
            "another `mosectl up` is running here: to use the new cluster, export MOSEC_CONTROL_PLANE={} MOSEC_IDENTITY={identity}\n",
            control_plane.join(",")
        ));
    }
    terminal::print(&format!(
        "ready on {gateway}  (deploy with: mosectl deploy server.py)\n"
    ))?;
    Ok(published)
}
