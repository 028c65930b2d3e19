//! Hot path. State that all connections and requests share.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use hyper::http::request::Parts;
use mosec_dispatch::Registry;
use mosec_telemetry::MetricsRegistry;
use mosec_types::RequestId;

use crate::access_log::{self, AccessLine, AccessLog, PendingLine};
use crate::config::Config;
use crate::failure_log::FailureLog;
use crate::http::compression::Compressor;
use crate::http::request_body::RequestBody;
use crate::job_store::JobStore;
use crate::keys::Keys;
use crate::limits::admission::Admission;
use crate::limits::body_memory::BodyMemory;
use crate::limits::clients::Clients;
use crate::metrics::Metrics;
use crate::on_demand::Gates;
use crate::routing::Router;
use crate::routing::route::Route;

pub(crate) struct Shared {
    pub(crate) admission: Admission,
    pub(crate) clients: Clients,
    pub(crate) keys: Keys,
    pub(crate) router: Router,
    pub(crate) metrics: Metrics,
    /// Metrics of the other components in this process.
    pub(crate) process_metrics: MetricsRegistry,
    next_request_id: AtomicU64,
    pub(crate) failure_log: FailureLog,
    /// `None` if both the log and traces are off.
    pub(crate) access_log: Option<AccessLog>,
    pub(crate) body_memory: BodyMemory,
    /// The part of `body_memory` for requests that wait for a start, so that running pipelines keep most of it.
    pub(crate) held_memory: BodyMemory,
    /// Memory for the results of jobs while clients read them.
    pub(crate) result_memory: BodyMemory,
    /// Memory for large requests of jobs that cannot stay in their files. These wait for it without delaying clients.
    pub(crate) job_memory: BodyMemory,
    pub(crate) job_store: Option<JobStore>,
    /// `None` if compression is disabled, and bodies are passed on unchanged.
    pub(crate) compressor: Option<Compressor>,
    pub(crate) config: Config,
}

impl Shared {
    pub(crate) fn new(
        config: Config,
        dispatchers: Registry,
        process_metrics: MetricsRegistry,
    ) -> anyhow::Result<Self> {
        let body_memory = BodyMemory::new(config.max_body_bytes, config.body_memory_wait);
        let measured = body_memory.clone();
        let metrics = Metrics::new(&config.service_metrics, move || measured.used_bytes())?;
        let start_log = || {
            AccessLog::start(
                config.access_log_output.clone(),
                metrics.dropped_log_lines.clone(),
            )
        };
        let access_log = config.http.access_log.then(start_log).transpose();
        let access_log = access_log.context("cannot start the access log")?;
        Ok(Self {
            access_log: access_log.or_else(|| config.tracer.is_some().then(AccessLog::without_output)),
            admission: Admission::new(metrics.requests_in_flight.clone()),
            clients: Clients::new(&config, &metrics),
            keys: Keys::new(&metrics.registry)?,
            router: Router::new(
                dispatchers,
                Gates::new(&metrics.registry)?,
                metrics.of_revisions.clone(),
                config.replica_grace,
                config.http.health_paths.clone(),
            ),
            metrics,
            process_metrics,
            next_request_id: AtomicU64::new(rand::random::<u64>() << 32),
            failure_log: FailureLog::new(),
            body_memory,
            held_memory: BodyMemory::new(config.max_body_bytes / 4, Duration::ZERO),
            result_memory: BodyMemory::new(config.max_body_bytes, config.body_memory_wait),
            job_memory: BodyMemory::new(config.max_body_bytes, mosec_jobs::EXPIRY),
            job_store: JobStore::new(&config)?,
            compressor: config.compression.then(Compressor::new),
            config,
        })
    }

    /// Returns the ID of the current request. It is unique in this process and, because of a random start, almost certainly
    /// among gateways.
    pub(crate) fn new_request_id(&self) -> RequestId {
        let id = RequestId(self.next_request_id.fetch_add(1, Ordering::Relaxed));
        access_log::record(|line| line.request_id = Some(id));
        id
    }

    /// Creates the entry of a request, and begins its span if traces are on.
    pub(crate) fn begin_entry(
        &self,
        peer: IpAddr,
        head: &mut Parts,
        body: &RequestBody,
    ) -> Option<Arc<PendingLine>> {
        let log = self.access_log.as_ref()?;
        let forwarded = self.clients.behind_proxy(peer, &head.headers).unwrap_or_default();
        let mut line = AccessLine::of_request(*forwarded.first().unwrap_or(&peer), &head.method, &head.uri);
        line.request_bytes = body.length();
        if let Some(tracer) = &self.config.tracer {
            line.span = Some(tracer.begin_request(&mut head.headers));
        }
        Some(log.begin(line))
    }

    /// Records the latency of a request that has succeeded.
    pub(crate) fn observe_latency(&self, route: &Route, latency: Duration) {
        self.metrics.observe_duration(latency);
        route.metrics.observe_latency(latency);
    }
}
