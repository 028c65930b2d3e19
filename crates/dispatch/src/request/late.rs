//! Reports a response that comes too late to the queues in which its request has waited.
//!
//! A queue cannot see this by itself: a stage may start every request, and finish none in time.

use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Duration;

use mosec_types::{ErrorCode, RequestId};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::io::InspectReader;

use super::tunnel_response::TunnelResponse;
use super::{Request, Tunnel};

/// A request that was lost after it had left a queue.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Late {
    pub(crate) wait: Wait,
    pub(crate) lost: Instant,
    /// Whether its response had begun, so that its client may have stopped reading on purpose.
    pub(crate) is_cut_off: bool,
}

/// The stay of a request in one queue.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wait {
    pub(crate) request: RequestId,
    /// Earlier than `queued` for a call.
    pub(crate) began: Instant,
    pub(crate) queued: Instant,
    pub(crate) left: Instant,
}

impl Wait {
    pub(crate) fn age_at_start(self) -> Duration {
        self.left - self.began
    }
}

/// The queues that want to know whether a request is late.
#[derive(Debug, Clone, Default)]
pub(super) struct Watchers {
    queues: Vec<(Sender<Late>, Wait)>,
    response: Option<Arc<Mutex<TunnelResponse>>>,
}

impl Watchers {
    pub(super) fn follow(&mut self, tunnel: Tunnel) -> Tunnel {
        let response = self.response.insert(Arc::default()).clone();
        Box::new(InspectReader::new(tunnel, move |data: &[u8]| {
            response.lock().add(data)
        }))
    }
}

impl Request {
    /// Reports to `queue` if the request ends too late.
    pub(crate) fn watch(&mut self, queue: Sender<Late>, wait: Wait) {
        let watchers = self.stream.watchers.get_or_insert_default();
        watchers.queues.push((queue, wait));
    }

    /// Called before the response with this code is sent.
    #[cold]
    pub(super) fn report_if_late(&self, watchers: &Watchers, code: ErrorCode) {
        let now = Instant::now();
        let is_late = match &watchers.response {
            _ if matches!(code, ErrorCode::DeadlineExceeded | ErrorCode::Cancelled) => true,
            Some(response) => code.is_ok() && !response.lock().is_complete(),
            None => !self.is_live(now),
        };
        if !is_late {
            return;
        }
        for (queue, wait) in &watchers.queues {
            // This fails if the stage was removed.
            let _ = queue.send(Late {
                wait: *wait,
                lost: now,
                is_cut_off: self.stream.has_started(),
            });
        }
    }
}
