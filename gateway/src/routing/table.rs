//! Maps request paths to the first stages of revisions.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::{HeaderName, HeaderValue};
use hyper::{HeaderMap, Method};
use mosec_types::spec::{Affinity, Delivery, EngineRules, contains_path};
use mosec_types::topology::{Deployment, Phase};
use mosec_types::{
    ErrorCode, PipelineSpec, RouteIndex, RouteSpec, StageIndex, StageKey, StageSpec, Topology,
};
use percent_encoding::percent_decode_str;
use tokio::time::Instant;

use crate::metrics::revision::{Families, MetricsByRevision, OwnedMetrics, RevisionMetrics};
use crate::metrics::stream::{StreamMeter, StreamMetrics};

/// Maximum time without data from a worker that has a connection. Only limits the effect of defects.
const MAX_WORKER_SILENCE: Duration = Duration::from_secs(24 * 3600);

/// Route of one revision: a path and the stages that process its requests.
pub(crate) struct Route {
    pub(crate) path: String,
    pub(crate) first_stage: StageKey,
    pub(crate) last_stage: StageIndex,
    pub(crate) index: RouteIndex,
    pub(crate) pipeline: Arc<PipelineSpec>,
    /// Content type of the responses, from the last stage. `None` if it is not valid in a header.
    pub(crate) mime: Option<HeaderValue>,
    /// Whether the responses are streams of events, because the last stage sends events.
    pub(crate) is_streaming: bool,
    /// Whether requests get a connection to a replica, instead of being part of a batch.
    pub(crate) has_connections: bool,
    /// Whether an engine serves the route and all paths below it.
    pub(crate) is_engine: bool,
    /// Methods that the route accepts, unless it has an engine.
    pub(crate) methods: Vec<Method>,
    /// Whether a `POST` without a body gets the fixed response of MOSEC, and no worker is called.
    pub(crate) skips_empty_posts: bool,
    /// Whether requests need an API key.
    pub(crate) requires_key: bool,
    /// Start of the path that is removed for an engine.
    pub(crate) strip: String,
    /// Maximum time from the arrival of a request to its response, or until it has a connection to a replica.
    pub(crate) timeout: Duration,
    /// Maximum time without data on a connection to a replica.
    pub(crate) max_silence: Duration,
    /// Names of the request headers that the stages need.
    pub(crate) headers: Vec<HeaderName>,
    pub(crate) metrics: Arc<RevisionMetrics>,
    /// `None` if the route never responds with a stream.
    stream_metrics: Option<StreamMetrics>,
}

impl Route {
    fn stages(&self) -> impl Iterator<Item = &StageSpec> {
        let route = self.pipeline.route(self.index);
        let stages = route.into_iter().flat_map(|route| &route.stages);
        stages.filter_map(|&stage| self.pipeline.stage(stage))
    }

    pub(crate) fn accepts(&self, method: &Method) -> bool {
        self.is_engine || self.methods.contains(method)
    }

    /// Counts the result of a request for the rollout of its revision. The latency of a stream is the time to
    /// its first part.
    pub(crate) fn record_result(&self, code: ErrorCode, latency: Duration) {
        self.metrics.traffic.record(&self.pipeline, code, latency);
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

    pub(crate) fn affinity(&self) -> Option<&Affinity> {
        self.stages().next()?.engine.as_ref()?.affinity.as_ref()
    }

    /// Returns the rules of the route's engine. For workers, all are off.
    pub(crate) fn engine_rules(&self) -> EngineRules {
        let engine = self.stages().next().and_then(|stage| stage.engine.as_ref());
        engine.map(|engine| engine.rules).unwrap_or_default()
    }

    /// Returns the first stage whose timeout has no effect, because the timeout of the pipeline is shorter.
    pub(crate) fn stage_with_unused_timeout(&self) -> Option<&StageSpec> {
        self.stages()
            .find(|stage| stage.exceeds_request_timeout(self.pipeline.timeout))
    }
}

/// Route of one revision, with the share of requests that it receives.
struct WeightedRoute {
    route: Arc<Route>,
    /// Percentage of the requests.
    weight: u32,
    /// Requests with this header always use this route.
    header: Option<(HeaderName, HeaderValue)>,
}

/// All routes of one path. There are several while one revision replaces another.
#[derive(Default)]
pub(crate) struct PathRoutes(Vec<WeightedRoute>);

impl PathRoutes {
    /// Selects the route of a request by its headers or by the weights.
    ///
    /// `request_number` must increase by one with each request. The shares are then exact for every 100 requests.
    pub(crate) fn select(&self, headers: &HeaderMap, request_number: u64) -> Option<&Arc<Route>> {
        let matches_header = |candidate: &&WeightedRoute| {
            let header = candidate.header.as_ref();
            header.is_some_and(|(name, value)| headers.get_all(name).iter().any(|found| found == value))
        };
        let candidates = &self.0;
        if let [only] = candidates.as_slice() {
            return Some(&only.route);
        }
        if let Some(candidate) = candidates.iter().find(matches_header) {
            return Some(&candidate.route);
        }
        // 61 and 100 have no common divisor, so 100 requests get 100 different points. Successive points are far
        // apart, so each revision receives its requests evenly over time.
        const STRIDE: u64 = 61;
        let point = (request_number % 100) * STRIDE % 100;
        let mut total_weight = 0;
        let selected = candidates.iter().find(|candidate| {
            total_weight += u64::from(candidate.weight);
            point < total_weight
        });
        // During a change, the weights may add up to less than 100. The oldest revision gets the remaining requests.
        selected.or(candidates.first()).map(|candidate| &candidate.route)
    }

