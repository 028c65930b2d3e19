//! Divides the requests of a path between the revisions of its pipeline.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use mosec_types::Revision;

use super::route::Route;

/// Route of one revision, with the share of requests that it receives.
#[derive(Clone)]
pub(super) struct WeightedRoute {
    pub(super) route: Arc<Route>,
    /// Percentage of the requests.
    pub(super) weight: u32,
    /// Requests with this header always use this route.
    pub(super) header: Option<(HeaderName, HeaderValue)>,
}

/// Says how long a new request of a route would wait.
#[derive(Debug, Clone, Copy)]
pub(super) enum RouteLoad {
    Free,
    /// Has the result of [`Dispatcher::unfinished`](mosec_dispatch::Dispatcher::unfinished).
    Busy(usize),
    Unavailable,
}

/// All routes of one path, or of one model at a path. There are several while one revision replaces another.
#[derive(Clone, Default)]
pub(crate) struct PathRoutes(Vec<WeightedRoute>);

impl PathRoutes {
    /// Adds a route, unless the existing ones belong to another pipeline.
    pub(super) fn add(&mut self, new: WeightedRoute) {
        if self
            .routes()
            .all(|route| route.pipeline.name == new.route.pipeline.name)
        {
            self.0.push(new);
            self.0
                .sort_by_key(|candidate| candidate.route.first_stage.revision);
        }
    }

    /// Adds copies of routes without models, so that their revisions keep their share of the requests for `model`.
    pub(super) fn add_for_model(&mut self, unnamed: &Self, model: &Arc<str>) {
        for mut copy in unnamed.0.iter().cloned() {
            Arc::make_mut(&mut copy.route).model = Some(model.clone());
            self.add(copy);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the routes, starting with the oldest revision.
    pub(crate) fn routes(&self) -> impl Iterator<Item = &Arc<Route>> {
        self.0.iter().map(|candidate| &candidate.route)
    }

    /// Selects the route of the next request. Each pipeline numbers its own, so that other traffic cannot change the shares.
    pub(super) fn select_next(
        &self,
        headers: &HeaderMap,
        can_serve: impl Fn(&Route) -> bool,
        load_of: impl Fn(&Route) -> RouteLoad,
    ) -> Option<Arc<Route>> {
        let request_number = match self.0.as_slice() {
            [oldest, _, ..] => oldest
                .route
                .metrics
                .shared_requests
                .fetch_add(1, Ordering::Relaxed),
            _ => 0,
        };
        let selected = self.select(headers, request_number)?;
        let fallback = self
            .fallback(selected, can_serve)
            .or_else(|| self.overflow(selected, load_of))
            .filter(|_| self.by_header(headers).is_none());
        Some(fallback.unwrap_or(selected).clone())
    }

    /// Returns the route of the serving revision if it can serve and `route` cannot. A canary never exceeds its share.
    pub(super) fn fallback(&self, route: &Route, can_serve: impl Fn(&Route) -> bool) -> Option<&Arc<Route>> {
        let oldest = &self.0.first().filter(|it| it.weight > 0)?.route;
        (oldest.first_stage != route.first_stage && !can_serve(route) && can_serve(oldest)).then_some(oldest)
    }

    /// Returns the other route of a rolling update if a request would wait much less there.
    ///
    /// A revision with thresholds keeps its share, because it could otherwise pass them by being too slow to get requests.
    fn overflow(&self, route: &Route, load_of: impl Fn(&Route) -> RouteLoad) -> Option<&Arc<Route>> {
        let other = self.other_in_steps(route)?;
        let is_judged = route.is_rolling && !route.pipeline.rollout.thresholds.is_empty();
        let is_quicker = match (load_of(route), load_of(other)) {
            (RouteLoad::Free, _) | (_, RouteLoad::Unavailable) => false,
            (RouteLoad::Unavailable, _) | (_, RouteLoad::Free) => true,
            // The weights follow the replicas. The margins keep the shares exact at a low load.
            (RouteLoad::Busy(own), RouteLoad::Busy(others)) => {
                own.saturating_sub(2) * self.weight_of(other) > 2 * (others + 1) * self.weight_of(route)
            }
        };
        // A new revision that refuses each request at once always has room.
        let counts = other.metrics.traffic.counts();
        let only_fails = other.is_rolling && counts.errors > 0 && counts.errors >= counts.requests;
        (!is_judged && is_quicker && !only_fails).then_some(other)
    }

    fn weight_of(&self, route: &Route) -> usize {
        let found = self.0.iter().find(|it| it.route.first_stage == route.first_stage);
        found.map_or(0, |it| it.weight as usize)
    }

    /// Returns the route that shares the requests with `route` while one revision replaces the other in steps.
    pub(super) fn other_in_steps(&self, route: &Route) -> Option<&Arc<Route>> {
        let [old, new] = self.0.as_slice() else {
            return None;
        };
        let other = if old.route.first_stage == route.first_stage {
            new
        } else {
            old
        };
        (new.route.is_rolling && old.weight > 0).then_some(&other.route)
    }

    /// Selects the route for a job that has failed in the revision `failed`, unless its headers select one.
    ///
    /// This is the oldest revision. If the job has failed there, it is `working`, in which another job has succeeded.
    pub(super) fn select_for_repeat(
        &self,
        headers: &HeaderMap,
        failed: Revision,
        working: Option<Revision>,
    ) -> Option<&Arc<Route>> {
        if self.by_header(headers).is_some() {
            return None;
        }
        let mut routes = self.0.iter().filter(|it| it.weight > 0).map(|it| &it.route);
        let oldest = routes.next()?;
        let newer = routes
            .find(|it| oldest.first_stage.revision == failed && Some(it.first_stage.revision) == working);
        newer.or(Some(oldest))
    }

    /// Returns whether a header with this name can select a revision.
    pub(crate) fn selects_by(&self, name: &HeaderName) -> bool {
        self.0
            .iter()
            .any(|it| it.header.as_ref().is_some_and(|(own, _)| own == name))
    }

    fn by_header(&self, headers: &HeaderMap) -> Option<&WeightedRoute> {
        self.0.iter().find(|candidate| {
            let header = candidate.header.as_ref();
            header.is_some_and(|(name, value)| headers.get_all(name).iter().any(|found| found == value))
        })
    }

    /// Selects the route of a request by its headers or by the weights.
    ///
    /// `request_number` must increase by one with each request. The shares are then exact for every 100 requests.
    pub(crate) fn select(&self, headers: &HeaderMap, request_number: u64) -> Option<&Arc<Route>> {
        let candidates = &self.0;
        if let [only] = candidates.as_slice() {
            return Some(&only.route);
        }
        if let Some(candidate) = self.by_header(headers) {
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
