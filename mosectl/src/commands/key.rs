//! `mosectl key`: creates, lists and deletes API keys.

use std::num::NonZeroU32;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::Subcommand;
use mosec_cli::failure::{Failure, Result};
use mosec_cli::options::Output;
use mosec_cli::terminal;
use mosec_tls::{API_KEY_PREFIX, generate_api_key, hash_api_key, parse_lifetime};
use mosec_types::feature::Feature;
use mosec_types::{ApiKey, KeyHash, KeyName, Rate, Scope};
use serde_json::json;

use crate::connect::{Cluster, Connection, connect, connect_for_write};
use crate::deploy::{features, gateways, lost_jobs, print_warnings};
use crate::report::keys;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create an API key and print it. It cannot be shown again later.
    #[command(after_long_help = "\
Examples:
  mosectl key create --name app
  mosectl key create --name app --rate 10/s --parallel 20 --expires 90d
  mosectl key create --name reports --tokens 200000/min
  mosectl key create --name app --pipelines 'chat,team-a-*'
  mosectl key create --name app-2 --jobs-of app")]
    Create {
        /// Name of the key in lists, metrics and the audit log.
        #[arg(long)]
        name: KeyName,
        /// Maximum rate of requests, such as 10/s, 600/min or 1000/h, at all gateways together [default: no limit].
        #[arg(long)]
        rate: Option<Rate>,
        /// Maximum number of requests in progress, including streams, at all gateways together [default: no limit].
        #[arg(long, value_name = "N", value_parser = mosec_types::units::parse_number::<NonZeroU32>)]
        parallel: Option<NonZeroU32>,
        /// Maximum rate of the tokens in prompts and answers, such as 200000/min, at all routes with `models` and all gateways
        /// together [default: no limit].
        #[arg(long, value_name = "RATE", value_parser = Rate::parse_tokens)]
        tokens: Option<Rate>,
        /// Lifetime of the key, such as 90d or 12h [default: no limit].
        #[arg(long, value_name = "TIME", value_parser = parse_lifetime)]
        expires: Option<Duration>,
        /// Pipelines for which the key is valid: names, or their beginnings followed by `*`, separated by commas
        /// [default: all].
        #[arg(long, value_name = "NAMES")]
        pipelines: Option<Scope>,
        /// Name of a key whose jobs, files and batches the new key shares, so that it can replace that key. For a deleted
        /// key, use the value that `key delete` has printed.
        #[arg(long, value_name = "KEY")]
        jobs_of: Option<String>,
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
        #[command(flatten)]
        connection: Connection,
    },
    /// List all API keys, including expired ones.
    #[command(after_long_help = "\
Examples:
  mosectl key list --output json")]
    List {
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete an API key. Gateways reject its new requests, and finish those in progress.
    #[command(
        visible_alias = "revoke",
        after_long_help = "\
Examples:
  mosectl key delete app"
    )]
    Delete {
        /// Name of the key, or the key itself.
        key: String,
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
        #[command(flatten)]
        connection: Connection,
    },
}

pub(crate) async fn run(args: Args) -> Result {
    match args.action {
        Action::Create {
            name,
            rate,
            parallel,
            tokens,
            expires,
            pipelines,
            jobs_of,
            output,
            connection,
        } => {
            let cluster = connect_for_write(&connection)?;
            let jobs_of = match jobs_of {
                Some(text) => Some(find_job_owner(&cluster, &text).await?),
                None => None,
            };
            // The secret is generated here. The control plane only receives its hash.
            let secret = generate_api_key();
            let key = ApiKey {
                rate,
                parallel,
                tokens,
                pipelines,
                jobs_of,
                ..ApiKey::new(name, hash_api_key(secret.as_bytes()))
            };
            features::require(&cluster, Feature::needed_by_key(&key)).await?;
            cluster.client.create_key(&key, expires).await?;
            terminal::print_to_stderr(&format!(
                "created {key}: store it now, because it cannot be shown again\n"
            ));
            output.print(&json!({"name": key.name, "key": secret}), &format!("{secret}\n"))?;
            gateways::wait_until_applied(&cluster).await;
            Ok(())
        }
        Action::List { output, connection } => {
            let found = connect(&connection)?.client.keys().await?;
            output.print_list(keys::KeyReport::list(&found), keys::render)
        }
        Action::Delete {
            key,
            output,
            connection,
        } => {
            let cluster = connect_for_write(&connection)?;
            // Keys are longer than names.
            let name = match key.parse::<KeyName>() {
                Ok(name) => name,
                Err(_) if key.starts_with(API_KEY_PREFIX) => {
                    let hash = String::from(hash_api_key(key.as_bytes()));
                    let mut keys = cluster
                        .client
                        .keys()
                        .await?
                        .into_iter()
                        .filter_map(|record| record.key);
                    let found = keys
                        .find(|key| key.hash == hash)
                        .context("the cluster does not have this key")?;
                    KeyName::new(found.name).context("the control plane sent an invalid key")?
                }
                Err(error) => return Err(Failure::usage(error.to_string())),
            };
            let warning = lost_jobs::of_key(&cluster, &name).await;
            cluster.client.delete_key(&name).await?;
            print_warnings(warning.as_slice());
            gateways::wait_until_applied(&cluster).await;
            output.print(&json!({"name": name}), &format!("deleted key {name}\n"))
        }
    }
}

/// Reads the value of `--jobs-of`. Errors repeat only names, because other text could be a key.
async fn find_job_owner(cluster: &Cluster, text: &str) -> Result<KeyHash> {
    let invalid = || Failure::usage("invalid --jobs-of: expected the name of a key, or sha256:HASH");
    if let Some(digits) = text.strip_prefix("sha256:") {
        return KeyHash::try_from(digits.to_ascii_lowercase()).map_err(|_| invalid());
    }
    let name = text.parse::<KeyName>().map_err(|_| invalid())?;
    let records = cluster.client.keys().await?.into_iter();
    let mut keys = records.filter_map(|record| ApiKey::try_from(record.key?).ok());
    keys.find(|key| key.name == name).map(|key| key.job_owner()).ok_or_else(|| {
        let hint = "see `mosectl key list`; for a deleted key, use the sha256:HASH that `key delete` has printed";
        Failure::from(anyhow!("--jobs-of names the key {name}, which does not exist")).hint(hint)
    })
}
