//! The route of one revision: everything that its requests need to know about their pipeline.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use hyper::Method;
use hyper::header::{HeaderName, HeaderValue};
use mosec_types::feature::UnmetFeature;
use mosec_types::spec::{Affinity, Delivery, EngineRules, EngineSpec, JobSpec, Sessions};
use mosec_types::topology::{Deployment, Phase};
use mosec_types::{
    ErrorCode, NodeId, PipelineSpec, ReplicaId, RouteIndex, RouteSpec, StageIndex, StageKey, StageSpec,
};
use tokio::time::Instant;

use crate::access_log::RouteNames;
use crate::keys::KnownKey;
use crate::metrics::revision::RevisionMetrics;
use crate::metrics::stream::{StreamMeter, StreamMetrics};

/// Maximum time without data from a worker that has a connection. Only limits the effect of defects.
const MAX_WORKER_SILENCE: Duration = Duration::from_secs(24 * 3600);

/// The length of the JSON that precedes binary tensors.
pub(crate) const JSON_LENGTH: HeaderName = HeaderName::from_static("inference-header-content-length");
/// Asks a worker for the configuration of its model instead of the metadata.
pub(crate) const MODEL_CONFIG: HeaderName = HeaderName::from_static("mosec-model-config");

/// Route of one revision: a path and the stages that process its requests.
#[derive(Clone)]
pub(crate) struct Route {
    pub(crate) path: String,
    /// The name that selects this route. Each name in `models` has its own `Route`.
    pub(crate) model: Option<Arc<str>>,
    pub(crate) first_stage: StageKey,
    pub(crate) last_stage: StageIndex,
    /// The stages of the route in their order, followed by their direct and indirect callees.
    pub(crate) needed_stages: Arc<[StageIndex]>,
    pub(crate) index: RouteIndex,
    pub(crate) pipeline: Arc<PipelineSpec>,
    /// If set, this gateway refuses all requests of the route.
    pub(crate) unmet_feature: Option<UnmetFeature>,
    /// Content type of the responses, from the last stage. `None` if it is not valid in a header.
    pub(crate) mime: Option<HeaderValue>,
    pub(crate) kind: RouteKind,
    /// Methods that the route accepts, unless it has an engine.
    pub(crate) methods: Vec<Method>,
    /// Whether a `POST` without a body gets the fixed response of MOSEC, and no worker is called.
    pub(crate) skips_empty_posts: bool,
    /// Whether the route uses the Open Inference Protocol.
    pub(crate) has_tensors: bool,
    /// Whether requests need an API key.
    pub(crate) requires_key: bool,
    /// Set if the route accepts jobs.
    pub(crate) jobs: Option<JobSpec>,
    /// Start of the path that is removed for an engine.
    pub(crate) strip: String,
    /// Maximum time from the arrival of a request to its response, or until it has a connection to a replica.
    pub(crate) timeout: Duration,
    /// Only set in the copy for one request, by [`Self::with_deadline`].
    pub(crate) client_deadline: Option<Instant>,
    /// Maximum time without data on a connection to a replica.
    pub(crate) max_silence: Duration,
    /// Names of the request headers that the stages need.
    pub(crate) headers: Vec<HeaderName>,
    /// The replicas of an engine or a `WebSocketWorker`, and their nodes. Empty for other workers.
    pub(crate) nodes: Arc<[(ReplicaId, NodeId)]>,
    /// The desired number of replicas of each stage of the pipeline.
    pub(crate) replicas: Vec<u32>,
    /// Whether another revision gets a share of the requests.
    pub(crate) has_rollout: bool,
    /// Whether this revision replaces another in steps. Its share then follows from its replicas, and is not the user's.
    pub(crate) is_rolling: bool,
    /// Whether a replica of another revision responds. Only set in the copy for one request of a session.
    pub(crate) is_for_other_revision: bool,
    pub(crate) metrics: Arc<RevisionMetrics>,
    /// `None` if the route never responds with a stream.
    stream_metrics: Option<StreamMetrics>,
}

