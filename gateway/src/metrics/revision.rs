//! Hot path. Metrics of each revision's requests.
//!
//! They exist as long as the revision is in the topology. Metrics that several revisions of a pipeline share
//! exist as long as the last of these revisions.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use mosec_telemetry::{Counters, Histograms, MetricsRegistry, narrow_buckets, wide_buckets};
use mosec_types::recent::RevisionRates;
use mosec_types::topology::Deployment;
use mosec_types::traffic::Counts;
use mosec_types::{ErrorCode, PipelineSpec, Revision, RouteIndex, RouteSpec, Span, SpanKind, Topology};
use prometheus::{Histogram, HistogramOpts, IntCounter};

use super::recent::RevisionMeter;
use super::stream::{StreamFamilies, StreamMetrics};
use super::traffic::Traffic;

/// The spans of each stage.
const STAGE_SPANS: [SpanKind; 6] = [
    SpanKind::Queue,
    SpanKind::Link,
    SpanKind::Agent,
    SpanKind::Shm,
    SpanKind::Worker,
    SpanKind::Batch,
];

/// Failures that have a counter before they first occur. Prometheus cannot calculate the rate of a counter
/// that appears with the value 1.
const INITIAL_STATUSES: [&str; 4] = ["408", "429", "500", "503"];
/// Reasons for rejections that have a counter before they first occur.
const INITIAL_REASONS: [ErrorCode; 6] = [
    ErrorCode::QueueFull,
    ErrorCode::NoReplica,
    ErrorCode::Draining,
    ErrorCode::BodyTooLarge,
    ErrorCode::BodyUnreadable,
    ErrorCode::BodyMemory,
];

/// Maximum number of spans of a request, far more than any route creates. If a response has more, all are ignored.
const MAX_SPANS: usize = 1024;

/// The registered metrics. Each has values for all revisions.
pub(crate) struct RevisionFamilies {
    /// MOSEC's counter of responses.
    throughput: Counters,
    requests: Counters,
    rejected: Counters,
    latency: Histograms,
    spans: Histograms,
    streams: StreamFamilies,
}

impl RevisionFamilies {
    pub(crate) fn new(registry: &MetricsRegistry, throughput: Counters) -> prometheus::Result<Self> {
        // A small model needs 1 ms.
        let latency = HistogramOpts::new(
            "mosec_gateway_request_seconds",
            "Time from the arrival of a successful request to its response, or to the first part of a stream. Jobs are not included.",
        )
        .buckets(narrow_buckets(0.001));
        // Passing a request to another process takes 50 µs. The buckets are wide, because each stage has six histograms.
        let spans = HistogramOpts::new(
            "mosec_gateway_span_seconds",
            "Time that a successful request spent in one part of the system. Streams of an `SSEWorker` are not included, and others only up to their head. \
             The parts are gateway and, for \
             each stage, queue (no replica was free), batch (waiting for more requests), link, agent, shm and worker.",
        )
        .buckets(wide_buckets(0.00005));
        Ok(Self {
            throughput,
            requests: registry.counters(
                "mosec_gateway_requests_total",
                "Requests by the HTTP status of their response, or 499 if the client disconnected before its end. A stream counts \
                 when it ends. If it ends with an error, `code` is the status of the error, although the response started with \
                 200. A job counts once, with its final status. Requests that are rejected because of their API key are not included.",
                &["pipeline", "revision", "route", "code"],
            )?,
            rejected: registry.counters(
                "mosec_gateway_rejected_total",
                "Requests rejected before they entered a queue, without attempts of jobs. `reason` is the name of the error.",
                &["pipeline", "reason"],
            )?,
            latency: registry.histograms(latency, &["pipeline", "revision"])?,
            spans: registry.histograms(spans, &["pipeline", "stage", "part"])?,
            streams: StreamFamilies::new(registry)?,
        })
    }
}

/// Metrics of one revision. Caches those that most requests need.
pub(crate) struct RevisionMetrics {
    pub(crate) traffic: Traffic,
    pub(crate) recent: RevisionMeter,
    /// Number of requests that were divided between this revision and newer ones.
    pub(crate) shared_requests: AtomicU64,
    families: Arc<RevisionFamilies>,
    pipeline: Arc<PipelineSpec>,
    revision: Revision,
    /// Number of requests with status 200, by route.
    successful: Vec<IntCounter>,
    /// MOSEC's counter of responses with status 200, by route. As in MOSEC, it does not exist before the
    /// first such response.
    throughput: Vec<OnceLock<IntCounter>>,
    latency: Histogram,
    gateway_span: Histogram,
    /// The histograms of [`STAGE_SPANS`], by stage.
    stage_spans: Vec<[Histogram; STAGE_SPANS.len()]>,
    owner: Weak<()>,
    /// Owner of the counters for rejections, which all revisions of the pipeline share.
    pub(crate) pipeline_owner: Weak<()>,
}

