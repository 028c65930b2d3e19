//! `mosectl console`: shows the cluster in a browser.

use std::io::IsTerminal as _;
use std::path::PathBuf;

use mosec_cli::failure::{Failure, Result};
use mosec_cli::terminal;
use mosec_cli::terminal::print_to_stderr;
use mosec_telemetry::stop_on_signal;

use crate::connect::{Connection, connect_for_write};
use crate::console::token::Token;
use crate::console::{Console, DEFAULT_ADDRESS, listen, url_of};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl console                          prints a link, and runs until Ctrl-C
  mosectl console --gateway https://models.example.com
  mosectl console --listen 127.0.0.1:7480 --token-file console.token --renew
  mosectl console --token-file console.token --print-link https://console.example.com

The link contains a token. Anyone who has it and can reach the port acts with your identity.")]
pub struct Args {
    /// Address on which the console listens, with plain HTTP. Port 0 selects any free port.
    #[arg(long, value_name = "HOST:PORT", default_value = DEFAULT_ADDRESS, value_parser = parse_listen)]
    listen: String,
    /// File that keeps the token between runs, and is created if it is missing. With it, the token is only printed on a
    /// terminal [default: a new token for each run].
    #[arg(long, env = "MOSEC_CONSOLE_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Only print the link to a running console, which browsers reach at this URL or host:port.
    #[arg(long, value_name = "ADDRESS", requires = "token_file", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    print_link: Option<String>,
    /// URL of a gateway, for links to its playground [default: that of `mosectl up`].
    #[arg(long, value_name = "URL", value_parser = parse_gateway)]
    gateway: Option<String>,
    /// Renew the identity before it expires, and when the certificate authority is replaced.
    #[arg(long)]
    renew: bool,
    /// Command that prints the link, for visitors without the token. Compose and Helm set it.
    #[arg(long, hide = true)]
    link_command: Option<String>,
    #[command(flatten)]
    connection: Connection,
}

fn parse_listen(text: &str) -> Result<String, &'static str> {
    match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(text.to_owned()),
        _ => Err("expected host:port, such as 127.0.0.1:7480"),
    }
}

fn parse_gateway(text: &str) -> Result<String, &'static str> {
    let url = text.trim().trim_end_matches('/');
    match url.split_once("://") {
        Some(("http" | "https", _)) => Ok(url.to_owned()),
        _ => Err("expected a URL such as http://127.0.0.1:8000"),
    }
}

pub(crate) async fn run(args: Args) -> Result {
    if let (Some(address), Some(file)) = (&args.print_link, &args.token_file) {
        let hint = "the console creates this file when it starts";
        let token = Token::load(file).map_err(|error| Failure::from(error).hint(hint))?;
        return Ok(terminal::print(&format!("{}\n", token.link(&url_of(address))))?);
    }
    let stop = stop_on_signal()?;
    let mut cluster = connect_for_write(&args.connection)?;
    cluster.gateway = args.gateway.or(cluster.gateway.take());
    let token = match &args.token_file {
        Some(file) => Token::load_or_create(file)?,
        None => Token::random(),
    };
    let (listener, url) = listen(&args.listen).await?;
    if !listener.local_addr()?.ip().is_loopback() {
        print_to_stderr(
            "note: the console uses plain HTTP, so other hosts need a tunnel or a proxy with TLS\n",
        );
    }
    let peer = cluster.identity.current().peer().to_string();
    if args.token_file.is_none() || std::io::stdout().is_terminal() {
        print_to_stderr(&format!(
            "the console runs as {peer} until Ctrl-C; keep its link private\n"
        ));
        terminal::print(&format!("{}\n", token.link(&url)))?;
    } else {
        let command = args.link_command.as_deref().unwrap_or("--print-link ADDRESS");
        print_to_stderr(&format!(
            "the console runs as {peer}; `{command}` prints its link with the token\n"
        ));
        terminal::print(&format!("{url}\n"))?;
    }
    let mut console = Console::new(cluster, token);
    console.link_command = args.link_command;
    console.renews_identity = args.renew;
    stop.run_until_cancelled(console.run(listener)).await;
    Ok(())
}
