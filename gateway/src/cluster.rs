//! A gateway of a cluster. It receives the topology from the control plane, and sends batches to agents over QUIC.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures_util::future::BoxFuture;
use mosec_api::{
    ClientConfig, ControlClient, GatewayReport, IdentitySource, TopologyCache, renew_periodically,
};
use mosec_dispatch::{DispatchMetrics, Links, Outages, Registry};
use mosec_link::transport::{LinkSettings, QuicConnector};
use mosec_tasks::boxed;
use mosec_telemetry::{HostProbe, MetricsRegistry, register_identity, register_process};
use mosec_tls::LiveIdentity;
use mosec_types::load::LoadReport;
use mosec_types::reach::MAX_UNREACHABLE;
use mosec_types::recent::Recent;
use mosec_types::traffic::Counts;
use mosec_types::{Revision, StageKey};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::Config;
use crate::jobs;
use crate::listen::port::Ports;
use crate::metrics::port::MetricsPort;
use crate::server::Gateway;
use crate::shared::Shared;

/// Time between reports to the control plane, which uses them to evaluate rollouts and to show the state of
/// gateways and nodes.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Delay of a report ahead of the interval. Combines changes, and limits how many reports clients can cause.
const REPORT_DELAY: Duration = Duration::from_millis(20);
/// Number of new topologies that are reported at once, because `mosectl` waits for that. Enough for a few rollouts in a row.
const MAX_EARLY_REPORTS: u32 = 20;
/// Limits the load of the leader if the topology changes all the time. Further changes wait for the regular report.
const EARLY_REPORTS_PER_INTERVAL: u32 = 2;
/// Maximum time by which the last report delays the shutdown.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// A gateway with its links to agents and its connection to the control plane.
pub struct Service {
    gateway: Gateway,
    metrics: MetricsRegistry,
    control: ControlClient,
    links: Links,
    metrics_port: MetricsPort,
    topology_cache: Option<TopologyCache>,
    /// An identity that is renewed while the gateway runs, and its source.
    identity_to_renew: Option<(LiveIdentity, IdentitySource)>,
}

impl Service {
    /// Creates a gateway that listens on `ports`. It connects to other processes in [`Service::run`].
    ///
    /// If `identity_source` is set, the certificate is renewed before it expires.
    pub fn new(
        ports: Ports,
        config: Config,
        control_plane: Vec<String>,
        identity: impl Into<LiveIdentity>,
        identity_source: Option<IdentitySource>,
    ) -> anyhow::Result<Self> {
        let identity = identity.into();
        let metrics = MetricsRegistry::default();
        register_process(&metrics, "gateway")?;
        register_identity(&metrics, &identity)?;
        let mut registry = Registry::new(DispatchMetrics::new(&metrics)?);
        registry.spool_dir = config.spool_dir.as_deref().map(Into::into);
        let control = ControlClient::new(ClientConfig::live(control_plane.clone(), Some(identity.clone())))
            .context("invalid control-plane addresses")?;
        let connector =
            QuicConnector::new(&identity, LinkSettings::default()).context("cannot set up QUIC")?;
        let links = Links::new(Arc::new(connector), registry.clone());
        let data_dir = config.data_dir.as_deref();
        let topology_cache = data_dir.map(|dir| TopologyCache::open(dir, &identity));
        let topology_cache = topology_cache.transpose()?;
        let uses_tls = ports.admin.is_none() && ports.tls.is_some();
        let gateway = Gateway::new(ports, config, registry, metrics.clone())?;
        let bound = gateway.admin_addr()?.unwrap_or(gateway.local_addr()?);
        let metrics_port = MetricsPort::new(bound, uses_tls, control_plane);
        Ok(Self {
            metrics_port,
            gateway,
            metrics,
            control,
            links,
            topology_cache,
            identity_to_renew: identity_source.map(|source| (identity, source)),
        })
    }

    pub fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.gateway.local_addr()
    }

    pub(crate) fn playground_url(&self) -> std::io::Result<String> {
        self.gateway.playground_url()
    }

    /// Returns a registry whose metrics are part of the gateway's page.
    pub fn metrics(&self) -> &MetricsRegistry {
        &self.metrics
    }

    /// Returns the address of the admin port, if there is one.
    pub fn admin_addr(&self) -> std::io::Result<Option<SocketAddr>> {
        self.gateway.admin_addr()
    }

    /// Serves requests until `stop` is cancelled, then drains.
    #[inline(never)] // compiles the future once, with the options of this crate (ADR 30)
    pub fn run(self, stop: CancellationToken) -> BoxFuture<'static, anyhow::Result<()>> {
        Box::pin(self.serve(stop))
    }

    async fn serve(self, stop: CancellationToken) -> anyhow::Result<()> {
        let tasks = TaskTracker::new();
        let stop_tasks = CancellationToken::new();
        let saved = self.topology_cache.as_ref().map(TopologyCache::load);
        let topology = self
            .control
            .watch_topology(saved.unwrap_or_default(), &tasks, stop_tasks.clone());
        if let Some(cache) = self.topology_cache {
            tasks.spawn(cache.save_changes(topology.clone(), stop_tasks.clone()));
        }
        let metrics_port = Arc::new(self.metrics_port);
        let find_address = metrics_port.clone().find_address();
        tasks.spawn(boxed(stop_tasks.clone().run_until_cancelled_owned(find_address)));
        let operators = jobs::serve_operators(self.gateway.shared.clone(), self.control.clone());
        tasks.spawn(boxed(stop_tasks.clone().run_until_cancelled_owned(operators)));
        let shared = self.gateway.shared.clone();
        let control = self.control.clone();
        let help = async move { shared.keys.help_other_gateways(&control).await };
        tasks.spawn(boxed(stop_tasks.clone().run_until_cancelled_owned(help)));
        tasks.spawn(boxed(report_periodically(
            self.control.clone(),
            metrics_port,
            self.gateway.shared.clone(),
            self.gateway.request_counts(),
            self.links.outages(),
            self.gateway.unready_stages_setter(),
            stop_tasks.clone(),
        )));
        if let Some((identity, source)) = self.identity_to_renew {
            tasks.spawn(renew_periodically(
                self.control,
                identity,
                source,
                stop_tasks.clone(),
            ));
        }
        let result = self.gateway.run(topology, Some(self.links), stop).await;
        stop_tasks.cancel();
        tasks.close();
        tasks.wait().await;
        result
    }
}