/// Metrics of a revision in the topology. Dropping this removes them, even if requests still use them.
#[derive(Clone)]
pub(crate) struct OwnedMetrics {
    pub(crate) metrics: Arc<RevisionMetrics>,
    _owner: Arc<()>,
    pipeline_owner: Arc<()>,
}

/// Metrics of the revisions in a topology.
pub(crate) type MetricsByRevision = HashMap<Revision, OwnedMetrics>;

impl OwnedMetrics {
    /// Returns the metrics of the revisions in a topology. Keeps those in `previous`, which belong to the previous
    /// topology, and creates missing ones for revisions that accept requests.
    pub(crate) fn of_topology(
        topology: &Topology,
        previous: &MetricsByRevision,
        families: &Arc<RevisionFamilies>,
    ) -> MetricsByRevision {
        let mut revisions = previous.clone();
        let accepts_requests = |deployment: &&Deployment| deployment.phase.accepts_requests();
        for deployment in topology.deployments.iter().filter(accepts_requests) {
            if !revisions.contains_key(&deployment.revision) {
                let name = &deployment.spec.name;
                let mut others = revisions.values();
                let other = others.find(|other| other.metrics.pipeline.name == *name);
                let pipeline_owner = other.map(|other| other.pipeline_owner.clone());
                let metrics = Self::new(families, deployment, pipeline_owner.unwrap_or_default());
                revisions.insert(deployment.revision, metrics);
            }
        }
        revisions.retain(|&revision, _| topology.deployment(revision).is_some());
        revisions
    }

    fn new(families: &Arc<RevisionFamilies>, deployment: &Deployment, pipeline_owner: Arc<()>) -> Self {
        let pipeline = &deployment.spec;
        let revision = deployment.revision;
        let name = pipeline.name.as_str();
        let revision_label = revision.to_string();
        let strong_owner = Arc::new(());
        let owner = Arc::downgrade(&strong_owner);
        let span = |stage: &str, kind: SpanKind| {
            let labels = [name, stage, kind.name()];
            families.spans.owned_by(&owner, &labels)
        };
        let requests = |path: &str, status: &str| {
            let labels = [name, &revision_label, path, status];
            families.requests.owned_by(&owner, &labels)
        };
        for route in &pipeline.routes {
            for status in INITIAL_STATUSES {
                requests(&route.address(), status);
            }
        }
        for reason in INITIAL_REASONS {
            let labels = [name, reason.name()];
            families
                .rejected
                .owned_by(&Arc::downgrade(&pipeline_owner), &labels);
        }
        let metrics = RevisionMetrics {
            traffic: Traffic::default(),
            recent: RevisionMeter::default(),
            shared_requests: AtomicU64::new(0),
            successful: pipeline
                .routes
                .iter()
                .map(|route| requests(&route.address(), "200"))
                .collect(),
            throughput: pipeline.routes.iter().map(|_| OnceLock::new()).collect(),
            latency: families.latency.owned_by(&owner, &[name, &revision_label]),
            gateway_span: span("", SpanKind::Gateway),
            stage_spans: pipeline
                .stages
                .iter()
                .map(|stage| STAGE_SPANS.map(|kind| span(&stage.name, kind)))
                .collect(),
            families: families.clone(),
            pipeline: pipeline.clone(),
            revision,
            owner,
            pipeline_owner: Arc::downgrade(&pipeline_owner),
        };
        Self {
            metrics: Arc::new(metrics),
            _owner: strong_owner,
            pipeline_owner,
        }
    }
}

/// Returns whether a job may get another attempt after this status.
fn may_repeat_job(status: u16) -> bool {
    matches!(status, 408 | 429 | 500..)
}

impl RevisionMetrics {
    /// Counts a request that has ended with `status`.
    pub(crate) fn count_request(&self, route: RouteIndex, status: u16) {
        match self.successful.get(usize::from(route.0)) {
            Some(counter) if status == 200 => counter.inc(),
            // Rollouts still see this attempt, because they read `traffic`.
            _ if may_repeat_job(status) && super::jobs::is_attempt() => {}
            _ => self.count_other_status(route, status),
        }
    }

    /// Counts the final status of a job, unless [`Self::count_request`] has counted it with the attempt.
    pub(crate) fn count_finished_job(&self, route: RouteIndex, status: u16) {
        if may_repeat_job(status) {
            self.count_other_status(route, status);
        }
    }

