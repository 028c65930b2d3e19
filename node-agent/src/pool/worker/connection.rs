//! Hot path. Gives each request a connection to the process, if the worker has connections instead of batches (ADR 21).

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mosec_dispatch::retry::FailureCause;
use mosec_dispatch::{Payload, Request, pin};
use mosec_shm_ring::ITEM_KEY_NAME;
use mosec_types::{ErrorCode, StageSpec};
use tokio::time::{Instant, timeout};

use super::added_header::add_header;
use super::batch::{BatchPlace, QueuedRequest};
use super::engine::{Engine, Input};
use super::response_ends::ResponseEnds;
use super::{Worker, open_sessions};
use crate::pool::Pool;
use mosec_failures::outliers::ResultKind;

/// Time for which a request stays with a Python worker that has closed its connection without a response. The process is
/// probably ending, and the way in which it ends decides where the request runs again.
const WORKER_EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The same time for an engine, unless it proves to be healthy. Three failed health checks and its stop take 18 s.
const ENGINE_EXIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Age at which an open WebSocket counts for its replica. The trial after a failure could otherwise take hours.
const WEBSOCKET_TRIAL: Duration = Duration::from_secs(2);

impl Pool {
    fn has_ranks(&self) -> bool {
        self.spec
            .stage(self.stage.stage)
            .is_some_and(|stage| stage.nodes().is_some())
    }

    pub(super) fn has_websockets(&self) -> bool {
        self.spec
            .stage(self.stage.stage)
            .is_some_and(StageSpec::is_websocket_worker)
    }
}