/// The way in which the last stage of a route gets requests and responds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RouteKind {
    /// A worker gets batches, and returns one result for each request.
    Batches,
    /// An `SSEWorker` gets batches, and sends events for each request.
    SseBatches,
    /// A worker gets a connection for each request, for example because it yields or calls other stages.
    Connections { is_sse_worker: bool },
    /// A `WebSocketWorker` gets a connection for each client.
    WebSockets,
    /// An engine gets a connection for each request. It also serves all paths below the route.
    Engine,
}

impl RouteKind {
    fn of(last_stage: &StageSpec) -> Self {
        match (
            &last_stage.engine,
            last_stage.max_concurrency,
            last_stage.streaming,
        ) {
            (Some(_), ..) => Self::Engine,
            (None, Some(_), _) if last_stage.is_websocket_worker() => Self::WebSockets,
            (None, Some(_), is_sse_worker) => Self::Connections { is_sse_worker },
            (None, None, true) => Self::SseBatches,
            (None, None, false) => Self::Batches,
        }
    }
}

impl Route {
    pub(crate) fn host(&self) -> Option<&str> {
        self.pipeline.route(self.index)?.host.as_deref()
    }

    /// See [`RouteSpec::address`].
    pub(crate) fn address(&self) -> Cow<'_, str> {
        self.pipeline
            .route(self.index)
            .map(RouteSpec::address)
            .unwrap_or_default()
    }

    pub(crate) fn is_engine(&self) -> bool {
        self.kind == RouteKind::Engine
    }

    /// Returns whether requests get a connection to a replica, instead of being part of a batch.
    pub(crate) fn has_connections(&self) -> bool {
        matches!(
            self.kind,
            RouteKind::Connections { .. } | RouteKind::Engine | RouteKind::WebSockets
        )
    }

    /// Returns whether the last stage always responds with events, and has MOSEC's format for their errors.
    pub(crate) fn is_sse_worker(&self) -> bool {
        matches!(
            self.kind,
            RouteKind::SseBatches | RouteKind::Connections { is_sse_worker: true }
        )
    }

    /// Returns the shortest `queue_timeout` of the stages and their callees.
    pub(crate) fn queue_timeout(&self) -> Option<Duration> {
        let timeout_of = |&stage| self.pipeline.stage(stage)?.queue_timeout;
        self.needed_stages.iter().filter_map(timeout_of).min()
    }

    /// Returns whether the last stage calls other stages. Earlier stages cannot.
    pub(crate) fn has_calls(&self) -> bool {
        self.stages().any(|stage| !stage.calls.is_empty())
    }

    /// Returns whether a client with this key, or without a valid one, may use the route.
    pub(crate) fn is_open_to(&self, key: Option<&KnownKey>) -> bool {
        !self.requires_key || key.is_some_and(|key| key.may_use(&self.pipeline.name))
    }

    pub(crate) fn stages(&self) -> impl Iterator<Item = &StageSpec> {
        let route = self.pipeline.route(self.index);
        let stages = route.into_iter().flat_map(|route| &route.stages);
        stages.filter_map(|&stage| self.pipeline.stage(stage))
    }

    /// Returns a copy with a shorter timeout if the client waits less long. Other requests thus need no field for this.
    pub(crate) fn with_deadline(mut self: Arc<Self>, deadline: Option<Instant>) -> Arc<Self> {
        let remaining = deadline.map(|end| end.saturating_duration_since(Instant::now()));
        if let Some(remaining) =
            remaining.filter(|&time| time < self.timeout || self.pipeline.idle_timeout.is_some())
        {
            let copy = Arc::make_mut(&mut self);
            copy.timeout = copy.timeout.min(remaining);
            copy.client_deadline = deadline;
        }
        self
    }

    /// Returns the names for the access log.
    pub(crate) fn names(&self) -> RouteNames {
        RouteNames {
            path: self.path.clone(),
            host: self.host().map(str::to_owned),
            model: self.model.as_deref().map(str::to_owned),
            pipeline: self.pipeline.name.to_string(),
            revision: self.first_stage.revision,
        }
    }

    pub(crate) fn accepts(&self, method: &Method) -> bool {
        self.is_engine() || self.methods.contains(method)
    }

    /// Counts the result of a request for the rollout of its revision. The latency of a stream is the time to
    /// its first part.
    pub(crate) fn record_result(&self, code: ErrorCode, latency: Duration) {
        if self.is_for_other_revision {
            self.metrics.traffic.record_outside_rollout(code)
        } else {
            self.metrics.traffic.record(&self.pipeline, code, latency)
        }
    }

    /// Starts to measure a stream, if the route has streams. `started`: when its request arrived.
    pub(crate) fn measure_stream(&self, started: Instant) -> Option<StreamMeter> {
        Some(StreamMeter::new(self.stream_metrics.as_ref()?, started))
    }

    /// Returns whether a stage of the route must not process a request twice.
    pub(crate) fn has_at_most_once_stage(&self) -> bool {
        self.stages().any(|stage| stage.delivery == Delivery::AtMostOnce)
    }

    /// Returns whether such a stage passes its results to another stage.
    pub(crate) fn has_at_most_once_stage_before_last(&self) -> bool {
        let mut earlier = self.stages().take(self.stages().count().saturating_sub(1));
        earlier.any(|stage| stage.delivery == Delivery::AtMostOnce)
    }

    /// Returns whether each replica of the route processes one request at a time.
    pub(crate) fn runs_requests_alone(&self) -> bool {
        let mut stages = self
            .needed_stages
            .iter()
            .filter_map(|&stage| self.pipeline.stage(stage));
        stages.all(|stage| stage.max_concurrency.unwrap_or(stage.max_batch_size) == 1)
    }

    pub(crate) fn engine(&self) -> Option<&EngineSpec> {
        self.stages().next()?.engine.as_ref()
    }

    pub(crate) fn affinity(&self) -> Option<&Affinity> {
        let stage = self.pipeline.stage(self.first_stage.stage)?;
        stage
            .engine
            .as_ref()
            .map_or(&stage.affinity, |engine| &engine.affinity)
            .as_ref()
    }

    pub(crate) fn sessions(&self) -> Option<&Sessions> {
        self.engine()?.sessions.as_ref()
    }

    pub(crate) fn has_sticky_responses(&self) -> bool {
        self.engine().is_some_and(|engine| engine.sticky_responses)
    }

    /// Returns the rules of the route's engine. For workers, all are off.
    pub(crate) fn engine_rules(&self) -> EngineRules {
        self.engine().map(|engine| engine.rules).unwrap_or_default()
    }

    /// Returns the timeout that the route itself sets. It also applies while a request has a connection.
    pub(crate) fn own_timeout(&self) -> Option<Duration> {
        self.pipeline.route(self.index)?.timeout
    }

    /// Returns the first stage whose timeout has no effect, because the timeout of the pipeline is shorter.
    pub(crate) fn stage_with_unused_timeout(&self) -> Option<&StageSpec> {
        let on_route = |stage: &&StageSpec| self.stages().any(|own| own.name == stage.name);
        self.pipeline.stages_with_unused_timeout().find(on_route)
    }
}

