//! Hot path. Matches the responses of a worker with their requests, and adapts to the duration and size of its batches.

use std::sync::atomic::Ordering;
use std::time::Duration;

use mosec_dispatch::Payload;
use mosec_dispatch::credit;
use mosec_shm_ring::{BatchResponse, ResponseItem, now_micros};
use mosec_types::ErrorCode;
use tokio::time::Instant;

use super::batch::QueuedRequest;
use super::{Worker, WorkerBatches, deadline_micros};
use crate::pool::Pool;

/// Minimum size of the memory that a worker receives with a batch for its responses.
pub(super) const MIN_RESPONSE_BYTES: usize = 4096;
/// Maximum size of this memory. Workers request memory for larger responses when they need it. If each worker kept more,
/// none would be left for others.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// Maximum size of several events of a stream that are sent together. A larger event is sent alone, so that the limits for
/// unread events apply to each one.
const MAX_EVENT_GROUP_BYTES: usize = 32 << 10;

impl Worker {
    /// Handles one response from the ring.
    pub(super) fn on_response(&self, pool: &Pool, response: BatchResponse) {
        // Events are copied before the lock is taken, because they may be large and sending a batch needs the same lock.
        let events: Vec<_> = response
            .items
            .iter()
            .filter(|item| !item.last)
            .map(|item| Payload::Bytes(item.payload.to_bytes()))
            .collect();
        let mut events = events.into_iter();
        let turn_time = Duration::from_nanos(response.worker_nanos);
        let mut results = Vec::with_capacity(response.items.len());
        let mut state = self.state.lock();
        let turn_items = state.turn_items;
        let mut batches = state.batches.iter_mut().enumerate();
        let Some((index, batch)) = batches.find(|(_, batch)| batch.number == response.batch) else {
            tracing::warn!(replica = %self.replica, batch = response.batch, "response for an unknown batch");
            return;
        };
        let place = batch.place.clone();
        let round_trip = batch.sent.elapsed();
        let turns = batch.turns.after(turn_time, turn_items);
        let mut items = response.items.into_iter().peekable();
        while let Some(item) = items.next() {
            let event = if item.last { None } else { events.next() };
            let Some(request) = batch.requests.get_mut(item.item as usize) else {
                tracing::warn!(replica = %self.replica, item = item.item, "response for an unknown item");
                continue;
            };
            let Some(event) = event else {
                if let Some(queued) = request.take() {
                    results.push((queued, item));
                }
                continue;
            };
            let mut bytes = event.len();
            let mut group = vec![event];
            while items
                .next_if(|next| {
                    bytes += next.payload.len();
                    !next.last && next.item == item.item && bytes <= MAX_EVENT_GROUP_BYTES
                })
                .is_some()
            {
                group.extend(events.next());
            }
            // Events are sent while the lock is held, so that they come before the response. Their receivers never wait.
            if let Some(queued) = request
                && pool.send_events(&mut queued.request, group)
            {
                let deadline = deadline_micros(queued.request.deadline, Instant::now(), now_micros());
                self.channel.set_deadline(response.batch, item.item, deadline);
            }
        }
        let is_given_back =
            |item: &ResponseItem| item.code == ErrorCode::Draining.to_wire() && pool.may_retry();
        let given_back: Vec<_> = results.extract_if(.., |(_, item)| is_given_back(item)).collect();
        pool.judge_results(&results, turns.time, batch);
        batch.not_run += given_back.len();
        batch.record_results(&results, round_trip, turns);
        let has_run = batch.kept() > 0;
        let running = state
            .running
            .map_or(round_trip, |running| running.runs_for(now_micros()));
        state.response_count += results.len() as u64;
        let mut finished = None;
        let mut has_new_window = false;
        let is_list = place.is_aside();
        if response.done {
            place.take_back();
            state.batches[index].record_work(round_trip, turns);
            finished = state.batches.remove(index);
            if let Some(batch) = finished
                .as_ref()
                .filter(|batch| state.warm_up.is_none() && batch.kept() > 0)
            {
                let requests = results.iter().map(|(it, _)| &it.request);
                let now = batch.sent + round_trip;
                // Lists and streams say nothing about the time until the first response to another request.
                let is_unknown = is_list || requests.clone().any(|it| it.stream.has_started());
                let time = if is_unknown { Duration::ZERO } else { turns.time };
                state
                    .cutoff
                    .record(time, requests.clone().any(|it| it.deadline <= now), now);
                // A list without results has moved to another worker.
                if !is_list {
                    pool.record_batch(batch.kept(), turns.share);
                    has_new_window = pool.record_shared_end(place.has_jobs, turns.share);
                } else if let Some((last, _)) = results.last() {
                    pool.record_list(batch.kept(), turns.share, last.request.is_live(Instant::now()));
                }
            }
            has_new_window |= self.record_end(&mut state, pool, &results, turns.share, has_run);
        }
        drop(state);
        if let Some(batch) = &finished {
            let time = if is_list { Duration::ZERO } else { turns.share };
            place.record(batch.result_kind, time, batch.affinity, batch.sent + round_trip);
        }
        if has_new_window {
            pool.publish_window();
        }
        for (queued, _) in given_back {
            queued.give_back();
        }
        for (queued, _) in &mut results {
            queued.add_worker_spans(pool.stage.stage, round_trip, running, turns.time);
        }
        pool.deliver(results, &place);
        // A worker that finishes a batch without a response to each request has a defect.
        let without_response = finished.into_iter().flat_map(|batch| batch.requests);
        for queued in without_response.flatten() {
            queued.request.fail(ErrorCode::Internal);
        }
    }

