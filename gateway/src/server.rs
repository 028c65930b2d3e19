//! Creates a gateway, runs it and drains it.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::BoxFuture;
use mosec_dispatch::{Links, Registry};
use mosec_telemetry::MetricsRegistry;
use mosec_types::traffic::Counts;
use mosec_types::{PipelineSpec, Revision, StageKey, Topology};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::config::Config;
use crate::job_store::script_name;
use crate::jobs;
use crate::listen::accept::accept_connections;
use crate::listen::admin;
use crate::listen::port::{Ports, listen};
use crate::listen::tls::Tls;
use crate::pages::playground;
use crate::routing::topology;
use crate::shared::Shared;

/// Maximum time for closing all connections after the last response.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time in which the remaining WebSockets write their close frames. They wait for no response.
const CLOSE_FRAME_TIMEOUT: Duration = Duration::from_millis(200);

/// A gateway that listens on its port.
pub struct Gateway {
    listener: TcpListener,
    admin: Option<TcpListener>,
    tls: Option<Arc<Tls>>,
    pub(crate) shared: Arc<Shared>,
}

impl Gateway {
    /// Creates a gateway that listens on `ports`.
    ///
    /// `dispatchers` connects the gateway with the targets of first stages. The gateway's `/metrics` page
    /// includes `process_metrics`.
    pub fn new(
        ports: Ports,
        config: Config,
        dispatchers: Registry,
        process_metrics: MetricsRegistry,
    ) -> anyhow::Result<Self> {
        let shared = Arc::new(Shared::new(config, dispatchers, process_metrics)?);
        let listener = listen(ports.clients)?;
        let admin = ports.admin.map(listen).transpose()?;
        if let Some(admin) = &admin {
            tracing::info!(addr = %admin.local_addr()?, "admin port is open");
        }
        Ok(Self {
            listener,
            admin,
            tls: ports.tls.map(Arc::new),
            shared,
        })
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Returns the URL of the playground for a browser on this host.
    pub fn playground_url(&self) -> io::Result<String> {
        Ok(playground::url(self.local_addr()?, self.tls.is_some()))
    }

    /// Returns the address of the admin port, if there is one.
    pub fn admin_addr(&self) -> io::Result<Option<SocketAddr>> {
        self.admin.as_ref().map(TcpListener::local_addr).transpose()
    }

    /// Returns a function that returns the current request counts of each revision.
    pub fn request_counts(&self) -> impl Fn() -> Vec<(Revision, Counts)> + Send + Sync + 'static {
        let shared = self.shared.clone();
        move || {
            let routes = shared.router.routes.load();
            let revisions = routes.revisions.iter();
            revisions
                .map(|(&revision, owned)| (revision, owned.metrics.traffic.counts()))
                .collect()
        }
    }

    /// Returns a function that receives the control plane's reports about stages without a ready worker.
    pub fn unready_stages_setter(&self) -> impl Fn(Vec<StageKey>) + Send + Sync + 'static {
        let shared = self.shared.clone();
        move |stages| shared.router.unready_stages.replace(stages, Instant::now())
    }

    /// Opens the job store of a script before its first use, and returns an error if that fails.
    pub async fn open_job_store(&self, pipeline: &PipelineSpec) -> anyhow::Result<()> {
        let store = self
            .shared
            .job_store
            .as_ref()
            .context("routes with jobs need --job-store")?;
        let opened = store.join(&script_name(&self.shared.config, pipeline)).await;
        opened.with_context(|| format!("cannot open the job store {}: check --job-store", store.location))?;
        store.take_over(pipeline).await;
        Ok(())
    }

    /// Serves requests until `stop` is cancelled. Then rejects new requests, and waits for those in flight.
    #[inline(never)] // compiles the future once, with the options of this crate (ADR 30)
    pub fn run(
        self,
        topology: watch::Receiver<Arc<Topology>>,
        links: Option<Links>,
        stop: CancellationToken,
    ) -> BoxFuture<'static, anyhow::Result<()>> {
        Box::pin(self.serve(topology, links, stop))
    }

    async fn serve(
        self,
        topology: watch::Receiver<Arc<Topology>>,
        links: Option<Links>,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let connections = TaskTracker::new();
        let closing = CancellationToken::new();
        // Create the routes before the first connection is accepted.
        let shared = self.shared.clone();
        let stop_following = closing.clone();
        topology::apply(&shared.router, &shared.keys, &topology.borrow(), None);
        let jobs = AbortOnDropHandle::new(mosec_tasks::spawn(jobs::run(
            shared.clone(),
            topology.clone(),
            stop.clone(),
        )));
        let topology_task = mosec_tasks::spawn(async move {
            topology::follow(&shared.router, &shared.keys, topology, links, stop_following).await;
        });
        let accept = accept_connections(
            &self.listener,
            self.tls.as_ref(),
            &self.shared,
            &connections,
            &closing,
        );
        let serve_admin = async {
            match &self.admin {
                Some(listener) => admin::serve(listener, &self.shared).await,
                None => pending().await,
            }
        };
        let reload_certificate = async {
            match &self.tls {
                Some(tls) => tls.reload_periodically(&self.shared.metrics.failed_reloads).await,
                None => pending().await,
            }
        };
        let drain = async {
            stop.cancelled().await;
            let delay = self.shared.config.stop_delay;
            if !delay.is_zero() {
                tracing::info!(?delay, "asking clients to use other gateways");
                self.shared.admission.announce_stop();
                tokio::time::sleep(delay).await;
            }
            tracing::info!("gateway is draining");
            // Requests in flight may use their full timeout, even if the drain timeout is shorter. This includes those
            // of replaced revisions.
            let longest_request = self.shared.router.dispatchers.longest_request();
            let drain_timeout = self.shared.config.drain_timeout;
            let timeout = drain_timeout.max(longest_request) + self.shared.router.gates.remaining_wait();
            let timeout = timeout.min(self.shared.config.max_drain);
            if tokio::time::timeout(timeout, self.shared.admission.drain())
                .await
                .is_err()
            {
                tracing::warn!("drain timeout expired with requests in flight");
                self.shared.admission.drain_expired.cancel();
                let _ = tokio::time::timeout(CLOSE_FRAME_TIMEOUT, self.shared.admission.drain()).await;
            }
            if let Err(error) = jobs.await {
                tracing::error!(%error, "the runner of jobs failed");
            }
        };
        // While the gateway drains, it still accepts connections, so that clients receive status 503 instead
        // of a connection error.
        tokio::select! {
            () = accept => {}
            () = serve_admin => {}
            () = reload_certificate => {}
            () = drain => {}
        }
        drop((self.listener, self.admin));
        closing.cancel();
        connections.close();
        if tokio::time::timeout(CLOSE_TIMEOUT, connections.wait())
            .await
            .is_err()
        {
            tracing::debug!("some connections did not close in time");
        }
        if let Some(log) = &self.shared.access_log {
            log.flush().await;
        }
        if let Some(tracer) = &self.shared.config.tracer {
            tracer.flush().await;
        }
        topology_task.await.context("the topology watcher failed")
    }
}
