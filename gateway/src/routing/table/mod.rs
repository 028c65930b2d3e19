//! Maps request paths to the first stages of revisions.

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use mosec_types::spec::contains_path;
use mosec_types::topology::{Deployment, Phase};
use mosec_types::{PipelineSpec, StageKey, Topology};
use percent_encoding::percent_decode_str;

use super::route::{Route, routes_of};
use crate::metrics::revision::{Families, MetricsByRevision, OwnedMetrics};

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