    /// As in [`Cutoff::min_time`](mosec_dispatch::cutoff::Cutoff::min_time).
    pub(crate) fn min_time(&self, now: Instant) -> Option<Duration> {
        self.state.lock().cutoff.min_time(now)
    }

    pub(crate) fn quickest_batch(&self) -> Duration {
        self.state.lock().cutoff.quickest()
    }

    /// Records the end of a batch. `results`: its last results. Returns whether the window has changed.
    fn record_end(
        &self,
        state: &mut WorkerBatches,
        pool: &Pool,
        results: &[(QueuedRequest, ResponseItem)],
        worker_time: Duration,
        has_run: bool,
    ) -> bool {
        let is_successful = results.iter().any(|(_, item)| is_success(item));
        pool.metrics.worker_time.observe(worker_time.as_secs_f64());
        if is_successful {
            self.metrics.record_duration(worker_time);
        }
        if let (Some(longest), Some(running)) = (state.warm_up, state.running) {
            let warm_up = longest.max(running.runs_for(now_micros()));
            state.warm_up = (!is_successful).then_some(warm_up);
            if is_successful {
                *pool.warm_up.lock() = Some(warm_up);
            }
        }
        state.response_bytes = next_response_bytes(state.response_bytes, results);
        // Skipped batches would make an overloaded worker look quick, so that more requests would wait in its ring.
        if has_run {
            state.batch_time.observe(worker_time);
        }
        self.start_running(state, now_micros());
        let mut has_new_window = false;
        if has_run && let Some((first, _)) = results.first() {
            let bytes = results.iter().map(|(queued, _)| queued.request.payload.len());
            has_new_window = pool.record_batch_time(worker_time, first.owner.link_time(), bytes.sum());
        }
        let depth = credit::depth(state.batch_time.mean());
        self.depth.swap(depth, Ordering::Relaxed) != depth || has_new_window
    }
}

/// Returns whether a worker has sent a result, or a response with a status below 400.
fn is_success(item: &ResponseItem) -> bool {
    item.code == ErrorCode::Ok.to_wire()
        || (item.code == ErrorCode::Response.to_wire()
            && matches!(item.payload.prefix(1).to_bytes()[..], [b'2' | b'3']))
}

/// Returns the size of the memory for the responses to the next batch. It is slightly larger than the last responses, and
/// shrinks slowly.
fn next_response_bytes(last: usize, results: &[(QueuedRequest, ResponseItem)]) -> usize {
    let bytes: usize = results.iter().map(|(_, item)| item.payload.len() + 64).sum();
    bytes
        .max(last - last / 8)
        .clamp(MIN_RESPONSE_BYTES, MAX_RESPONSE_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_for_responses_follows_their_size_within_limits() {
        assert_eq!(next_response_bytes(MIN_RESPONSE_BYTES, &[]), MIN_RESPONSE_BYTES);
        assert_eq!(next_response_bytes(8 << 20, &[]), 7 << 20);
        assert_eq!(
            next_response_bytes(600 << 20, &[]),
            MAX_RESPONSE_BYTES,
            "one very large response does not use all memory"
        );
    }
}
