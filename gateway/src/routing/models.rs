//! The routes that the name of a model selects (ADR 48).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use mosec_types::spec::contains_path;

use super::route::Route;
use super::weighted::{PathRoutes, WeightedRoute};

/// Returns whether the engine at `parent` gets a path. `forms`: the path, and the same path decoded.
pub(super) fn engine_gets(parent: &str, forms: [&str; 2]) -> bool {
    if parent == "/" {
        let is_page = |path: &&str| {
            *path == "/metrics" || contains_path("/openapi", path) || contains_path("/mosec", path)
        };
        return !forms.iter().any(is_page);
    }
    forms.iter().any(|path| contains_path(parent, path))
}

/// All routes with models in a topology.
#[derive(Default)]
pub(crate) struct ModelTable {
    /// Each path comes before its parents.
    paths: Vec<Arc<SharedPath>>,
    /// The main route of each path of a model.
    pub(crate) by_name: BTreeMap<Arc<str>, Vec<Arc<Route>>>,
}

impl ModelTable {
    /// Creates the table from the `routes` with models. Leaves an empty entry in `plain` for each of their paths.
    pub(super) fn new(routes: Vec<WeightedRoute>, plain: &mut HashMap<String, PathRoutes>) -> Self {
        let mut by_path: BTreeMap<String, HashMap<Arc<str>, PathRoutes>> = BTreeMap::new();
        for weighted in routes {
            let names = by_path.entry(weighted.route.path.clone()).or_default();
            names
                .entry(weighted.route.model.clone().unwrap_or_default())
                .or_default()
                .add(weighted);
        }
        let mut table = Self::default();
        for (path, named) in by_path.into_iter().rev() {
            let unnamed = plain.insert(path.clone(), PathRoutes::default());
            let shared = SharedPath::new(path, named, unnamed.unwrap_or_default());
            for (name, routes) in &shared.named {
                table
                    .by_name
                    .entry(name.clone())
                    .or_default()
                    .extend(routes.main_route().cloned());
            }
            table.paths.push(Arc::new(shared));
        }
        table
    }

    pub(super) fn path_routes(&self) -> impl Iterator<Item = &PathRoutes> {
        self.paths.iter().flat_map(|shared| shared.path_routes())
    }

    /// Returns the routes that may get a request. `forms`: its path, and the same path decoded.
    pub(super) fn candidates(&self, forms: [&str; 2]) -> Option<Candidates> {
        let matches = self.paths.iter().filter_map(|shared| {
            let is_exact = forms.contains(&shared.path.as_str());
            let is_below = shared.has_engine && engine_gets(&shared.path, forms);
            (is_exact || is_below).then(|| Match {
                shared: shared.clone(),
                is_exact,
            })
        });
        let matches: Vec<_> = matches.collect();
        (!matches.is_empty()).then_some(Candidates(matches))
    }
}

/// A path whose routes have models.
struct SharedPath {
    path: String,
    named: HashMap<Arc<str>, PathRoutes>,
    /// Routes without models. They exist during a rollout that adds or removes `models`, and accept any name.
    unnamed: PathRoutes,
    has_engine: bool,
    /// Whether all routes need an API key.
    requires_key: bool,
    /// The largest limit of a route.
    max_request_bytes: u64,
}

impl SharedPath {
    fn new(path: String, mut named: HashMap<Arc<str>, PathRoutes>, unnamed: PathRoutes) -> Self {
        for (name, routes) in &mut named {
            routes.add_for_model(&unnamed, name);
        }
        let routes = || named.values().chain([&unnamed]).flat_map(PathRoutes::routes);
        let has_engine = routes().any(|route| route.is_engine());
        let requires_key = routes().all(|route| route.requires_key);
        let max_request_bytes = routes()
            .map(|route| route.pipeline.max_request_bytes)
            .fold(0, u64::max);
        Self {
            path,
            named,
            unnamed,
            has_engine,
            requires_key,
            max_request_bytes,
        }
    }

    fn path_routes(&self) -> impl Iterator<Item = &PathRoutes> {
        self.named.values().chain([&self.unnamed])
    }
}

/// The path of a request, or one above it.
struct Match {
    shared: Arc<SharedPath>,
    is_exact: bool,
}

impl Match {
    fn reaches(&self, routes: &PathRoutes) -> bool {
        routes.routes().any(|route| self.is_exact || route.is_engine())
    }
}

/// The routes of a request's path, and the engines above it, starting with the closest.
pub(crate) struct Candidates(Vec<Match>);

impl Candidates {
    pub(crate) fn find(&self, model: Option<&str>) -> Option<&PathRoutes> {
        self.0.iter().find_map(|found| {
            let named = model.and_then(|name| found.shared.named.get(name));
            Some(named.unwrap_or(&found.shared.unnamed)).filter(|routes| found.reaches(routes))
        })
    }

    /// Returns the routes that a name can select, in the same order on all gateways.
    pub(crate) fn routes(&self) -> Vec<Arc<Route>> {
        let names = self.0.iter().flat_map(|found| found.shared.named.keys());
        let selected = names.filter_map(|name| self.find(Some(name)));
        let mut routes = Vec::from_iter(selected.flat_map(PathRoutes::routes).cloned());
        routes.sort_by_key(|route| (route.first_stage, route.model.clone()));
        routes
    }

    pub(crate) fn all_require_a_key(&self) -> bool {
        self.0.iter().all(|found| found.shared.requires_key)
    }

    pub(crate) fn max_request_bytes(&self) -> u64 {
        self.0
            .iter()
            .map(|found| found.shared.max_request_bytes)
            .fold(0, u64::max)
    }

    /// Returns the main routes at the closest path.
    pub(crate) fn closest(&self) -> impl Iterator<Item = &Arc<Route>> {
        let routes = self.0.iter().take(1).flat_map(|found| found.shared.path_routes());
        routes.filter_map(PathRoutes::main_route)
    }
}
