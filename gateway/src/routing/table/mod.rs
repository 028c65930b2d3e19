//! Maps request paths to the first stages of revisions.

pub(crate) mod hosts;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use hyper::header::{HeaderName, HeaderValue};
use mosec_types::spec::protocol::InferenceCall;
use mosec_types::spec::{MODELS_PATH, contains_path};
use mosec_types::topology::{Deployment, Phase};
use mosec_types::{PipelineSpec, StageKey, Topology};
use percent_encoding::percent_decode_str;

use super::models::{Candidates, ModelTable, engine_gets};
use super::route::{Route, routes_of};
use super::tensors::TensorRoutes;
use super::weighted::{PathRoutes, WeightedRoute};
use crate::metrics::revision::{MetricsByRevision, OwnedMetrics, RevisionFamilies};

/// All routes of a topology.
///
/// Its paths and models are those of the routes without a host. Each host has a table of its own, which
/// [`Self::for_request`] selects. The lists of routes include all hosts.
#[derive(Default)]
pub(crate) struct RouteTable {
    /// An entry is empty if its routes are in `models`, or if it is one of `health_paths`.
    paths: HashMap<String, PathRoutes>,
    pub(crate) models: ModelTable,
    pub(crate) tensors: TensorRoutes,
    /// Paths of engines, which also get the requests below them. Longest first.
    engine_paths: Vec<String>,
    /// Values of `--health-paths` that no route has.
    pub(crate) health_paths: Vec<String>,
    /// These tables have no hosts, pipelines or revisions.
    hosts: HashMap<Arc<str>, Self>,
    /// Pipelines that accept requests, starting with the oldest.
    pipelines: Vec<Arc<PipelineSpec>>,
    /// Metrics of all revisions in the topology, including those that accept no further requests.
    pub(crate) revisions: MetricsByRevision,
}

impl RouteTable {
    /// Creates the routes of all deployments that accept requests. If two pipelines have the same path, the
    /// older deployment gets it. `previous`: the routes of the previous topology.
    pub(crate) fn new(topology: &Topology, previous: &Self, families: &Arc<RevisionFamilies>) -> Self {
        let revisions = OwnedMetrics::of_topology(topology, &previous.revisions, families);
        let accepts_requests = |deployment: &&Deployment| deployment.phase.accepts_requests();
        let mut deployments: Vec<_> = topology.deployments.iter().filter(accepts_requests).collect();
        deployments.sort_by_key(|deployment| deployment.revision);
        let mut by_host: HashMap<Option<Arc<str>>, Vec<WeightedRoute>> = HashMap::new();
        let mut protected: HashMap<_, Vec<&PipelineSpec>> = HashMap::new();
        for Deployment { spec, .. } in deployments.iter().filter(|it| it.spec.keys.is_required()) {
            protected.entry(&spec.name).or_default().push(spec);
        }
        for deployment in &deployments {
            let header = canary_header(deployment);
            let Some(revision) = revisions.get(&deployment.revision) else {
                continue;
            };
            let protected = protected
                .get(&deployment.spec.name)
                .map_or(&[][..], Vec::as_slice);
            for route in routes_of(deployment, &revision.metrics, protected) {
                let weighted = WeightedRoute {
                    route: Arc::new(route),
                    weight: deployment.weight,
                    header: header.clone(),
                };
                let host = weighted.route.host().map(Arc::from);
                by_host.entry(host).or_default().push(weighted);
            }
        }
        let mut table = Self::of_routes(by_host.remove(&None).unwrap_or_default());
        for (host, routes) in by_host {
            let of_host = Self::of_routes(routes);
            table.tensors.include_limits_of(&of_host.tensors);
            table.hosts.extend(host.map(|name| (name, of_host)));
        }
        // While one revision replaces another, the OpenAPI document is that of the older one.
        let mut names = HashSet::new();
        let oldest = deployments.iter().filter(|it| names.insert(&it.spec.name));
        table.pipelines = oldest.map(|it| it.spec.clone()).collect();
        table.revisions = revisions;
        table
    }

    /// Creates the table of routes that have the same host, or none.
    fn of_routes(routes: Vec<WeightedRoute>) -> Self {
        let mut paths: HashMap<String, PathRoutes> = HashMap::new();
        let mut with_models = Vec::new();
        let mut tensors = TensorRoutes::default();
        for weighted in routes {
            tensors.add(&weighted);
            match weighted.route.model {
                Some(_) => with_models.push(weighted),
                None => paths
                    .entry(weighted.route.path.clone())
                    .or_default()
                    .add(weighted),
            }
        }
        let models = ModelTable::new(with_models, &mut paths);
        let routes = paths
            .values()
            .chain(models.path_routes())
            .flat_map(PathRoutes::routes);
        let engines: HashSet<_> = routes
            .filter(|route| route.is_engine())
            .map(|route| &route.path)
            .collect();
        let mut engine_paths: Vec<_> = engines.into_iter().cloned().collect();
        engine_paths.sort_by_key(|path| std::cmp::Reverse(path.len()));
        Self {
            paths,
            models,
            tensors,
            engine_paths,
            ..Self::default()
        }
    }

