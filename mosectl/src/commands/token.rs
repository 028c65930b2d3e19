//! `mosectl token`: creates, lists and revokes join tokens.

use std::time::Duration;

use clap::Subcommand;
use mosec_control_plane::cli::parse_lifetime;
use mosec_types::NodeId;
use mosec_wire::control::TokenSpec;
use mosec_wire::tls::{JoinToken, Role};

use crate::connect::{Connection, connect, connect_for_write};
use crate::failure::Result;
use crate::options::Output;
use crate::report::format::format_time;
use crate::report::tokens;
use crate::terminal;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create a join token and print it. It cannot be shown again later.
    #[command(after_long_help = "\
Examples:
  mosectl token create --role agent --uses 8 --ttl 2h
  mosectl token create --role viewer --name ann
  mosectl token create --role deployer --name ci --pipelines 'team-a-*'")]
    Create {
        /// Role that the token grants: gateway, agent, control-plane, admin, deployer or viewer.
        #[arg(long, value_parser = super::ca::parse_role)]
        role: Role,
        /// Name for which the token is valid, even if it is already taken [default: any free name].
        #[arg(long, value_parser = |text: &str| NodeId::new(text))]
        name: Option<NodeId>,
        #[command(flatten)]
        limit: super::ca::Limit,
        /// Lifetime of the token, such as 7d, 12h, 30m or 60s. The maximum is 30 days.
        #[arg(long, default_value = "1h", value_parser = parse_lifetime)]
        ttl: Duration,
        /// Number of times that the token can be used.
        #[arg(long, default_value_t = 1, value_parser = mosec_types::units::parse_number::<u32>)]
        uses: u32,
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
        #[command(flatten)]
        connection: Connection,
    },
}

pub(crate) async fn run(args: Args) -> Result {
    match args.action {
        Action::Create {
            role,
            name,
            limit,
            ttl,
            uses,
            connection,
        } => {
            let pipelines = limit.for_role(role)?;
            let cluster = connect_for_write(&connection)?;
            // The secret is generated here. The control plane only receives its hash.
            let token = JoinToken::generate(cluster.authority_of_members().await?);
            let spec = TokenSpec {
                role,
                name: name.map(|name| name.to_string()),
                ttl,
                uses,
                pipelines,
            };
            let valid_until = cluster.client.create_token(&token, &spec).await?;
            let (valid_until, id) = (format_time(valid_until), token.id());
            terminal::print_to_stderr(&format!("token {id} for {role}, valid until {valid_until}\n"));
            Ok(terminal::print(&format!("{token}\n"))?)
        }
        Action::List { output, connection } => {
            let found = connect(&connection)?.client.tokens().await?;
            output.print_list(found, tokens::render)
        }
        Action::Revoke { token, connection } => {
            let id = token
                .parse::<JoinToken>()
                .map_or(token, |token| token.id().to_owned());
            connect_for_write(&connection)?.client.revoke_token(&id).await?;
            Ok(terminal::print(&format!("revoked token {id}\n"))?)
        }
    }
}