    /// Returns the route with the largest weight. If two have the same weight, returns the older one.
    pub(crate) fn main_route(&self) -> Option<&Arc<Route>> {
        let by_weight = self.0.iter().rev().max_by_key(|candidate| candidate.weight);
        by_weight.map(|candidate| &candidate.route)
    }
}

/// All routes of a topology.
#[derive(Default)]
pub(crate) struct RouteTable {
    paths: HashMap<String, PathRoutes>,
    /// Paths of engines, which also get the requests below them. Longest first.
    engine_paths: Vec<String>,
    /// Pipelines that accept requests, starting with the oldest.
    pipelines: Vec<Arc<PipelineSpec>>,
    /// Metrics of all revisions in the topology, including those that accept no further requests.
    pub(crate) revisions: MetricsByRevision,
}

impl RouteTable {
    /// Creates the routes of all deployments that accept requests. If two pipelines have the same path, the
    /// older deployment gets it. `previous`: the routes of the previous topology.
    pub(crate) fn new(topology: &Topology, previous: &Self, families: &Arc<Families>) -> Self {
        let revisions = OwnedMetrics::of_topology(topology, &previous.revisions, families);
        let accepts_requests = |deployment: &&Deployment| deployment.phase.accepts_requests();
        let mut deployments: Vec<_> = topology.deployments.iter().filter(accepts_requests).collect();
        deployments.sort_by_key(|deployment| deployment.revision);
        let mut paths: HashMap<String, PathRoutes> = HashMap::new();
        for deployment in &deployments {
            let header = canary_header(deployment);
            let Some(revision) = revisions.get(&deployment.revision) else {
                continue;
            };
            let specs = deployments.iter().map(|other| &*other.spec);
            let protected =
                specs.filter(|other| other.keys.is_required() && other.name == deployment.spec.name);
            let protected: Vec<_> = protected.collect();
            for route in routes_of(deployment, &revision.metrics, &protected) {
                let routes = paths.entry(route.path.clone()).or_default();
                let is_other_pipeline =
                    |first: &WeightedRoute| first.route.pipeline.name != route.pipeline.name;
                if routes.0.first().is_some_and(is_other_pipeline) {
                    continue;
                }
                routes.0.push(WeightedRoute {
                    route: Arc::new(route),
                    weight: deployment.weight,
                    header: header.clone(),
                });
            }
        }
        // While one revision replaces another, the OpenAPI document is that of the older one.
        let mut pipelines: Vec<Arc<PipelineSpec>> = Vec::new();
        for deployment in &deployments {
            if !pipelines.iter().any(|known| known.name == deployment.spec.name) {
                pipelines.push(deployment.spec.clone());
            }
        }
        let is_engine = |routes: &PathRoutes| routes.0.iter().any(|candidate| candidate.route.is_engine);
        let engines = paths.iter().filter(|(_, routes)| is_engine(routes));
        let mut engine_paths: Vec<_> = engines.map(|(path, _)| path.clone()).collect();
        engine_paths.sort_by_key(|path| std::cmp::Reverse(path.len()));
        Self {
            paths,
            engine_paths,
            pipelines,
            revisions,
        }
    }

