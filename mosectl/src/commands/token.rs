//! `mosectl token`: creates, lists and revokes join tokens.

use std::time::Duration;

use clap::Subcommand;
use mosec_api::{NEVER_MS, TokenSpec};
use mosec_cli::failure::Result;
use mosec_cli::options::Output;
use mosec_cli::terminal;
use mosec_tls::{JoinToken, Role, UNLIMITED_USES, parse_lifetime};
use mosec_types::NodeId;
use serde_json::json;

use crate::connect::{Connection, connect, connect_for_write};
use crate::report::tokens;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create a join token and print it. It cannot be shown again later.
    #[command(after_long_help = "\
Examples:
  mosectl token create --role agent --uses 8 --ttl 2h
  mosectl token create --role agent --uses unlimited --ttl never --names 'spot-*'
  mosectl token create --role viewer --name ann
  mosectl token create --role deployer --name ci --pipelines 'team-a-*'")]
    Create {
        /// Role that the token grants: gateway, agent, control-plane, admin, deployer or viewer.
        #[arg(long, value_parser = super::ca::parse_role)]
        role: Role,
        /// Name for which the token is valid, even if it is already taken [default: any free name].
        #[arg(long, value_parser = |text: &str| NodeId::new(text))]
        name: Option<NodeId>,
        /// Names of agents or gateways for which the token is valid, such as 'spot-*'. A name can be used again when its
        /// process has ended.
        #[arg(long, value_name = "PREFIX*", value_parser = parse_names, conflicts_with = "name")]
        names: Option<String>,
        #[command(flatten)]
        limit: super::ca::Limit,
        /// Lifetime of the token, such as 7d, 12h, 30m or 60s. Only tokens for agents and gateways can have more than 30 days,
        /// or `never`.
        #[arg(long, default_value = "1h", value_parser = parse_ttl)]
        ttl: Duration,
        /// Number of times that the token can be used: up to 256, or `unlimited` for agents and gateways.
        #[arg(long, default_value_t = 1, value_parser = parse_uses)]
        uses: u32,
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
        #[command(flatten)]
        connection: Connection,
    },
    /// List all tokens, including those that are used up, revoked or recently expired.
    List {
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
        #[command(flatten)]
        connection: Connection,
    },
    /// Revoke a token. Processes and people that joined with it keep their access: see `mosectl revoke`.
    Revoke {
        /// Token or its id.
        token: String,
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
        #[command(flatten)]
        connection: Connection,
    },
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    match text.trim().eq_ignore_ascii_case("never") {
        true => Ok(Duration::from_millis(NEVER_MS)),
        false => parse_lifetime(text),
    }
}

fn parse_uses(text: &str) -> Result<u32, String> {
    match text.trim().eq_ignore_ascii_case("unlimited") {
        true => Ok(UNLIMITED_USES),
        false => mosec_types::units::parse_number(text),
    }
}

fn parse_names(text: &str) -> Result<String, String> {
    let prefix = text.trim().strip_suffix('*');
    match prefix.filter(|prefix| prefix.is_empty() || NodeId::new(*prefix).is_ok()) {
        Some(prefix) => Ok(format!("{prefix}*")),
        None => Err(
            "expected the beginning of a name and one `*`, such as 'spot-*'; for one name, use --name".into(),
        ),
    }
}

pub(crate) async fn run(args: Args) -> Result {
    match args.action {
        Action::Create {
            role,
            name,
            names,
            limit,
            ttl,
            uses,
            output,
            connection,
        } => {
            let pipelines = limit.for_role(role)?;
            let cluster = connect_for_write(&connection)?;
            // The secret is generated here. The control plane only receives its hash.
            let token = JoinToken::generate(cluster.authority_of_members().await?);
            let spec = TokenSpec {
                role,
                name: names.or(name.map(|name| name.to_string())),
                ttl,
                uses,
                pipelines,
            };
            let valid_until = cluster.client.create_token(&token, &spec).await?;
            let (expires, id) = (tokens::expiry(valid_until), token.id());
            let until = expires.as_deref().unwrap_or("it is revoked");
            terminal::print_to_stderr(&format!("token {id} for {role}, valid until {until}\n"));
            let created =
                json!({"id": id, "role": role.name(), "expires": expires, "token": token.to_string()});
            Ok(terminal::print(
                &output.format(&created, |_| format!("{token}\n"))?,
            )?)
        }
        Action::List { output, connection } => {
            let found = connect(&connection)?.client.tokens().await?;
            output.print_list(found, tokens::render)
        }
        Action::Revoke {
            token,
            output,
            connection,
        } => {
            let id = token
                .parse::<JoinToken>()
                .map_or(token, |token| token.id().to_owned());
            connect_for_write(&connection)?.client.revoke_token(&id).await?;
            let text = output.format(&json!({"id": id}), |_| format!("revoked token {id}\n"))?;
            Ok(terminal::print(&text)?)
        }
    }
}
