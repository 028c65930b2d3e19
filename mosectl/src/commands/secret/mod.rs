//! `mosectl secret`: sets, lists and deletes secrets, and manages their key.
//!
//! Errors never quote an argument that could be a value in the wrong place.

mod prompt;
mod value;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::Subcommand;
use mosec_api::proto;
use mosec_cli::failure::{Failure, Result, VERSION_MISMATCH, new_call_failure};
use mosec_cli::options::{Output, parse_timeout};
use mosec_cli::terminal;
use mosec_tls::keyring::Keyring;
use mosec_types::{PipelineName, Scope, SecretName};
use serde_json::json;

use super::rollout::restart_and_wait;
use crate::connect::{Cluster, Connection, connect, connect_for_write};
use crate::report::secrets;

const VALUE_HINT: &str = "a value is never an argument, because other users can read arguments: pass it on standard input, \
                          with --from-file FILE, or with --from-env VARIABLE";

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create or change a secret. Its value cannot be shown again.
    Set(Set),
    /// List secrets and the pipelines that use them, without values.
    #[command(after_long_help = "\
Examples:
  mosectl secret list --output json")]
    List {
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete a secret that no pipeline uses.
    #[command(after_long_help = "\
Examples:
  mosectl secret delete hf")]
    Delete {
        /// Name of the secret.
        name: String,
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
        #[command(flatten)]
        connection: Connection,
    },
    /// Create a file with a new key for `mosec-control-plane --secrets-key`. Contacts no other host.
    #[command(after_long_help = "\
Examples:
  mosectl secret keygen secrets.key")]
    Keygen {
        /// File to create.
        file: PathBuf,
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
    },
    /// Encrypt all secrets with the first key of the members, so that the other keys can be removed.
    #[command(after_long_help = "\
Examples:
  mosectl secret rekey")]
    Rekey {
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl secret set hf                              asks for the value, or reads standard input
  mosectl secret set hf --from-env HF_TOKEN --rollout
  mosectl secret set gcp --from-file account.json --pipelines ocr,team-a-*
  mosectl secret set hf --keep-value --pipelines chat")]
struct Set {
    /// Name of the secret.
    #[arg(allow_hyphen_values = true)]
    name: String,
    /// Takes all unknown arguments, which the parser would print.
    #[arg(hide = true, allow_hyphen_values = true)]
    unknown: Vec<OsString>,
    #[command(flatten)]
    source: value::Source,
    /// Pipelines that may use the secret, such as chat,team-a-* [default: unchanged; for a new secret, all that you may
    /// deploy].
    #[arg(long, value_name = "NAMES")]
    pipelines: Option<Scope>,
    /// Remove the limit of --pipelines.
    #[arg(long, conflicts_with = "pipelines")]
    all_pipelines: bool,
    /// Restart the pipelines that run an older value, one after another, and wait until they serve.
    #[arg(long)]
    rollout: bool,
    /// If a pipeline does not fit twice, stop it first. Requests get 503 until it is ready again.
    #[arg(long, requires = "rollout")]
    in_place: bool,
    /// Maximum time for workers to become ready in each step of a rollout [default: `start_timeout` of the stages, 30m].
    #[arg(long, value_parser = parse_timeout, requires = "rollout")]
    timeout: Option<Duration>,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args) -> Result {
    match args.action {
        Action::Set(args) => set(args).await,
        Action::List { output, connection } => {
            let found = connect(&connection)?
                .client
                .secrets()
                .await
                .map_err(new_call_failure)?;
            output.print_list(found, secrets::render)
        }
        Action::Delete {
            name,
            output,
            connection,
        } => {
            let name = parse_name(&name)?;
            let cluster = connect_for_write(&connection)?;
            cluster
                .client
                .delete_secret(&name)
                .await
                .map_err(new_call_failure)?;
            output.print(&json!({"name": name}), &format!("deleted secret {name}\n"))
        }
        Action::Keygen { file, output } => {
            let id = Keyring::create(&file)?.ids().concat();
            let text = format!(
                "created secrets key {id} in {}: give it to all members, and keep a copy apart from the backups\n",
                file.display()
            );
            output.print(&json!({"key": id, "file": file.to_string_lossy()}), &text)
        }
        Action::Rekey { output, connection } => rekey(&connect_for_write(&connection)?, output).await,
    }
}

async fn set(args: Set) -> Result {
    if !args.unknown.is_empty() {
        let problem = "unexpected argument after the name: `mosectl secret set --help` lists the options";
        return Err(Failure::usage(problem).hint(VALUE_HINT));
    }
    let name = parse_name(&args.name).map_err(|failure| failure.hint(VALUE_HINT))?;
    let cluster = connect_for_write(&args.connection)?;
    let value = args.source.read(&name)?;
    let scope = (args.all_pipelines || args.pipelines.is_some()).then_some(args.pipelines.as_ref());
    if value.is_some() || scope.is_some() {
        let set = cluster.client.set_secret(&name, value.as_ref(), scope).await;
        set.map_err(new_call_failure)?;
        args.output.print_step(&format!("secret {name} is set\n"))?;
    } else if !args.rollout {
        return Err(Failure::usage(
            "--keep-value changes nothing: add --pipelines, --all-pipelines or --rollout",
        ));
    }
    let records = cluster.client.secrets().await.map_err(new_call_failure)?;
    let record = records.into_iter().find(|record| record.name == name.as_str());
    let proto::SecretRecord { outdated, .. } = record
        .with_context(|| format!("there is no secret {name}: `mosectl secret list` shows the names"))?;
    let in_place = if args.in_place { " --in-place" } else { "" };
    let hint = |pipelines: &[String]| {
        format!(
            "an older value still runs in {}: `mosectl secret set {name} --keep-value --rollout{in_place}` replaces it",
            terminal::sanitize(&pipelines.join(", "))
        )
    };
    if !args.rollout {
        if !outdated.is_empty() {
            terminal::print_to_stderr(&(hint(&outdated) + "\n"));
        }
        return args
            .output
            .print(&json!({"name": name, "outdated": outdated, "restarted": []}), "");
    }
    // Stops at the first failure, so that a wrong value does not reach the other pipelines.
    for (index, pipeline) in outdated.iter().enumerate() {
        let pipeline = PipelineName::new(pipeline).context(VERSION_MISMATCH)?;
        let restarted = restart_and_wait(&cluster, &pipeline, args.timeout, args.in_place).await;
        let message = restarted.and_then(|ending| ending.message);
        let message =
            message.inspect_err(|_| terminal::print_to_stderr(&(hint(&outdated[index..]) + "\n")))?;
        args.output.print_step(&message)?;
    }
    args.output
        .print(&json!({"name": name, "outdated": [], "restarted": outdated}), "")
}

async fn rekey(cluster: &Cluster, output: Output) -> Result {
    loop {
        let proto::RekeySecretsResponse {
            key,
            changed,
            unreadable,
        } = cluster.client.rekey_secrets().await.map_err(new_call_failure)?;
        if changed > 0 {
            continue;
        }
        if unreadable.is_empty() {
            let text = format!(
                "all secrets are encrypted with key {}\n",
                terminal::sanitize(&key)
            );
            return output.print(&json!({"key": key}), &text);
        }
        let error = anyhow!(
            "the leader cannot decrypt these secrets: {}",
            unreadable.join(", ")
        );
        let hint =
            "add their key to the file of all members, or run `mosectl secret set NAME --rollout` for each";
        return Err(Failure::from(error).hint(hint));
    }
}

fn parse_name(text: &str) -> Result<SecretName> {
    let problem = "invalid secret name: use 1 to 63 characters of a-z, 0-9, '-' and '_', and start with a letter or digit";
    SecretName::new(text).map_err(|_| Failure::usage(problem))
}
