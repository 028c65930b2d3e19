//! The server of `mosectl console`: a page, and the private API through which it uses the control plane (ADR 71).
//!
//! | Task | Input | Output |
//! |---|---|---|
//! | [`http`] | Requests of browsers | The page, or a response of [`api`] if the request has the [`token`] |
//! | [`sampler`] | The status of the cluster | The last report and the samples, which all browsers share |
//! | [`identity`] | The directory of the identity | A current certificate for all calls |

mod api;
mod http;
pub(crate) mod identity;
mod sampler;
pub mod token;

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use mosec_cli::failure::{Failure, Result};
use tokio::net::TcpListener;

use self::sampler::Sampler;
use self::token::Token;
use crate::connect::Cluster;

pub const DEFAULT_ADDRESS: &str = "127.0.0.1:0";

/// State that all requests share.
pub struct Console {
    cluster: Cluster,
    token: Token,
    sampler: Sampler,
    /// Command that prints the link. The page shows it to visitors without the token.
    pub(crate) link_command: Option<String>,
    pub(crate) renews_identity: bool,
}

impl Console {
    pub fn new(cluster: Cluster, token: Token) -> Self {
        Self {
            cluster,
            token,
            sampler: Sampler::default(),
            link_command: None,
            renews_identity: false,
        }
    }

    /// Serves until the future is dropped, which closes all connections.
    pub async fn run(self, listener: TcpListener) {
        let console = Arc::new(self);
        tokio::join!(
            http::serve(listener, &console),
            console.sampler.run(&console.cluster),
            identity::keep_current(&console),
        );
    }
}

/// Listens on `host:port`. Also returns the URL for a browser on this host.
pub async fn listen(address: &str) -> Result<(TcpListener, String)> {
    let listener = TcpListener::bind(address)
        .await
        .with_context(|| format!("cannot listen on {address}"));
    let hint = "choose another address with `mosectl console --listen`, or port 0 for any free port";
    let listener = listener.map_err(|error| Failure::from(error).hint(hint))?;
    let url = url_of(&listener.local_addr()?.to_string());
    Ok((listener, url))
}

/// Returns the URL of the page for `host:port` or a URL.
pub(crate) fn url_of(address: &str) -> String {
    let address = address.trim().trim_end_matches('/');
    match address.parse::<SocketAddr>() {
        Ok(bound) => format!("http://{}/", mosec_os::port::local_address(bound)),
        _ if address.contains("://") => format!("{address}/"),
        _ => format!("http://{address}/"),
    }
}