pub(super) fn routes_of<'a>(
    deployment: &'a Deployment,
    metrics: &'a Arc<RevisionMetrics>,
    protected: &'a [&'a PipelineSpec],
) -> impl Iterator<Item = Route> + 'a {
    let pipeline = &deployment.spec;
    pipeline
        .routes
        .iter()
        .enumerate()
        .flat_map(|(index, route)| {
            let models = route
                .models
                .iter()
                .map(Some)
                .chain(route.models.is_empty().then_some(None));
            let nodes = engine_nodes(deployment, route);
            let needed = needed_stages(pipeline, route);
            models.map(move |model| (index, route, model, nodes.clone(), needed.clone()))
        })
        .filter_map(move |(index, route, model, nodes, needed_stages)| {
            let last_stage = pipeline.stage(route.last()?)?;
            let first_stage = StageKey {
                revision: deployment.revision,
                stage: route.first()?,
            };
            let kind = RouteKind::of(last_stage);
            Some(Route {
                path: route.path.clone(),
                model: model.map(|name| name.as_str().into()),
                first_stage,
                last_stage: route.last()?,
                needed_stages,
                index: RouteIndex(u16::try_from(index).ok()?),
                pipeline: pipeline.clone(),
                unmet_feature: pipeline.check_features().err(),
                mime: HeaderValue::from_str(&last_stage.mime).ok(),
                kind,
                methods: methods_of(route),
                has_tensors: route.protocol.is_some(),
                skips_empty_posts: route.methods.is_empty() && route.protocol.is_none(),
                requires_key: requires_key(route, model, protected),
                jobs: route.jobs,
                strip: route.strip.trim_end_matches('/').to_owned(),
                timeout: pipeline.timeout_of(route),
                client_deadline: None,
                max_silence: match kind {
                    RouteKind::Engine => last_stage.timeout,
                    // Workers apply their timeout to each part, and may send nothing until the response is complete.
                    _ => MAX_WORKER_SILENCE,
                },
                headers: required_headers(pipeline, route),
                nodes,
                replicas: deployment.replica_counts(),
                has_rollout: deployment.weight < 100,
                is_rolling: deployment.phase == Phase::Rolling,
                is_for_other_revision: false,
                metrics: metrics.clone(),
                stream_metrics: (kind != RouteKind::Batches).then(|| metrics.streams(&route.address())),
            })
        })
}

