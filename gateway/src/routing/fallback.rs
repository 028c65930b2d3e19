//! Finds out whether a revision can take its share of the requests, and moves them if a new one has no ready replica.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use mosec_types::{StageKey, Topology};
use tokio::time::Instant;

use super::Router;
use super::route::Route;
use super::weighted::RouteLoad;

/// Time for which requests may stay in the queue of such a revision.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

impl Router {
    /// Returns whether each stage and callee of a route has a ready replica now. Unlike health checks, this has no grace period.
    pub(crate) fn can_serve(&self, route: &Route) -> bool {
        let is_unready = |&stage| {
            let key = StageKey {
                stage,
                ..route.first_stage
            };
            self.unready_stages.contains(key, Duration::ZERO, Instant::now())
        };
        let first = self.dispatchers.dispatcher(route.first_stage);
        first.is_some_and(|it| it.has_open_window()) && !route.needed_stages.iter().skip(1).any(is_unready)
    }

    pub(super) fn load_of(&self, route: &Route) -> RouteLoad {
        let first = self.dispatchers.dispatcher(route.first_stage);
        let Some(first) = first.filter(|_| self.can_serve(route)) else {
            return RouteLoad::Unavailable;
        };
        // With several stages, the first one says little about the narrowest.
        if route.needed_stages.len() == 1 && first.free_credits() > 0 {
            RouteLoad::Free
        } else {
            RouteLoad::Busy(first.unfinished())
        }
    }

    /// Moves the requests that were queued before the loss of the replicas, until this future is dropped.
    pub(super) async fn move_queued_requests(&self, topology: &Topology) -> Infallible {
        let unfinished = topology
            .deployments
            .iter()
            .filter(|it| it.phase.is_rollout() && it.phase.accepts_requests());
        let revisions = BTreeSet::from_iter(unfinished.map(|it| it.revision));
        if revisions.is_empty() {
            std::future::pending::<()>().await;
        }
        let table = self.routes.load_full();
        let mut stages = table.first_stages();
        stages.retain(|stage, _| revisions.contains(&stage.revision));
        loop {
            for (&stage, route) in &stages {
                if let (Some(dispatcher), Some(routes)) =
                    (self.dispatchers.dispatcher(stage), table.successors(route))
                {
                    dispatcher.set_fallback(routes.fallback(route, |it| self.can_serve(it)).is_some());
                }
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}
