//! The result of one process, which decides how the next one starts.

use std::time::Duration;

use crate::pool::replicas::ReplacementPermit;

/// How a worker process ended.
pub(super) struct RunEnd {
    pub(super) ready_for: Option<Duration>,
    pub(super) error: String,
    /// Ids of the requests that the process was running, separated by commas.
    pub(super) request_ids: Option<String>,
    /// Set if requests wait for the successor, because the process has reached a limit or is broken.
    pub(super) replacement: Option<ReplacementPermit>,
    /// Whether the process has asked for its replacement, for example after a CUDA error.
    pub(super) is_broken: bool,
    /// Set if `preload` may have caused the failure.
    pub(super) suspicion: Option<Suspicion>,
    /// Whether this is a rank that has ended only because of another one.
    pub(super) is_interrupted: bool,
}

impl RunEnd {
    /// The process did not become ready.
    pub(super) fn not_ready(error: impl ToString) -> Self {
        Self {
            ready_for: None,
            error: error.to_string(),
            request_ids: None,
            replacement: None,
            is_broken: false,
            suspicion: None,
            is_interrupted: false,
        }
    }

    /// Adds the request ids after the first line of a message, as workers do in their own lines.
    pub(super) fn with_request_ids(&self, mut message: String) -> String {
        if let Some(ids) = &self.request_ids {
            let end = message.find('\n').unwrap_or(message.len());
            message.insert_str(end, &format!(" request_id={ids}"));
        }
        message
    }
}

/// A failure that `preload` may have caused. The next process of the replica is therefore a new interpreter.
pub(super) enum Suspicion {
    /// Has the error, without secrets.
    FailedStart(String),
    /// The first call of `forward` did not end.
    HungCall,
}

impl Suspicion {
    pub(super) fn failed_start(error: String) -> RunEnd {
        RunEnd {
            suspicion: Some(Self::FailedStart(error.clone())),
            ..RunEnd::not_ready(error)
        }
    }
}