/// Reports the request counts of revisions, the load and the state of the links to the control plane, until `stop` is
/// cancelled. The reports also show that this gateway is running.
///
/// The control plane responds with the stages that have no ready worker, and with shares of the limits of keys. Lost
/// reports are not repeated, because each report contains all counts since the start.
async fn report_periodically(
    control: ControlClient,
    metrics_port: Arc<MetricsPort>,
    shared: Arc<Shared>,
    request_counts: impl Fn() -> Vec<(Revision, Counts)> + Send + 'static,
    outages: Outages,
    set_unready_stages: impl Fn(Vec<StageKey>) + Send + 'static,
    stop: CancellationToken,
) {
    let run = format!("{:032x}", rand::random::<u128>());
    let gates = &shared.router.gates;
    let dispatchers = &shared.router.dispatchers;
    let job_store = shared.job_store.as_ref().and_then(|store| store.location.path());
    let host = HostProbe::start([
        ("data", shared.config.data_dir.as_deref()),
        ("jobs", job_store),
        ("spool", shared.config.spool_dir.as_deref()),
    ]);
    let send_report = async |is_last| {
        let linked = outages.linked().borrow().clone();
        let reported_at = tokio::time::Instant::now();
        let (key_uses, waiting_keys) = shared.keys.sample_uses();
        let report = GatewayReport {
            run: &run,
            counts: &request_counts(),
            clients: &client_counts(&shared),
            unreachable: &outages.list(MAX_UNREACHABLE),
            linked: Some(&linked),
            ends: is_last,
            key_uses: &key_uses,
            waiting_keys: &waiting_keys,
            metrics_address: metrics_port.address(),
            metrics_use_tls: metrics_port.uses_tls,
            load: &LoadReport {
                queues: dispatchers.sample_loads(),
                recent: Some(sample_recent(&shared)),
                jobs: shared.job_store.as_ref().map(|store| store.report.lock().clone()),
                host: Some(host.report()),
                ..gates.report()
            },
        };
        match control.report_traffic(&report).await {
            Ok(ack) => {
                gates.record_leader_contact();
                set_unready_stages(ack.unready);
                shared.keys.set_shares(ack.key_shares, reported_at);
                let routes = shared.router.routes.load();
                for (revision, counts) in ack.other_clients {
                    if let Some(it) = routes.revisions.get(&revision) {
                        *it.metrics.traffic.other_clients.lock() = counts;
                    }
                }
            }
            Err(error) => {
                tracing::debug!(%error, "cannot report request counts to the control plane");
                // The stages of the last response may be ready by now.
                set_unready_stages(Vec::new());
            }
        }
    };
    let mut ticks = mosec_tasks::Ticks::new(REPORT_INTERVAL);
    let mut early_reports = MAX_EARLY_REPORTS;
    let mut linked = outages.linked();
    loop {
        tokio::select! {
            () = ticks.next() => early_reports = MAX_EARLY_REPORTS.min(early_reports + EARLY_REPORTS_PER_INTERVAL),
            () = gates.version_changed.notified(), if early_reports > 0 => {
                early_reports -= 1;
                tokio::time::sleep(REPORT_DELAY).await;
            }
            () = gates.report_due.notified() => tokio::time::sleep(REPORT_DELAY).await,
            () = shared.keys.report_due() => {}
            // Starts and rollouts wait for the links to their nodes.
            Ok(()) = linked.changed() => tokio::time::sleep(REPORT_DELAY).await,
            () = stop.cancelled() => break,
        }
        linked.mark_unchanged();
        tokio::select! {
            () = send_report(false) => {}
            () = stop.cancelled() => break,
        }
    }
    // Without this report, the control plane would list the gateway as unreachable.
    let _ = tokio::time::timeout(LAST_REPORT_TIMEOUT, send_report(true)).await;
}

fn sample_recent(shared: &Shared) -> Recent {
    let routes = shared.router.routes.load();
    let now = Instant::now();
    let revisions = routes.revisions.values();
    Recent {
        stages: shared.router.dispatchers.sample_recent(),
        revisions: revisions.filter_map(|it| it.metrics.sample_recent(now)).collect(),
        ..Recent::default()
    }
}

fn client_counts(shared: &Shared) -> Vec<(Revision, Counts)> {
    let routes = shared.router.routes.load();
    let with_jobs = routes.routes().filter(|it| it.jobs.is_some());
    let by_revision =
        BTreeMap::from_iter(with_jobs.map(|it| (it.first_stage.revision, it.metrics.clients())));
    by_revision.into_iter().collect()
}
