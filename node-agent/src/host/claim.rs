//! Resources of the host that only one agent can use: ports and a data directory.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use anyhow::Context as _;
use mosec_link::transport::LinkSocket;
use mosec_telemetry::{Admin, MetricsRegistry};
use mosec_types::Incarnation;

/// Name of the file that is locked while an agent uses its data directory.
const LOCK_FILE: &str = "lock";

/// Resources of the host that only one agent can use.
///
/// An agent acquires them before it does anything else. If another agent uses them, this one therefore fails before it uses
/// up its join token or changes the other agent's files.
pub struct HostResources {
    pub(crate) socket: LinkSocket,
    /// Address at which gateways and other agents reach this agent, as `host:port`.
    pub(crate) address: String,
    pub(crate) admin: Option<Admin>,
    /// Metrics that the admin endpoint returns.
    pub(crate) metrics: MetricsRegistry,
    pub(crate) data_dir: Option<DataDir>,
}

/// A data directory, which this process has locked until this value is dropped.
pub(crate) struct DataDir {
    pub(crate) path: PathBuf,
    lock: File,
}

impl HostResources {
    /// Opens the ports and locks the data directory. Must be called within a tokio runtime.
    ///
    /// `advertise`: address at which others reach this agent. Defaults to `listen`. `data_dir`: directory for code and
    /// the last topology, with which the agent can start without the control plane. If `None`, the topology is not
    /// saved.
    pub async fn acquire(
        listen: SocketAddr,
        advertise: Option<String>,
        admin: Option<SocketAddr>,
        data_dir: Option<PathBuf>,
    ) -> anyhow::Result<Self> {
        let data_dir = data_dir.map(DataDir::lock).transpose()?;
        let socket = LinkSocket::bind(listen)?;
        let address = advertised_address(advertise, socket.local_addr())?;
        let metrics = MetricsRegistry::default();
        let admin = match admin {
            Some(address) => Some(
                Admin::bind(address, metrics.clone())
                    .await
                    .with_context(|| format!("cannot listen on {address}"))?,
            ),
            None => None,
        };
        Ok(Self {
            socket,
            address,
            admin,
            metrics,
            data_dir,
        })
    }

    /// Adds the metrics of the agent `name`, its workers and its engines to those of another component of this process.
    pub fn with_metrics_in(mut self, registry: &MetricsRegistry, name: &str) -> anyhow::Result<Self> {
        self.metrics.share_replicas_with(registry);
        registry.include_agent(name, &self.metrics)?;
        Ok(self)
    }
}

impl DataDir {
    /// Locks a directory, and creates it if necessary.
    fn lock(path: PathBuf) -> anyhow::Result<Self> {
        let dir = path.display();
        mosec_files::durable::create_dir(&path)
            .with_context(|| format!("cannot create the data directory {dir}"))?;
        let lock = mosec_files::lock::try_lock(&path.join(LOCK_FILE))?.with_context(|| {
            format!("the data directory {dir} is in use by another node agent: set a different --data-dir for each agent")
        })?;
        Ok(Self { path, lock })
    }

    /// Records that the run `incarnation` holds the lock. Returns the run that held it before, which has therefore ended.
    ///
    /// Returns `None` after a reboot and in a copy of the directory, because that run may continue on another host.
    pub(crate) fn replace_run(&self, incarnation: Incarnation) -> Option<Incarnation> {
        let (boot, file) = (mosec_os::host::boot_id()?, self.lock.metadata().ok()?);
        let lock_id = format!("{} {} {} ", boot.trim(), file.dev(), file.ino());
        let path = self.path.join(LOCK_FILE);
        let record = fs::read_to_string(&path).unwrap_or_default();
        // Without the record, the next run only has to wait for the lease of this one.
        let _ = fs::write(&path, format!("{lock_id}{}", incarnation.0));
        record.strip_prefix(&lock_id)?.parse().ok().map(Incarnation)
    }
}

/// Returns the address at which others reach this agent.
///
/// # Errors
///
/// Returns an error if `advertise` is not set and `listen` is a wildcard address.
fn advertised_address(advertise: Option<String>, listen: SocketAddr) -> anyhow::Result<String> {
    match advertise {
        Some(address) => Ok(address),
        None if listen.ip().is_unspecified() => anyhow::bail!(
            "--listen {listen} is a wildcard address: set --advertise to the host:port at which gateways and other agents \
             reach this node"
        ),
        None => Ok(listen.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_address_is_never_advertised() {
        let advertised = |advertise: Option<&str>, listen: &str| {
            advertised_address(advertise.map(str::to_owned), listen.parse().unwrap()).ok()
        };
        let host = Some("gpu-1:7443".to_owned());
        assert_eq!(advertised(Some("gpu-1:7443"), "0.0.0.0:7443"), host);
        assert_eq!(advertised(None, "10.0.0.7:7443"), Some("10.0.0.7:7443".into()));
        assert_eq!(
            (advertised(None, "0.0.0.0:7443"), advertised(None, "[::]:7443")),
            (None, None)
        );
    }

    #[test]
    fn only_the_same_lock_shows_that_a_run_has_ended() {
        let root = tempfile::tempdir().unwrap();
        let (original, copy) = (root.path().join("original"), root.path().join("copy"));
        let start = |dir: &PathBuf, run| DataDir::lock(dir.clone()).unwrap().replace_run(Incarnation(run));
        assert_eq!(start(&original, 100), None);
        assert_eq!(start(&original, 2), Some(Incarnation(100)));
        fs::create_dir(&copy).unwrap();
        fs::copy(original.join(LOCK_FILE), copy.join(LOCK_FILE)).unwrap();
        assert_eq!(start(&copy, 3), None);
        assert_eq!(start(&original, 4), Some(Incarnation(2)));
    }

    #[tokio::test]
    async fn two_agents_cannot_use_the_same_port_or_data_directory() {
        let dir = tempfile::tempdir().unwrap();
        let acquire = async |listen: SocketAddr, data_dir: &str| {
            let data_dir = dir.path().join(data_dir);
            let resources = HostResources::acquire(listen, None, None, Some(data_dir)).await;
            resources.map_err(|error| format!("{error:#}"))
        };
        let any_port = "127.0.0.1:0".parse().unwrap();
        let first = acquire(any_port, "first").await.unwrap();
        let error = acquire(any_port, "first").await.err().unwrap();
        let expected = format!(
            "the data directory {} is in use by another node agent: set a different --data-dir for each agent",
            dir.path().join("first").display()
        );
        assert_eq!(error, expected);
        let error = acquire(first.socket.local_addr(), "second").await.err().unwrap();
        assert!(
            error.starts_with(&format!(
                "cannot open a UDP socket on {}: Address already in use",
                first.address
            )),
            "{error}"
        );
        drop(first);
        assert!(
            acquire(any_port, "first").await.is_ok(),
            "the first agent has ended"
        );
    }
}
