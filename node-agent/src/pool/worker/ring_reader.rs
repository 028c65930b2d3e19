//! Hot path. Reads the responses of workers from their rings.

use std::sync::Arc;

use mosec_shm_ring::{ChannelError, Readable};

use crate::pool::Pool;
use crate::pool::worker::Worker;

/// Reads the responses of a worker until its ring is invalid.
///
/// When this function returns or panics, nothing reads further responses. Therefore, the supervisor ends the worker then.
pub(crate) async fn read_ring(worker: Arc<Worker>, pool: Arc<Pool>) {
    let _ring_failed = worker.ring_failed.clone().drop_guard();
    if let Err(error) = read_responses(&worker, &pool).await {
        tracing::error!(stage = %pool.stage, replica = %worker.replica, error, "cannot read the responses of a worker");
    }
}

async fn read_responses(worker: &Worker, pool: &Pool) -> Result<(), String> {
    let bell = Readable::new(worker.channel.doorbell_fd()).map_err(|error| error.to_string())?;
    loop {
        if handle_responses(worker, pool).map_err(|error| error.to_string())? {
            // Other tasks run before the next responses are read.
            tokio::task::yield_now().await;
        } else if worker.channel.announce_wait() {
            bell.wait().await.map_err(|error| error.to_string())?;
        }
    }
}

/// Reads the last responses of a worker that has ended.
pub(crate) fn drain_ring(worker: &Worker, pool: &Pool) {
    if let Err(error) = handle_responses(worker, pool) {
        tracing::debug!(%error, "cannot read the last responses of an ended worker");
    }
}

/// Handles the responses in the ring. Returns false if there are none.
///
/// Responses before an error are valid and are handled, because requests with a response must not run again.
pub(crate) fn handle_responses(worker: &Worker, pool: &Pool) -> Result<bool, ChannelError> {
    let mut responses = Vec::new();
    let polled = worker.channel.poll_responses(&mut responses);
    let has_responses = !responses.is_empty();
    // A stream may have many small events. Those that have arrived by now are handled together.
    let mut responses = responses.into_iter().peekable();
    while let Some(mut response) = responses.next() {
        if let Some(report) = response.turn {
            worker.on_turn_report(pool, response.batch, report);
            continue;
        }
        while let Some(next) =
            responses.next_if(|next| !response.done && next.turn.is_none() && next.batch == response.batch)
        {
            response.items.extend(next.items);
            response.done = next.done;
            response.worker_nanos = next.worker_nanos;
        }
        worker.on_response(pool, response);
    }
    polled.map(|()| has_responses)
}