    /// Returns the routes of a path. If there are none, returns those of the engine whose path is the closest parent.
    pub(crate) fn find(&self, path: &str) -> Option<&PathRoutes> {
        self.paths.get(path).or_else(|| {
            let decoded = decode_path(path);
            // As in MOSEC, `/%69nference` is not `/inference`. Engines decode paths, so theirs match in any encoding.
            let exact = self.paths.get(&*decoded).filter(|_| needs_encoding(&decoded));
            exact.or_else(|| {
                let is_parent =
                    |parent: &&String| contains_path(parent, path) || contains_path(parent, &decoded);
                self.paths.get(self.engine_paths.iter().find(is_parent)?)
            })
        })
    }

    /// Returns the route with the largest weight of each path, sorted by path.
    pub(crate) fn main_routes(&self) -> Vec<&Arc<Route>> {
        let mut routes: Vec<_> = self.paths.values().filter_map(PathRoutes::main_route).collect();
        routes.sort_by(|a, b| a.path.cmp(&b.path));
        routes
    }

    fn routes(&self) -> impl Iterator<Item = &Arc<Route>> {
        let candidates = self.paths.values().flat_map(|routes| &routes.0);
        candidates.map(|candidate| &candidate.route)
    }

    /// Returns the first stages of all routes, each with one of its routes.
    pub(crate) fn first_stages(&self) -> HashMap<StageKey, &Route> {
        self.routes()
            .map(|route| (route.first_stage, route.as_ref()))
            .collect()
    }

    /// Returns the first stages that were replaced since `previous`: they are not in this table, and another
    /// revision of their pipeline serves all their paths.
    pub(crate) fn replaced_stages(&self, previous: &Self) -> Vec<StageKey> {
        let current = self.first_stages();
        let has_successor = |route: &Arc<Route>| {
            let successor = self.find(&route.path).and_then(|routes| routes.0.first());
            successor.is_some_and(|successor| successor.route.pipeline.name == route.pipeline.name)
        };
        let all_routes_have_successors = |stage: StageKey| {
            let mut routes = previous.routes().filter(|route| route.first_stage == stage);
            routes.all(has_successor)
        };
        let stages = previous.first_stages().into_keys();
        stages
            .filter(|&stage| !current.contains_key(&stage) && all_routes_have_successors(stage))
            .collect()
    }

    /// Returns the pipelines that accept requests, starting with the oldest.
    pub(crate) fn pipelines(&self) -> impl Iterator<Item = &PipelineSpec> {
        self.pipelines.iter().map(Arc::as_ref)
    }
}

/// Returns whether clients may percent-encode a character of this path (RFC 3986, section 2.3).
fn needs_encoding(path: &str) -> bool {
    path.contains(|c: char| !c.is_ascii_alphanumeric() && !"/-._~".contains(c))
}

/// Decodes a path such as `/caf%C3%A9`. Keeps the segments that are not UTF-8 or have an encoded `/`.
fn decode_path(path: &str) -> Cow<'_, str> {
    if !path.contains('%') {
        return path.into();
    }
    let decode = |segment| {
        let decoded = percent_decode_str(segment).decode_utf8().ok();
        decoded
            .filter(|decoded| !decoded.contains('/'))
            .unwrap_or(Cow::Borrowed(segment))
    };
    path.split('/').map(decode).collect::<Vec<_>>().join("/").into()
}

/// Returns the header that sends a request to this deployment, if it is a canary.
fn canary_header(deployment: &Deployment) -> Option<(HeaderName, HeaderValue)> {
    if deployment.phase != Phase::Canary {
        return None;
    }
    let header = deployment.spec.rollout.canary.as_ref()?.header.as_ref()?;
    // Parsing cannot fail, because the control plane has validated the name and the value.
    Some((header.name.parse().ok()?, header.value.parse().ok()?))
}