    /// Takes these paths from the engines above them. A route with the same path keeps it, because it may have clients.
    pub(super) fn with_health_paths(mut self, paths: &[String], previous: &Self) -> Self {
        self.add_health_paths(paths, Some(previous));
        for (name, table) in &mut self.hosts {
            table.add_health_paths(paths, previous.hosts.get(name));
        }
        self
    }

    fn add_health_paths(&mut self, paths: &[String], previous: Option<&Self>) {
        for path in paths {
            let has_route = |table: &Self| {
                let mut routes = table.own_path_routes().flat_map(PathRoutes::routes);
                routes.any(|route| route.path == *path)
            };
            if !has_route(self) {
                self.paths.entry(path.clone()).or_default();
                self.health_paths.push(path.clone());
            } else if !previous.is_some_and(has_route) {
                tracing::error!(path, "a route hides one of --health-paths: change one of them");
            }
        }
    }

    /// Returns the routes of a path. If there are none, returns those of the engine whose path is the closest parent.
    /// Returns `None` if these have models.
    pub(crate) fn find(&self, path: &str) -> Option<&PathRoutes> {
        let routes = self.paths.get(path).or_else(|| {
            if let Some(target) = self.tensors.owned(path) {
                let routes = self.tensors.find(target.name, target.version).ok();
                return routes.filter(|_| target.call != InferenceCall::Ready);
            }
            let decoded = decode_path(path);
            // As in MOSEC, `/%69nference` is not `/inference`. Engines decode paths, so theirs match in any encoding.
            let exact = self.paths.get(&*decoded).filter(|_| needs_encoding(&decoded));
            exact.or_else(|| {
                let is_parent = |parent: &&String| engine_gets(parent, [path, &decoded]);
                let parent = self.engine_paths.iter().find(is_parent)?;
                let hides_list =
                    parent == "/" && !self.models.by_name.is_empty() && contains_path(MODELS_PATH, path);
                self.paths.get(parent).filter(|_| !hides_list)
            })
        });
        routes.filter(|routes| !routes.is_empty())
    }

    /// Returns the routes with models that may get a request for which [`Self::find`] has none.
    pub(crate) fn candidates(&self, path: &str) -> Option<Candidates> {
        let candidates = self.models.candidates([path, &decode_path(path)]);
        candidates.filter(|_| self.tensors.owned(path).is_none())
    }

    /// Same as [`Self::find`], but includes the routes of a model.
    pub(crate) fn find_model(&self, path: &str, model: Option<&str>) -> Option<PathRoutes> {
        let plain = self.find(path).cloned();
        plain.or_else(|| self.candidates(path)?.find(model).cloned())
    }

    /// Returns the routes that take over the requests of a route.
    pub(super) fn successors(&self, replaced: &Route) -> Option<PathRoutes> {
        let (path, model) = (&replaced.path, replaced.model.as_deref());
        let find = |host: Option<&str>, model: Option<&str>| self.of_host(host)?.find_model(path, model);
        find(replaced.host(), model).or_else(|| {
            // An update may have changed `host`, or added `models`. Earlier requests then have no name, and with one
            // route, they need none.
            let pipeline = self
                .pipelines()
                .find(|spec| spec.name == replaced.pipeline.name)?;
            let mut routes = Vec::from_iter(pipeline.routes.iter().filter(|route| route.path == *path));
            if routes.len() > 1 {
                routes.retain(|route| route.host.as_deref() == replaced.host());
            }
            let [only] = routes[..] else { return None };
            find(
                only.host.as_deref(),
                model.or(only.models.first().map(String::as_str)),
            )
        })
    }

    /// Returns the route with the largest weight of each path and model, sorted by path. A route with several models
    /// is listed once.
    pub(crate) fn main_routes(&self) -> Vec<&Arc<Route>> {
        let mut routes: Vec<_> = self.path_routes().filter_map(PathRoutes::main_route).collect();
        routes.sort_by_key(|&route| (&route.path, route.first_stage, route.index));
        routes.dedup_by_key(|route| (route.first_stage, route.index));
        routes
    }

    pub(crate) fn routes(&self) -> impl Iterator<Item = &Arc<Route>> {
        self.path_routes().flat_map(PathRoutes::routes)
    }

    fn path_routes(&self) -> impl Iterator<Item = &PathRoutes> {
        self.tables().flat_map(Self::own_path_routes)
    }

    fn own_path_routes(&self) -> impl Iterator<Item = &PathRoutes> {
        self.paths.values().chain(self.models.path_routes())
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
            let successors = self.successors(route).unwrap_or_default();
            successors
                .routes()
                .any(|successor| successor.pipeline.name == route.pipeline.name)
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
