//! Finds the server that takes writes among the hosts of a URL.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use mosec_tasks::spawn_blocking;
use mosec_types::text::with_causes;
use tokio::time::timeout;
use tokio_postgres::{Client, Config};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::task::AbortOnDropHandle;

use crate::error::{Error, Result};
use crate::location::Servers;
use crate::sql::progress::TransferProgress;

/// Time after which the next host is tried too. A server that hangs may still accept connections.
const HEAD_START: Duration = Duration::from_millis(1500);
/// A command with more events on its socket is a transfer, for which other commands wait without a time limit.
pub(super) const FEW_EVENTS: u64 = 16;

pub(super) struct Session {
    pub(super) client: Client,
    pub(super) progress: TransferProgress,
    /// Events on the socket during the current command.
    pub(super) events: Arc<AtomicU64>,
    /// Owns the socket. Its errors also reach the client.
    _task: AbortOnDropHandle<Result<(), tokio_postgres::Error>>,
}

/// `transfers` gets the progress of long commands.
pub(super) async fn connect(servers: Servers, transfers: &TransferProgress) -> Result<Session> {
    let read_files = move || (servers.trust.client_config(), servers.with_passwords());
    let (tls, (hosts, advice)) = spawn_blocking(read_files).await.map_err(Error::unavailable)?;
    let mut tls =
        tls.map_err(|error| Error::unavailable(format!("cannot read the file of `sslrootcert`: {error}")))?;
    tls.alpn_protocols = vec![b"postgresql".to_vec()];
    let tls = MakeRustlsConnect::new(tls);
    let mut hosts = hosts.iter();
    let mut attempts = FuturesUnordered::new();
    let mut problems = Vec::<String>::new();
    loop {
        if let Some(host) = hosts.next() {
            attempts.push(connect_to(host, tls.clone(), transfers.clone()));
        }
        match timeout(HEAD_START, attempts.next()).await {
            Ok(Some(Ok(session))) => return Ok(session),
            Ok(Some(Err(error))) => problems.push(match error.as_db_error() {
                Some(refusal) => refusal.message().to_owned(),
                None => with_causes(&error),
            }),
            Ok(None) => {
                // The driver has no type for this error.
                let needs_password = problems.iter().any(|problem| problem.contains("password"));
                problems.extend(advice.filter(|_| needs_password));
                return Err(Error::unavailable(problems.join("; ")));
            }
            Err(_) => {}
        }
    }
}

async fn connect_to(
    host: &Config,
    tls: MakeRustlsConnect,
    transfers: TransferProgress,
) -> Result<Session, tokio_postgres::Error> {
    let (client, mut socket) = host.connect(tls).await?;
    let progress = TransferProgress::new();
    let events = Arc::<AtomicU64>::default();
    Ok(Session {
        client,
        progress: progress.clone(),
        events: events.clone(),
        // The driver has no timers, so it only wakes when it can send or receive.
        _task: AbortOnDropHandle::new(mosec_tasks::spawn(poll_fn(move |context| {
            progress.record();
            if events.fetch_add(1, Ordering::Relaxed) >= FEW_EVENTS {
                transfers.record();
            }
            socket.poll_unpin(context)
        }))),
    })
}