fn routes_of<'a>(
    deployment: &'a Deployment,
    metrics: &'a Arc<RevisionMetrics>,
    protected: &'a [&'a PipelineSpec],
) -> impl Iterator<Item = Route> + 'a {
    let pipeline = &deployment.spec;
    pipeline
        .routes
        .iter()
        .enumerate()
        .filter_map(move |(index, route)| {
            let last_stage = pipeline.stage(route.last()?)?;
            let first_stage = StageKey {
                revision: deployment.revision,
                stage: route.first()?,
            };
            let has_streams = last_stage.streaming || last_stage.max_concurrency.is_some();
            Some(Route {
                path: route.path.clone(),
                first_stage,
                last_stage: route.last()?,
                index: RouteIndex(u16::try_from(index).ok()?),
                pipeline: pipeline.clone(),
                mime: HeaderValue::from_str(&last_stage.mime).ok(),
                is_streaming: last_stage.streaming,
                has_connections: last_stage.max_concurrency.is_some(),
                is_engine: last_stage.engine.is_some(),
                methods: methods_of(route),
                skips_empty_posts: route.methods.is_empty(),
                requires_key: requires_key(route, protected),
                strip: route.strip.trim_end_matches('/').to_owned(),
                timeout: match last_stage.engine {
                    Some(_) => last_stage.timeout,
                    // A request may have to wait for the end of another response.
                    None if last_stage.max_concurrency.is_some() => pipeline.timeout.max(last_stage.timeout),
                    None => pipeline.timeout,
                },
                max_silence: match last_stage.engine {
                    Some(_) => last_stage.timeout,
                    // Workers apply their timeout to each part, and may send nothing until the response is complete.
                    None => MAX_WORKER_SILENCE,
                },
                headers: required_headers(pipeline, route),
                metrics: metrics.clone(),
                stream_metrics: has_streams.then(|| metrics.streams(&route.path)),
            })
        })
}

/// Returns whether a route needs an API key. `protected`: the revisions of its pipeline that require keys.
///
/// The strictest revision decides, because clients could otherwise retry until they get another one.
fn requires_key(route: &RouteSpec, protected: &[&PipelineSpec]) -> bool {
    protected.iter().any(|spec| {
        let mut others = spec.routes.iter();
        !route.public || others.any(|other| other.path == route.path && !other.public)
    })
}

/// Returns the methods that a route accepts, including `HEAD`.
fn methods_of(route: &RouteSpec) -> Vec<Method> {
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
    let names = pipeline.headers_of(route);
    // Parsing cannot fail, because the control plane has validated the names.
    names.into_iter().filter_map(|name| name.parse().ok()).collect()
}

/// Returns the name of a stage, or an empty string if the pipeline has no such stage.
pub(crate) fn stage_name(pipeline: &PipelineSpec, stage: StageIndex) -> &str {
    pipeline.stage(stage).map_or("", |stage| stage.name.as_str())
}

#[cfg(test)]
mod tests {
    use mosec_types::spec::PythonSource;
    use mosec_types::{PipelineName, RouteSpec, StageSpec};

    use mosec_telemetry::ServiceMetricsConfig;
    use mosec_types::Revision;

    use super::*;
    use crate::config::Config;
    use crate::http::request_body::BodyMemory;
    use crate::metrics::Metrics;

    fn spec(stages: &[&str], routes: &[(&str, &[u16])]) -> Arc<PipelineSpec> {
        let stage = |mime: &&str| StageSpec {
            mime: (*mime).into(),
            ..StageSpec::new(format!("Stage_{mime}"), "workers", "Echo")
        };
        let route = |(path, stages): &(&str, &[u16])| RouteSpec {
            path: (*path).into(),
            stages: stages.iter().copied().map(StageIndex).collect(),
            ..RouteSpec::default()
        };
        Arc::new(PipelineSpec {
            routes: routes.iter().map(route).collect(),
            ..PipelineSpec::new(
                PipelineName::new("p").unwrap(),
                PythonSource::default(),
                stages.iter().map(stage).collect(),
            )
        })
    }

    fn table(deployments: &[(u64, Phase, Arc<PipelineSpec>)]) -> RouteTable {
        let deployments = deployments
            .iter()
            .map(|(revision, phase, spec)| {
                Deployment::new(Revision(*revision), spec.clone(), phase.clone(), Vec::new())
            })
            .collect();
        new_table(deployments)
    }

    fn new_table(deployments: Vec<Deployment>) -> RouteTable {
        let topology = Topology {
            version: 1,
            history: None,
            keys: Default::default(),
            nodes: Vec::new(),
            deployments,
        };
        let metrics = Metrics::new(
            &ServiceMetricsConfig::default(),
            BodyMemory::new(&Config::default()),
        );
        RouteTable::new(&topology, &RouteTable::default(), &metrics.unwrap().of_revisions)
    }

