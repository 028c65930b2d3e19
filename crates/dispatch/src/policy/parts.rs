//! Decides how several upstreams fill one batch together (ADR 68). Pure.
//!
//! An upstream sends the requests of an incomplete batch early, as a [`PartialBatch`]. They spend the rest of `max_wait` at the
//! node, where the requests of other upstreams join them.

use std::time::Duration;

use mosec_link::PartialBatch;
use mosec_types::StageSpec;
use mosec_types::spec::{Batching, Delivery};
use tokio::time::Instant;

use super::batch::{self, BatchDecision, BatchLimits, QueueView};
use super::retry::RetryPolicy;

/// A node may send three windows to each upstream for each batch. With more upstreams, this would cost too much.
const MAX_UPSTREAMS: usize = 16;

/// If an idle worker does not wait for more requests, parts save at most the duration of one batch. For shorter batches,
/// this is not worth a frame for each request.
const MIN_BATCH_TIME: Duration = Duration::from_millis(5);

/// Minimum time without parts after a full batch. Under high load, requests arrive in waves with shorter gaps than this.
const MIN_STOP_TIME: Duration = Duration::from_millis(100);

/// Returns whether the workers of a stage get batches of several requests, which survive the failure of a node.
pub fn applies_to(stage: &StageSpec, retries: &RetryPolicy) -> bool {
    let survives =
        retries.delivery == Delivery::Retry && retries.attempts > 1 && !retries.once_later.contains(&true);
    stage.max_batch_size > 1 && stage.max_concurrency.is_none() && stage.affinity.is_none() && survives
}

/// Returns whether a node accepts parts if a stage has this number of upstreams.
pub fn is_offered_to(upstreams: usize) -> bool {
    (2..=MAX_UPSTREAMS).contains(&upstreams)
}

/// Decides whether an upstream sends its oldest requests as a part. `has_other_nodes`: whether several nodes have replicas.
pub(crate) fn decide_part(
    queue: QueueView,
    limits: BatchLimits,
    has_other_nodes: bool,
    now: Instant,
) -> Option<PartialBatch> {
    let oldest = queue.oldest_arrival?;
    let is_window = limits.batching == Batching::Window && !limits.max_wait.is_zero();
    let due = if is_window {
        oldest + limits.max_wait
    } else {
        batch::latest_start(queue, limits, oldest)
    };
    let is_useful = if has_other_nodes {
        // Requests that would start at once must spread over the nodes.
        is_window && due > now
    } else {
        is_window || queue.batch_time.is_none_or(|time| time >= MIN_BATCH_TIME)
    };
    let left = due.saturating_duration_since(now).min(limits.max_wait);
    // This rounds down, so that no request waits too long.
    let wait = left.as_nanos() * u128::from(PartialBatch::MAX_WAIT) / limits.max_wait.as_nanos().max(1);
    is_useful.then_some(PartialBatch {
        wait: wait as u16,
        is_returnable: has_other_nodes,
    })
}

/// Returns when a part that reaches a node at `now` stops waiting for more requests.
pub fn due(part: PartialBatch, limits: BatchLimits, now: Instant) -> Instant {
    now + limits.max_wait.saturating_mul(part.wait.into()) / u32::from(PartialBatch::MAX_WAIT)
}

/// Decides whether a node passes its queue to a worker. `dues`: [`due`] of each request, or `None` if it was not in a part.
pub fn decide_batch(
    requests: usize,
    dues: impl Iterator<Item = Option<Instant>>,
    limits: BatchLimits,
    has_idle_worker: bool,
    now: Instant,
) -> BatchDecision {
    if requests >= limits.max_requests {
        return BatchDecision::Send;
    }
    // `None` is the minimum: such a request has already waited at its upstream.
    let Some(due) = dues.min().flatten() else {
        return BatchDecision::Send;
    };
    match (limits.batching, has_idle_worker) {
        (Batching::Window, false) => BatchDecision::Wait,
        (Batching::Adaptive, true) => BatchDecision::Send,
        _ if due <= now => BatchDecision::Send,
        _ => BatchDecision::WaitUntil(due),
    }
}

