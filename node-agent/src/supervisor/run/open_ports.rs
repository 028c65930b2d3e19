//! Shows in the status and the log that other hosts can reach an engine without the gateway.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use mosec_os::listeners;
use mosec_shm_ring::Family;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::Run;
use crate::supervisor::replica::Replica;

/// Maximum time for which the first check delays a replica. A host with many connections lists them slowly.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Pauses before the further checks. An engine may open its other ports, such as one for gRPC, after it is ready.
const PAUSES: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(60)];

impl Run<'_> {
    /// Begins to watch the ports of an engine that is about to be ready at `address`, so that `deploy` sees the first result.
    pub(super) async fn watch_ports(&mut self, address: &str) {
        let stage = &self.replica.stage;
        // A container without `nodes` has its own network.
        if stage.engine.is_none() || (stage.image().is_some() && stage.nodes().is_none()) {
            return;
        }
        let mut watch = PortWatch {
            replica: self.replica.clone(),
            family: self.process.family(),
            port: address.parse().ok().map(|address: SocketAddr| address.port()),
            reported: BTreeSet::new(),
        };
        let _ = timeout(FIRST_CHECK_TIMEOUT, watch.check()).await;
        let task = mosec_tasks::spawn(async move {
            for pause in PAUSES {
                sleep(pause).await;
                watch.check().await;
            }
        });
        self.tasks.push(AbortOnDropHandle::new(task));
    }
}

struct PortWatch {
    replica: Replica,
    family: Option<Family>,
    /// The value of `{port}`, if requests go there.
    port: Option<u16>,
    /// The ports that have a warning.
    reported: BTreeSet<u16>,
}

impl PortWatch {
    /// This is cancel safe.
    async fn check(&mut self) {
        let Self { family, port, .. } = *self;
        let find = move || listeners::beyond_loopback(port, || family.map(Family::pids).unwrap_or_default());
        for address in mosec_tasks::spawn_blocking(find).await.unwrap_or_default() {
            // Ranks need their other ports to reach each other.
            let is_needed = self.replica.rank.is_some() && Some(address.port()) != port;
            if !is_needed && self.reported.insert(address.port()) {
                let text = describe(address, port);
                self.replica.log_warning(&text);
                self.replica.update(|status| status.add_warning(&text));
            }
        }
    }
}

/// The text has no number for `own_port`, so that the status lists the replicas of a stage together.
fn describe(address: SocketAddr, own_port: Option<u16>) -> String {
    let host = match address.ip() {
        ip if ip.is_unspecified() => format!("all addresses ({ip})"),
        ip => ip.to_string(),
    };
    let (place, other_fix) = match address.port() {
        port if Some(port) == own_port => (host, "use {socket}"),
        port => (format!("port {port} of {host}"), "turn this port off"),
    };
    format!(
        "listens on {place}, so other hosts can bypass the gateway and its API keys: set the engine's host to 127.0.0.1, or \
         {other_fix}. If it has no such option, run it from an `image` or behind a firewall"
    )
}
