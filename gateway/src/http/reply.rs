//! The end of a request in the gateway: a response, and the cause if the request has failed.

use mosec_types::ErrorCode;

use super::response::HttpResponse;
use crate::keys::Rejection;

pub(crate) struct Reply {
    pub(crate) response: HttpResponse,
    /// `None` if the status says all that is known, as for an unknown path or a worker's `HTTPError`.
    pub(crate) failure: Option<Failure>,
}

/// The cause of an error, for senders that act on it. A job learns from it whether to try again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failure {
    Key(Rejection),
    /// An engine has responded with 500, and then failed a health check.
    DeadEngine,
    /// A step has failed that ran a job together with other requests.
    SharedStep,
    Error {
        code: ErrorCode,
        /// Whether an earlier stage, a caller or an engine may have processed the request.
        may_have_run: bool,
    },
}

impl Reply {
    pub(crate) fn failed(response: HttpResponse, failure: Failure) -> Self {
        Self {
            response,
            failure: Some(failure),
        }
    }
}

impl From<HttpResponse> for Reply {
    fn from(response: HttpResponse) -> Self {
        Self {
            response,
            failure: None,
        }
    }
}