/// Stops the parts of an upstream for a while if it can fill batches alone, or if nodes return many of them. Whole
/// batches need fewer frames, and spread over all nodes.
#[derive(Default)]
pub(crate) struct Throttle {
    stopped_until: Option<Instant>,
    sent: Count,
    returned: Count,
}

impl Throttle {
    pub(crate) fn permits(&self, now: Instant) -> bool {
        self.stopped_until.is_none_or(|until| until <= now)
    }

    pub(crate) fn record_batch(&mut self, requests: usize, limits: BatchLimits, now: Instant) {
        if requests >= limits.max_requests {
            self.stopped_until = Some(now + limits.max_wait.max(MIN_STOP_TIME));
        }
    }

    /// `unfinished`: requests in all parts at the node. A few fast clients send many requests, but never fill a batch.
    pub(crate) fn record_part(
        &mut self,
        requests: usize,
        unfinished: usize,
        limits: BatchLimits,
        now: Instant,
    ) {
        let sent = self.sent.add(requests, limits.max_wait, now);
        self.record_batch(sent.min(unfinished), limits, now);
    }

    pub(crate) fn record_return(&mut self, limits: BatchLimits, now: Instant) {
        let returned = self.returned.add(1, limits.max_wait, now);
        if returned >= limits.max_requests {
            self.stopped_until = self.stopped_until.max(Some(now + limits.max_wait));
        }
    }
}

/// The number of requests in the current period.
#[derive(Default)]
struct Count {
    requests: usize,
    until: Option<Instant>,
}

impl Count {
    fn add(&mut self, requests: usize, period: Duration, now: Instant) -> usize {
        if self.until.is_none_or(|until| until <= now) {
            self.requests = 0;
            self.until = Some(now + period);
        }
        self.requests += requests;
        self.requests
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn an_idle_worker_gets_a_part_when_one_upstream_would_have_sent_it() {
        let start = Instant::now();
        for seed in 0..2000 {
            let mut rng = StdRng::seed_from_u64(seed);
            let max_wait = Duration::from_micros(rng.random::<u64>() % (1 << rng.random_range(0..32)));
            let batching = [Batching::Window, Batching::Adaptive][rng.random_range(0..2)];
            let limits = BatchLimits {
                max_requests: 8,
                max_bytes: 100,
                max_wait,
                batching,
            };
            let queue = QueueView {
                requests: rng.random_range(1..10),
                oldest_arrival: Some(start),
                ..QueueView::default()
            };
            let now = start + max_wait.mul_f64(rng.random_range(0.0..1.5));
            let part = decide_part(queue, limits, false, now).unwrap();
            let dues = std::iter::repeat_n(Some(due(part, limits, now)), queue.requests);
            let [shared, alone] = [
                decide_batch(dues.len(), dues, limits, true, now),
                batch::decide(queue, limits, batch::Availability::Idle, now),
            ]
            .map(|decision| match decision {
                BatchDecision::Send => now,
                BatchDecision::WaitUntil(at) => at,
                BatchDecision::Wait => panic!("no timer with seed {seed}"),
            });
            let rounding = max_wait / 10_000 + Duration::from_nanos(1);
            assert!((alone - rounding..=alone).contains(&shared), "seed {seed}");
        }
    }

    #[test]
    fn only_an_upstream_that_fills_batches_alone_is_throttled() {
        let max_wait = Duration::from_millis(10);
        let limits = BatchLimits {
            max_requests: 4,
            max_bytes: 100,
            max_wait,
            batching: Batching::Window,
        };
        for (pause, clients, is_permitted) in [(1, 4, false), (1, 3, true), (5, 8, true)] {
            let (mut throttle, mut now) = (Throttle::default(), Instant::now());
            for sent in 1..=8 {
                now += Duration::from_millis(pause);
                throttle.record_part(1, sent.min(clients), limits, now);
            }
            assert_eq!(
                throttle.permits(now),
                is_permitted,
                "{pause} ms, {clients} clients"
            );
            assert!(throttle.permits(now + MIN_STOP_TIME));
        }
    }
}
