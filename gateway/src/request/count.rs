//! Hot path. Counts each request in the metrics by its result.

use std::sync::Arc;

use hyper::HeaderMap;
use mosec_types::{ErrorCode, RequestId};
use tokio::time::Instant;

use crate::access_log;
use crate::http::errors::{ErrorFormat, RequestError};
use crate::http::reply::Reply;
use crate::routing::route::Route;
use crate::shared::Shared;

/// Counts a request in the metrics exactly once. If the guard is dropped before that, it counts the request
/// as one whose client disconnected.
pub(super) struct CountGuard {
    pub(super) route: Arc<Route>,
    /// Whether the request waits for the start of its pipeline, which says nothing about its revision.
    pub(super) is_held: bool,
    is_armed: bool,
}

impl CountGuard {
    pub(super) fn new(route: Arc<Route>) -> Self {
        Self {
            route,
            is_held: false,
            is_armed: true,
        }
    }

    /// Counts the request by `head_status` in MOSEC's metric, and by `result_status` in that of the gateway.
    pub(super) fn count(mut self, head_status: u16, result_status: u16) {
        if std::mem::take(&mut self.is_armed) {
            self.count_result(result_status);
            self.route.metrics.count_response(self.route.index, head_status);
        }
    }

    /// The access log gets the same status and revision as the metric of the gateway.
    #[inline]
    fn count_result(&self, status: u16) {
        self.route.metrics.count_request(self.route.index, status);
        access_log::record(|line| {
            (line.counted_status, line.route) = (Some(status), Some(self.route.names()))
        });
    }

    /// Logs and counts an error, and creates its reply. If the client has exceeded its own limit, the request is not
    /// counted, because a single client could then cause alerts about the service.
    #[cold]
    pub(super) fn fail(
        mut self,
        shared: &Shared,
        id: RequestId,
        headers: &HeaderMap,
        error: RequestError,
    ) -> Reply {
        shared.failure_log.write(id, &self.route, error.code);
        self.is_armed &= error.code != ErrorCode::UploadLimit;
        let reply = error.into_reply(ErrorFormat::of(&self.route, headers), &self.route, &shared.config);
        let status = reply.response.status().as_u16();
        self.count(status, status);
        reply
    }

    /// Drops the guard without counting the request.
    pub(super) fn disarm(mut self) {
        self.is_armed = false;
    }
}

impl Drop for CountGuard {
    fn drop(&mut self) {
        if self.is_armed {
            // MOSEC's metric does not count cancelled requests.
            self.count_result(ErrorCode::Cancelled.http_status());
            // A client cancels its call at the deadline, often just before the gateway would.
            let route = &self.route;
            if let Some(deadline) = route.client_deadline.filter(|_| !self.is_held) {
                let waited = (Instant::now() + route.timeout).saturating_duration_since(deadline);
                route.metrics.traffic.record_abandoned(&route.pipeline, waited);
            }
        }
    }
}