    /// Returns the route of the first request to `path`.
    fn route<'t>(table: &'t RouteTable, path: &str) -> Option<&'t Arc<Route>> {
        table.find(path)?.select(&HeaderMap::new(), 0)
    }

    fn key(revision: u64, stage: u16) -> StageKey {
        StageKey {
            revision: Revision(revision),
            stage: StageIndex(stage),
        }
    }

    #[test]
    fn each_route_has_its_own_first_stage_and_content_type() {
        let spec = spec(
            &["a", "b", "c"],
            &[("/one", &[0, 2]), ("/two", &[1, 2]), ("/three", &[2, 0])],
        );
        let table = table(&[(7, Phase::Serving, spec)]);
        for (path, first, index, mime) in [("/one", 0, 0, "c"), ("/two", 1, 1, "c"), ("/three", 2, 2, "a")] {
            let route = route(&table, path).unwrap();
            assert_eq!(
                (route.first_stage, route.index),
                (key(7, first), RouteIndex(index)),
                "{path}"
            );
            assert_eq!(route.mime.as_ref().unwrap(), mime, "{path}");
        }
        for unknown in ["", "/", "one", "/one/", "/ONE"] {
            assert!(table.find(unknown).is_none(), "{unknown:?}");
        }
    }

    #[test]
    fn the_first_stage_of_several_routes_is_listed_once() {
        let spec = spec(
            &["a", "b"],
            &[("/one", &[0]), ("/two", &[0, 1]), ("/three", &[1])],
        );
        let table = table(&[(1, Phase::Serving, spec)]);
        let mut first_stages: Vec<_> = table.first_stages().into_keys().collect();
        first_stages.sort();
        assert_eq!(first_stages, [key(1, 0), key(1, 1)]);
    }

    #[test]
    fn only_deployments_that_accept_requests_have_routes() {
        let spec = spec(&["a"], &[("/x", &[0])]);
        for phase in [
            Phase::Starting,
            Phase::Failed {
                reason: "no model".into(),
            },
        ] {
            let table = table(&[(1, phase.clone(), spec.clone())]);
            assert!(table.find("/x").is_none(), "{phase:?}");
            assert!(table.first_stages().is_empty());
        }
        assert!(!table(&[(1, Phase::Serving, spec)]).first_stages().is_empty());
    }

    #[test]
    fn the_older_of_two_deployments_keeps_a_path() {
        let old = spec(&["old"], &[("/x", &[0]), ("/old", &[0])]);
        let new = spec(&["new"], &[("/new", &[0]), ("/x", &[0])]);
        let (serving, starting) = (Phase::Serving, Phase::Starting);
        // The order of the deployments in the topology does not matter.
        for deployments in [
            [
                (1, serving.clone(), old.clone()),
                (2, serving.clone(), new.clone()),
            ],
            [
                (2, serving.clone(), new.clone()),
                (1, serving.clone(), old.clone()),
            ],
        ] {
            let table = table(&deployments);
            assert_eq!(
                route(&table, "/x").map(|route| route.first_stage),
                Some(key(1, 0))
            );
            assert_eq!(
                route(&table, "/old").map(|route| route.first_stage),
                Some(key(1, 0))
            );
            assert_eq!(
                route(&table, "/new").map(|route| (route.first_stage, route.index)),
                Some((key(2, 0), RouteIndex(0)))
            );
        }
        let table = table(&[(1, starting, old), (2, serving, new)]);
        assert_eq!(
            route(&table, "/x").map(|route| (route.first_stage, route.index)),
            Some((key(2, 0), RouteIndex(1)))
        );
    }

    #[test]
    fn a_stage_is_replaced_if_another_revision_serves_all_its_paths() {
        let both = spec(&["a"], &[("/one", &[0]), ("/two", &[0])]);
        let one = spec(&["a"], &[("/one", &[0])]);
        let mut other = (*both).clone();
        other.name = PipelineName::new("other").unwrap();
        let previous = table(&[(3, Phase::Serving, both.clone())]);
        for (current, expected) in [
            (vec![(3, Phase::Serving, both.clone())], vec![]),
            (
                vec![
                    (3, Phase::Rolling, both.clone()),
                    (4, Phase::Rolling, both.clone()),
                ],
                vec![],
            ),
            (vec![(4, Phase::Serving, both)], vec![key(3, 0)]),
            // Here, not every path has a successor: one path is missing, the pipeline was removed, or another
            // pipeline has the paths.
            (vec![(4, Phase::Serving, one)], vec![]),
            (vec![], vec![]),
            (vec![(4, Phase::Serving, Arc::new(other))], vec![]),
        ] {
            assert_eq!(
                table(&current).replaced_stages(&previous),
                expected,
                "{current:?}"
            );
        }
    }

    #[test]
    fn routes_without_valid_stages_are_ignored() {
        // The control plane rejects such pipelines, but the gateway must not fail if it receives one.
        let table = table(&[(
            1,
            Phase::Serving,
            spec(
                &["a"],
                &[("/no-stages", &[]), ("/unknown-stage", &[9]), ("/x", &[0])],
            ),
        )]);
        assert!(table.find("/no-stages").is_none());
        assert!(table.find("/unknown-stage").is_none());
        assert!(table.find("/x").is_some());
    }

    /// Returns how many of 1000 requests each revision receives.
    fn shares(table: &RouteTable, headers: &HeaderMap) -> Vec<(u64, usize)> {
        let mut counts = std::collections::BTreeMap::new();
        for request_number in 0..1000 {
            let routes = table.find("/x").unwrap();
            let route = routes.select(headers, request_number).unwrap();
            *counts.entry(route.first_stage.revision.0).or_default() += 1;
        }
        counts.into_iter().collect()
    }

    #[test]
    fn a_canary_receives_its_share_and_all_requests_with_its_header() {
        let old = spec(&["a"], &[("/x", &[0]), ("/old", &[0])]);
        let mut new = spec(&["a"], &[("/x", &[0]), ("/new", &[0])]);
        Arc::make_mut(&mut new).rollout.canary = Some(mosec_types::rollout::CanarySpec {
            replicas: 1,
            weight: 7,
            header: Some(mosec_types::rollout::HeaderMatch {
                name: "x-canary".into(),
                value: "yes".into(),
            }),
            auto_promote: false,
        });
        let deployment = |revision, spec: &Arc<PipelineSpec>, phase, weight| Deployment {
            weight,
            ..Deployment::new(Revision(revision), spec.clone(), phase, Vec::new())
        };
        let both_revisions = |phase, weight| {
            new_table(vec![
                deployment(2, &new, phase, weight),
                deployment(1, &old, Phase::Serving, 100 - weight),
            ])
        };
        let no_header = HeaderMap::new();
        let with_header = |value| {
            let name = HeaderName::from_static("x-canary");
            HeaderMap::from_iter([(name, HeaderValue::from_static(value))])
        };
        let canary = both_revisions(Phase::Canary, 7);
        assert_eq!(shares(&canary, &no_header), [(1, 930), (2, 70)]);
        assert_eq!(shares(&canary, &with_header("yes")), [(2, 1000)]);
        assert_eq!(shares(&canary, &with_header("no")), [(1, 930), (2, 70)]);
        assert_eq!(shares(&both_revisions(Phase::Canary, 0), &no_header), [(1, 1000)]);
        assert_eq!(
            shares(&both_revisions(Phase::Rolling, 50), &with_header("yes")),
            [(1, 500), (2, 500)],
            "the header has no effect after the canary phase"
        );
        // A path of only one revision uses that revision, whatever its weight is.
        for (path, revision) in [("/old", 1), ("/new", 2)] {
            assert_eq!(
                route(&canary, path).unwrap().first_stage,
                key(revision, 0),
                "{path}"
            );
        }
        assert_eq!(canary.first_stages().len(), 2);
        assert_eq!(canary.pipelines().count(), 1);
    }

    #[test]
    fn the_requests_of_a_revision_are_spread_evenly() {
        let spec = spec(&["a"], &[("/x", &[0])]);
        let deployment = |revision, weight| Deployment {
            weight,
            ..Deployment::new(Revision(revision), spec.clone(), Phase::Rolling, Vec::new())
        };
        let table = new_table(vec![deployment(1, 90), deployment(2, 10)]);
        let routes = table.find("/x").unwrap();
        let revision = |number| {
            let route = routes.select(&HeaderMap::new(), number).unwrap();
            route.first_stage.revision.0
        };
        let numbers: Vec<_> = (0..200).filter(|&number| revision(number) == 2).collect();
        assert_eq!(numbers.len(), 20);
        let largest_gap = numbers.windows(2).map(|pair| pair[1] - pair[0]).max();
        assert!(largest_gap <= Some(30), "{numbers:?}");
    }

    #[test]
    fn each_segment_of_a_path_is_decoded_on_its_own() {
        assert_eq!(
            decode_path("/caf%C3%A9/%61dmin/a%2Fb/%FF"),
            "/café/admin/a%2Fb/%FF"
        );
    }
}
