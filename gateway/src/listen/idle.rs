//! Detects connections that have had no request for too long.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::config::Config;
use crate::limits::quota::Permit;

/// Whether a connection has requests in progress, and since when it has had none.
pub(super) struct IdleWatch(Mutex<IdleState>);

struct IdleState {
    active_requests: usize,
    had_requests: bool,
    /// When the last response started, or when the connection was opened.
    idle_since: Instant,
    /// Permit of a request through a proxy that has become a WebSocket. It is released with the connection.
    upgraded_request: Option<Permit>,
}

impl IdleWatch {
    pub(super) fn new() -> Self {
        Self(Mutex::new(IdleState {
            active_requests: 0,
            had_requests: false,
            idle_since: Instant::now(),
            upgraded_request: None,
        }))
    }

    /// Waits until the connection has been idle for too long. Returns whether it ever had a request.
    pub(super) async fn wait_until_idle(&self, config: &Config) -> bool {
        loop {
            let now = Instant::now();
            // This loop checks the state periodically, so that requests do not need a timer.
            let (deadline, had_requests) = {
                let state = self.0.lock();
                match (state.active_requests, state.had_requests) {
                    (0, false) => (state.idle_since + config.head_timeout, false),
                    (0, true) => (state.idle_since + config.idle_timeout, true),
                    _ => (now + config.idle_timeout, true),
                }
            };
            if deadline <= now {
                return had_requests;
            }
            // Check again after the idle timeout at the latest, because a request may have started and ended by then.
            tokio::time::sleep_until(deadline.min(now + config.idle_timeout)).await;
        }
    }
}

/// Guard for a request until its response starts.
pub(super) struct ActiveRequest(Arc<IdleWatch>);

impl ActiveRequest {
    pub(super) fn new(idle: &Arc<IdleWatch>) -> Self {
        let mut state = idle.0.lock();
        state.active_requests += 1;
        state.had_requests = true;
        drop(state);
        Self(idle.clone())
    }

    /// Keeps the permit of the request until its connection is closed.
    pub(super) fn keep_until_closed(&self, permit: Option<Permit>) {
        self.0.0.lock().upgraded_request = permit;
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        state.active_requests -= 1;
        state.idle_since = Instant::now();
    }
}