impl Worker {
    /// Connects a request with the process. When the connection has ended, responds or returns the request to its owner.
    pub(super) async fn run_connection(
        self: Arc<Self>,
        engine: Engine,
        pool: Arc<Pool>,
        number: u64,
        item: usize,
    ) {
        let started = Instant::now();
        let (failure, response) = match self.connect(&engine, &pool, number, item).await {
            Ok(response) => (
                response
                    .as_ref()
                    .filter(|it| it.is_missing())
                    .map(|_| FailureCause::Worker),
                response,
            ),
            Err(error) => {
                // Other errors, such as too many open files, say nothing about the process.
                let is_refused = matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound);
                if is_refused && !self.refused.is_cancelled() {
                    tracing::warn!(stage = %pool.stage, replica = %self.replica, address = %engine.address.text, %error, "cannot connect to a replica");
                    pool.remove_worker(&self);
                    self.refused.cancel();
                } else {
                    tracing::debug!(replica = %self.replica, %error, "a connection to a replica has failed");
                }
                (Some(FailureCause::Rejected), None)
            }
        };
        if failure == Some(FailureCause::Worker) {
            let wait = async {
                match pool.health_path() {
                    // An engine may also close connections for other reasons.
                    Some(path) => _ = timeout(ENGINE_EXIT_TIMEOUT, engine.wait_until_healthy(path)).await,
                    None => tokio::time::sleep(WORKER_EXIT_TIMEOUT).await,
                }
            };
            let mut is_paused = self.is_paused.subscribe();
            tokio::select! {
                () = self.ended.cancelled() => {}
                () = wait => {}
                // The silent node explains the failure, and another replica works.
                _ = is_paused.wait_for(|&is_paused| is_paused) => {}
            }
        }
        // If the process has ended, the pool has already taken the request back.
        let Some((queued, place)) = self.take_request(number, item) else {
            return;
        };
        if let Some(response) = response {
            place.record_response(&queued.request, response.status(), started);
            self.adapt_concurrency(&pool, &response, started);
        }
        // The WebSockets that end first are not like those that use the places.
        if !pool.has_websockets() && pool.record_batch_time(started.elapsed(), queued.owner.link_time(), 0) {
            pool.publish_window();
        }
        if failure.is_none() {
            pool.record_result(queued.request.stream.has_started());
        }
        match failure {
            None => queued
                .request
                .respond(ErrorCode::Ok, Payload::Bytes(Bytes::new())),
            // Its owner could send it to the last ready replica.
            Some(cause) if place.is_suspect() && self.refused.is_cancelled() => {
                pool.add_suspects(vec![queued], cause)
            }
            Some(cause) => queued.owner.return_requests(vec![queued.request], cause),
        }
    }

    /// Gives a request its tunnel, and waits until the tunnel is closed. Returns `None` if the worker no longer has it.
    async fn connect(
        &self,
        engine: &Engine,
        pool: &Arc<Pool>,
        number: u64,
        item: usize,
    ) -> io::Result<Option<ResponseEnds>> {
        let input = self.with_request(number, item, |request, _| Input {
            flags: pool.item_flags(request.route)
                | (u32::from(request.has_trusted_key_name()) * ITEM_KEY_NAME),
            payload: request.payload.clone(),
        });
        let input = if pool.has_engines() { None } else { input };
        let filter = |stream| match pool.health_path() {
            Some(path) if pool.has_ranks() => engine.clone().withhold_crash(stream, path.into()),
            _ => stream,
        };
        let (tunnel, mut closed) = engine.connect_through(input, filter).await?;
        let connected = self.with_request(number, item, |request, _| {
            let caller = pool.has_calls().then(|| {
                pool.callers
                    .begin(request, &pool.spec, (!pool.has_websockets()).then(Instant::now))
            });
            let mut tunnel = match pool.health_path() {
                Some(path) if request.asks_for_crash_check() => {
                    engine.clone().report_crash(tunnel, path.into())
                }
                _ => tunnel,
            };
            if let Some(sessions) = self.sessions.get() {
                tunnel = open_sessions::watch(tunnel, sessions);
            }
            if request.asks_for_replica() {
                let owner = self.owner.get().map(ToString::to_string);
                let replica = owner.or_else(|| Some(self.replica.0.to_string()));
                tunnel = add_header(tunnel, pin::RESPONSE_HEADER, |_| std::future::ready(replica));
            }
            (request.connect(tunnel, Instant::now()), caller)
        });
        let Some((first_byte, _caller)) = connected else {
            return Ok(None);
        };
        // The window of the node does not include this worker.
        if self.owner.get().is_some() && self.leaving_since.lock().is_some() {
            self.return_credits();
        }
        tokio::select! {
            biased;
            () = first_byte.cancelled() => {}
            response = &mut closed => return Ok(response.ok()),
        }
        if let Some(place) = self.with_request(number, item, |request, place| {
            request.release_payload();
            place.clone()
        }) {
            pool.clear_suspect(&place);
            if pool.has_websockets() {
                let place = Arc::downgrade(&{ place });
                if let Ok(response) = timeout(WEBSOCKET_TRIAL, &mut closed).await {
                    return Ok(response.ok());
                }
                if let Some(place) = place.upgrade() {
                    place.record(ResultKind::Success, Duration::ZERO, None, Instant::now());
                }
            }
        }
        Ok(closed.await.ok())
    }

    /// Calls `action` with a request and the place of its batch. Returns `None` if the worker no longer has the request.
    fn with_request<T>(
        &self,
        number: u64,
        item: usize,
        action: impl FnOnce(&mut Request, &Arc<BatchPlace>) -> T,
    ) -> Option<T> {
        let mut state = self.state.lock();
        let batch = state.batches.iter_mut().find(|batch| batch.number == number)?;
        let queued = batch.requests.get_mut(item)?.as_mut()?;
        Some(action(&mut queued.request, &batch.place))
    }

    /// Takes a request from an engine, and removes its batch if no request is left.
    fn take_request(&self, number: u64, item: usize) -> Option<(QueuedRequest, Arc<BatchPlace>)> {
        let (queued, place, _finished) = {
            let mut state = self.state.lock();
            let index = state.batches.iter().position(|batch| batch.number == number)?;
            let batch = &mut state.batches[index];
            let queued = batch.requests[item].take()?;
            let place = batch.place.clone();
            batch.record_connection(queued.queued_at);
            let is_finished = batch.requests.iter().all(Option::is_none);
            let finished = is_finished.then(|| state.batches.remove(index));
            state.response_count += 1;
            (queued, place, finished)
        };
        Some((queued, place))
    }
}
