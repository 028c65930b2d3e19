//! Hot path. Finds the route of a request in the current topology, and the dispatcher of its first stage.

mod fallback;
pub(crate) mod models;
mod readiness;
pub(crate) mod route;
pub(crate) mod sessions;
pub(crate) mod table;
pub(crate) mod tensors;
pub(crate) mod topology;
pub(crate) mod weighted;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use arc_swap::ArcSwap;
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method};
use mosec_dispatch::Registry;
use mosec_dispatch::prefix::Prefixes;
use mosec_types::{ErrorCode, Revision, StageIndex, StageKey};
use tokio::time::Instant;

use self::readiness::UnreadyStages;
use self::route::{Route, stage_name};
use self::sessions::SessionNodes;
use self::table::RouteTable;
use self::weighted::PathRoutes;
use crate::metrics::revision::RevisionFamilies;
use crate::on_demand::Gates;

/// The current routes and their dispatchers. [`topology`] updates them.
pub(crate) struct Router {
    pub(crate) routes: ArcSwap<RouteTable>,
    /// The same table, or an empty one if a route has a host. Only requests that find no route here look at their host,
    /// so clusters without hosts do not pay for them.
    by_path_alone: ArcSwap<RouteTable>,
    /// Whether the gateway has a topology, from the control plane or from an earlier run. The topology may
    /// have no pipelines.
    pub(crate) has_topology: AtomicBool,
    /// Whether a route of any revision has `jobs`.
    pub(crate) has_jobs: AtomicBool,
    pub(crate) dispatchers: Registry,
    pub(crate) gates: Gates,
    pub(crate) unready_stages: UnreadyStages,
    pub(crate) session_nodes: SessionNodes,
    pub(crate) prefixes: Prefixes,
    families: Arc<RevisionFamilies>,
    replica_grace: Duration,
    health_paths: Vec<String>,
}

impl Router {
    pub(crate) fn new(
        dispatchers: Registry,
        gates: Gates,
        families: Arc<RevisionFamilies>,
        replica_grace: Duration,
        health_paths: Vec<String>,
    ) -> Self {
        Self {
            routes: ArcSwap::default(),
            by_path_alone: ArcSwap::default(),
            has_topology: AtomicBool::new(false),
            has_jobs: AtomicBool::new(false),
            dispatchers,
            gates,
            unready_stages: UnreadyStages::default(),
            session_nodes: SessionNodes::default(),
            prefixes: Prefixes::default(),
            families,
            replica_grace,
            health_paths,
        }
    }

    fn set_routes(&self, routes: &Arc<RouteTable>) {
        // In this order, a request that misses the first table finds the second one complete.
        if routes.has_hosts() {
            self.routes.store(routes.clone());
            self.by_path_alone.store(Arc::default());
        } else {
            self.by_path_alone.store(routes.clone());
            self.routes.store(routes.clone());
        }
    }

    /// Selects the route of a request, unless this depends on its host or its model. If several revisions serve the path, each call counts as one request when
    /// their shares are calculated.
    pub(crate) fn select_route(&self, path: &str, headers: &HeaderMap) -> Option<Arc<Route>> {
        self.select_among(self.by_path_alone.load().find(path)?, headers)
    }

    /// Same as [`Self::select_route`], for a request whose host is known.
    pub(crate) fn select_with_host(&self, table: &RouteTable, head: &Parts) -> Option<Arc<Route>> {
        self.select_among(table.for_request(head).find(head.uri.path())?, &head.headers)
    }

    /// Same as [`Self::select_with_host`], but includes the routes of a model.
    pub(crate) fn select_model(&self, head: &Parts, model: Option<&str>) -> Option<Arc<Route>> {
        let routes = self
            .routes
            .load()
            .for_request(head)
            .find_model(head.uri.path(), model)?;
        self.select_among(&routes, &head.headers)
    }

    fn select_among(&self, routes: &PathRoutes, headers: &HeaderMap) -> Option<Arc<Route>> {
        routes.select_next(headers, |it| self.can_serve(it), |it| self.load_of(it))
    }

    /// Returns the route that shares the requests with `route` during a rolling update.
    pub(crate) fn other_in_steps(&self, route: &Route) -> Option<Arc<Route>> {
        let routes = route
            .has_rollout
            .then(|| self.routes.load().successors(route))??;
        routes.other_in_steps(route).cloned()
    }