    /// Counts a status other than 200, both for Prometheus and for `mosectl status`.
    fn count_other_status(&self, route: RouteIndex, status: u16) {
        self.recent.count_status(status);
        let revision = self.revision.to_string();
        let status = status.to_string();
        let address = self.address(route);
        let labels = [self.pipeline.name.as_str(), &revision, &address, &status];
        self.families.requests.owned_by(&self.owner, &labels).inc();
    }

    /// Counts a response in MOSEC's metric. `status`: the status in its head.
    pub(crate) fn count_response(&self, route: RouteIndex, status: u16) {
        let counter = || {
            let status = status.to_string();
            let address = self.address(route);
            let labels = [status.as_str(), &address];
            self.families.throughput.owned_by(&self.pipeline_owner, &labels)
        };
        match self.throughput.get(usize::from(route.0)) {
            Some(successful) if status == 200 => successful.get_or_init(counter).inc(),
            _ => counter().inc(),
        }
    }

    /// Returns the host and the path of a route. The number of such paths is limited, but clients may request any path.
    fn address(&self, route: RouteIndex) -> Cow<'_, str> {
        self.pipeline
            .route(route)
            .map(RouteSpec::address)
            .unwrap_or_default()
    }

    /// Returns the metrics of the streams of a route, and creates them if necessary.
    pub(crate) fn streams(&self, path: &str) -> StreamMetrics {
        let labels = [self.pipeline.name.as_str(), &self.revision.to_string(), path];
        self.families.streams.of_route(&self.owner, &labels)
    }

    /// Counts a request that was rejected before it entered a queue.
    pub(crate) fn count_rejection(&self, code: ErrorCode) {
        self.count_rejection_named(code.name());
    }

    /// Like [`Self::count_rejection`], with the name of the error.
    pub(crate) fn count_rejection_named(&self, reason: &str) {
        if super::jobs::is_attempt() {
            return;
        }
        let labels = [self.pipeline.name.as_str(), reason];
        let rejected = &self.families.rejected;
        rejected.owned_by(&self.pipeline_owner, &labels).inc();
    }

    /// Records the latency of a successful request. The latency of a stream is the time to its first part.
    pub(crate) fn observe_latency(&self, latency: Duration) {
        if !super::jobs::is_attempt() {
            self.latency.observe(latency.as_secs_f64());
            self.recent.record_latency(latency);
        }
    }

    /// Returns the number of successful requests, without jobs.
    pub(crate) fn responses_to_clients(&self) -> u64 {
        self.latency.get_sample_count()
    }

    /// Counts the successes and server errors of requests that are no jobs.
    pub(crate) fn clients(&self) -> Counts {
        let errors = self.traffic.errors_of_clients.load(Ordering::Relaxed);
        Counts {
            requests: self.responses_to_clients() + errors,
            errors,
            ..Default::default()
        }
    }

    /// Returns the recent rates, or `None` if the revision is idle.
    pub(crate) fn sample_recent(&self, now: Instant) -> Option<RevisionRates> {
        let successes = self.successful.iter().map(IntCounter::get).sum();
        self.recent.sample(self.revision, successes, now)
    }

    /// Records the spans of a request. Spans of the same kind and stage are added up, because a request has
    /// several if it was sent to a stage more than once.
    pub(crate) fn observe_spans(&self, latency: Duration, spans: &[Span]) {
        if spans.len() > MAX_SPANS || super::jobs::is_attempt() {
            return;
        }
        let mut total_micros = 0;
        for (index, span) in spans.iter().enumerate() {
            total_micros += u64::from(span.micros);
            let is_same = |other: &&Span| other.kind == span.kind && other.stage == span.stage;
            if spans[..index].iter().any(|other| is_same(&other)) {
                continue;
            }
            let same = spans[index..].iter().filter(is_same);
            let micros: u64 = same.map(|span| u64::from(span.micros)).sum();
            if let Some(histogram) = self.stage_span(span) {
                histogram.observe(micros as f64 / 1e6);
            }
        }
        // The gateway needed the rest of the time.
        let rest = latency.saturating_sub(Duration::from_micros(total_micros));
        self.gateway_span.observe(rest.as_secs_f64());
    }

    fn stage_span(&self, span: &Span) -> Option<&Histogram> {
        let histograms = self.stage_spans.get(usize::from(span.stage.0))?;
        let index = STAGE_SPANS.iter().position(|&kind| kind == span.kind)?;
        histograms.get(index)
    }
}