fn needed_stages(pipeline: &PipelineSpec, route: &RouteSpec) -> Arc<[StageIndex]> {
    let mut callees = pipeline.with_callees(&route.stages);
    for stage in &route.stages {
        callees.remove(stage);
    }
    route.stages.iter().copied().chain(callees).collect()
}

fn engine_nodes(deployment: &Deployment, route: &RouteSpec) -> Arc<[(ReplicaId, NodeId)]> {
    let may_upgrade = |it: &StageSpec| it.engine.is_some() || it.is_websocket_worker();
    let is_listed = |&stage: &StageIndex| deployment.spec.stage(stage).is_some_and(may_upgrade);
    let Some(stage) = route.first().filter(is_listed) else {
        return Arc::default();
    };
    let placements = deployment.request_targets().filter(|it| it.stage == stage);
    placements.map(|it| (it.replica, it.node.clone())).collect()
}

/// Returns whether a route needs an API key. `protected`: the revisions of its pipeline that require keys.
///
/// The strictest revision decides, because clients could otherwise retry until they get another one.
fn requires_key(route: &RouteSpec, model: Option<&String>, protected: &[&PipelineSpec]) -> bool {
    let gets_same_requests = |other: &RouteSpec| {
        other.host == route.host
            && other.path == route.path
            && model.is_none_or(|name| other.models.is_empty() || other.models.contains(name))
    };
    protected.iter().any(|spec| {
        let mut others = spec.routes.iter();
        !route.public || others.any(|other| !other.public && gets_same_requests(other))
    })
}

/// Returns the methods that a route accepts, including `HEAD`.
fn methods_of(route: &RouteSpec) -> Vec<Method> {
    if route.protocol.is_some() {
        return vec![Method::GET, Method::HEAD, Method::POST];
    }
    // Parsing cannot fail, because the control plane has validated the names.
    let mut methods: Vec<Method> = route
        .accepted_methods()
        .filter_map(|name| name.parse().ok())
        .collect();
    if let Some(get) = methods.iter().position(|method| method == Method::GET) {
        methods.insert(get + 1, Method::HEAD);
    }
    methods
}

/// Returns the names of the request headers that the stages of a route need.
fn required_headers(pipeline: &PipelineSpec, route: &RouteSpec) -> Vec<HeaderName> {
    let of_protocol = [JSON_LENGTH, MODEL_CONFIG];
    let mut names = pipeline.headers_of(route);
    if route.protocol.is_some() {
        names.extend(of_protocol.iter().map(HeaderName::as_str));
    }
    // Parsing cannot fail, because the control plane has validated the names.
    names.into_iter().filter_map(|name| name.parse().ok()).collect()
}

/// Returns the name of a stage, or an empty string if the pipeline has no such stage.
pub(crate) fn stage_name(pipeline: &PipelineSpec, stage: StageIndex) -> &str {
    pipeline.stage(stage).map_or("", |stage| stage.name.as_str())
}