    /// Selects the new route of a request whose revision was replaced.
    pub(crate) fn select_successor(
        &self,
        replaced: &Route,
        method: &Method,
        headers: &HeaderMap,
    ) -> Result<Arc<Route>, ErrorCode> {
        let routes = self.routes.load();
        let successor = routes
            .successors(replaced)
            .and_then(|found| self.select_among(&found, headers));
        let candidates = || routes.of_host(replaced.host())?.candidates(&replaced.path);
        let successor = successor.ok_or_else(|| match candidates() {
            // The next attempt of the client finds its model, or gets the error for an unknown one.
            Some(_) => ErrorCode::Draining,
            None => ErrorCode::UnknownRoute,
        })?;
        // A key was only checked for one pipeline.
        let is_key_checked = replaced.requires_key && replaced.pipeline.name == successor.pipeline.name;
        let is_accepted = match successor.kind {
            // The check of the handshake replaces that of the method.
            route::RouteKind::WebSockets => replaced.kind == successor.kind,
            _ => successor.accepts(method),
        };
        // The request has not passed the checks of the successor, so the client has to send it again.
        if (successor.requires_key && !is_key_checked) || !is_accepted || successor.unmet_feature.is_some() {
            return Err(ErrorCode::Draining);
        }
        Ok(successor)
    }

    /// Returns the route that replaces `admitted` for the repeat of a job. See [`PathRoutes::select_for_repeat`].
    pub(crate) fn select_for_repeat(
        &self,
        admitted: &Route,
        headers: &HeaderMap,
        failed: Revision,
        working: Option<Revision>,
    ) -> Option<Arc<Route>> {
        let routes = self.routes.load().successors(admitted)?;
        let stage = routes.select_for_repeat(headers, failed, working)?.first_stage;
        let mut checked = self.revisions_of(admitted).into_iter();
        checked.find(|it| it.first_stage == stage && it.accepts(&Method::POST) && self.can_serve(it))
    }

    /// Returns the same route in all revisions for which a request needs no further checks.
    pub(crate) fn revisions_of(&self, route: &Route) -> Vec<Arc<Route>> {
        let all = self.routes.load().successors(route).unwrap_or_default();
        let is_checked = |other: &&Arc<Route>| {
            other.pipeline.name == route.pipeline.name
                && (route.requires_key || !other.requires_key)
                && other.unmet_feature.is_none()
        };
        all.routes().filter(is_checked).cloned().collect()
    }

    /// Returns an error if the request would be rejected after its body has arrived.
    pub(crate) fn check_admission(
        &self,
        route: &Route,
        origin: &mosec_dispatch::QueueClass,
    ) -> Result<(), ErrorCode> {
        let dispatcher = self.dispatchers.dispatcher(route.first_stage);
        match dispatcher.and_then(|dispatcher| dispatcher.check_admission(origin)) {
            // Without a dispatcher, or if it is draining, the revision may have a successor when the body has arrived.
            None | Some(ErrorCode::Draining) => Ok(()),
            Some(code) => Err(code),
        }
    }

    /// Returns the name of the first stage or callee of the route without a ready worker. Requests on this route fail with 503.
    pub(crate) fn unready_stage<'r>(&self, route: &'r Route) -> Option<&'r str> {
        let stages = &route.needed_stages;
        let unready = stages.iter().find(|&&stage| !self.is_ready(route, stage))?;
        Some(stage_name(&route.pipeline, *unready))
    }

    fn is_ready(&self, route: &Route, stage: StageIndex) -> bool {
        let stage = StageKey {
            revision: route.first_stage.revision,
            stage,
        };
        let is_reported = || {
            self.unready_stages
                .contains(stage, self.replica_grace, Instant::now())
        };
        match self.dispatchers.dispatcher(stage) {
            // Only the control plane knows whether a stopped pipeline can start.
            Some(_) if route.pipeline.idle_timeout.is_some() && is_reported() => false,
            // The dispatcher of a first stage has more recent information than the control plane.
            Some(dispatcher) => dispatcher.has_replica(),
            None => !is_reported(),
        }
    }
}
