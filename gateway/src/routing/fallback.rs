//! Finds out whether a revision can take its share of the requests, and moves them if a new one has no ready replica.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use mosec_types::{StageKey, Topology};
use tokio::time::Instant;

use super::Router;
use super::route::Route;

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

    /// Returns whether a request could be sent now. A route with several stages counts as free while it can serve,
    /// because its first stage says little about its narrowest.
    pub(super) fn has_room(&self, route: &Route) -> bool {
        let has_credit = || {
            let first = self.dispatchers.dispatcher(route.first_stage);
            first.is_some_and(|it| it.free_credits() > 0)
        };
        self.can_serve(route) && (route.needed_stages.len() > 1 || has_credit())
    }

    /// Moves the requests that were queued before the loss of the replicas, until this future is dropped.
    pub(super) async fn move_queued_requests(&self, topology: &Topology) -> Infallible {
        let unfinished = topology
            .deployments
            .iter()
            .filter(|it| it.phase.is_rollout() && it.phase.accepts_requests());
        let revisions = BTreeSet::from_iter(unfinished.map(|it| it.revision));
        if revisions.is_empty() {
            return std::future::pending().await;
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
