//! Finds the cause if the deadline of a request has expired.

use mosec_types::{ErrorCode, RequestId};

use crate::http::errors::RequestError;
use crate::routing::Router;
use crate::routing::route::Route;

/// Returns the error of an expired request. `is_unsent`: whether the caller knows that no replica has it.
#[cold]
pub(super) fn to_error(router: &Router, route: &Route, id: RequestId, is_unsent: bool) -> RequestError {
    let dispatcher = router.dispatchers.dispatcher(route.first_stage);
    let expired_in_queue = is_unsent || dispatcher.is_some_and(|dispatcher| dispatcher.is_queued(id));
    // The request has waited for a start. Clients repeat it after this error, so it must be safe to do so.
    if router.unready_stage(route).is_some() && (expired_in_queue || !route.has_at_most_once_stage()) {
        return ErrorCode::NoReplica.into();
    }
    RequestError {
        expired_in_queue,
        ..ErrorCode::DeadlineExceeded.into()
    }
}
