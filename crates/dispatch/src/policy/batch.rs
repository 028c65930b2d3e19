//! Decides when queued requests become a batch. Pure.

use std::time::Duration;

use mosec_types::StageSpec;
use mosec_types::spec::{Batching, MAX_LINK_REQUEST_BYTES};
use tokio::time::Instant;

/// The state of a stage's queue, as far as the policy needs it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct QueueView {
    pub requests: usize,
    pub oldest_arrival: Option<Instant>,
    /// Earliest deadline of the requests of an incomplete batch. Only set for `Adaptive` batching.
    pub nearest_deadline: Option<Instant>,
    /// Duration of the stage's batches. `None` before the first one.
    pub batch_time: Option<Duration>,
}

/// Limits for the batches of a stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchLimits {
    pub max_requests: usize,
    /// Maximum number of bytes in a batch of several requests. A larger request has a batch of its own.
    pub max_bytes: usize,
    /// Maximum time for which the oldest request waits for others.
    pub max_wait: Duration,
    pub batching: Batching,
}

impl BatchLimits {
    pub fn of(stage: &StageSpec) -> Self {
        Self {
            max_requests: stage.max_batch_size as usize,
            max_bytes: DEFAULT_MAX_BYTES,
            max_wait: stage.max_wait,
            batching: stage.batching,
        }
    }
}

/// Default of [`BatchLimits::max_bytes`]: the maximum size of a request on a link.
pub const DEFAULT_MAX_BYTES: usize = MAX_LINK_REQUEST_BYTES as usize;

/// Availability of the best replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Availability {
    /// No replica may receive a batch.
    Full,
    /// A batch would wait behind another one at its replica.
    Busy,
    /// A replica would start the batch immediately.
    Idle,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BatchDecision {
    /// Send a batch now.
    Send,
    /// Decide again at this time, or when a request arrives or a credit returns.
    WaitUntil(Instant),
    /// Decide again when a request arrives or a credit returns.
    Wait,
}

/// Decides whether a batch is sent now.
///
/// A full batch is sent to any replica with a credit. An incomplete batch is sent to an idle replica: immediately with
/// `Adaptive` batching, and after `max_wait` with `Window` batching. If all replicas are busy, it waits here, where
/// further requests can join it. `Adaptive` batching limits this time.
pub(crate) fn decide(
    queue: QueueView,
    limits: BatchLimits,
    availability: Availability,
    now: Instant,
) -> BatchDecision {
    let Some(oldest) = queue.oldest_arrival else {
        return BatchDecision::Wait;
    };
    if availability == Availability::Full {
        return BatchDecision::Wait;
    }
    if queue.requests >= limits.max_requests {
        return BatchDecision::Send;
    }
    let due = match (limits.batching, availability) {
        (Batching::Window, Availability::Idle) => oldest + limits.max_wait,
        (Batching::Window, _) => return BatchDecision::Wait,
        (Batching::Adaptive, Availability::Idle) => return BatchDecision::Send,
        (Batching::Adaptive, _) => latest_start(queue, limits, oldest),
    };
    if due <= now {
        BatchDecision::Send
    } else {
        BatchDecision::WaitUntil(due)
    }
}

/// Returns the time until which an incomplete batch waits for an idle replica before it is sent to a busy one.
///
/// Some replica becomes idle within the duration of a batch, so a longer wait has no use. The batch also has to finish
/// before the nearest deadline of its requests.
pub(super) fn latest_start(queue: QueueView, limits: BatchLimits, oldest: Instant) -> Instant {
    let wait = queue
        .batch_time
        .map_or(limits.max_wait, |time| time.min(limits.max_wait));
    let latest = queue.nearest_deadline.map(|deadline| {
        deadline
            .checked_sub(queue.batch_time.unwrap_or_default())
            .unwrap_or(oldest)
    });
    latest.map_or(oldest + wait, |latest| latest.min(oldest + wait))
}

#[cfg(test)]
mod tests {
    use super::Availability::{Busy, Full, Idle};
    use super::*;

    fn limits(max_requests: usize, batching: Batching) -> BatchLimits {
        BatchLimits {
            max_requests,
            max_bytes: 100,
            max_wait: Duration::from_millis(10),
            batching,
        }
    }

    #[test]
    fn window_batching_waits_for_a_full_batch_or_an_idle_replica() {
        let start = Instant::now();
        let ms = |n| start + Duration::from_millis(n);
        let limits = limits(4, Batching::Window);
        let queue = |requests, oldest| QueueView {
            requests,
            oldest_arrival: oldest,
            ..QueueView::default()
        };
        let empty = queue(0, None);
        let some = queue(3, Some(ms(5)));
        let full = queue(4, Some(ms(5)));
        let cases = [
            (empty, Idle, 50, BatchDecision::Wait),
            (some, Full, 50, BatchDecision::Wait),
            (full, Full, 50, BatchDecision::Wait),
            (full, Busy, 6, BatchDecision::Send),
            (full, Idle, 6, BatchDecision::Send),
            (queue(9, Some(ms(5))), Busy, 6, BatchDecision::Send),
            (some, Busy, 50, BatchDecision::Wait),
            (some, Idle, 6, BatchDecision::WaitUntil(ms(15))),
            (some, Idle, 15, BatchDecision::Send),
            (some, Idle, 16, BatchDecision::Send),
        ];
        for (queue, availability, at, expected) in cases {
            assert_eq!(
                decide(queue, limits, availability, ms(at)),
                expected,
                "{queue:?} {availability:?} at {at}"
            );
        }
    }

    #[test]
    fn adaptive_batching_uses_idle_replicas_at_once_and_waits_briefly_for_busy_ones() {
        let start = Instant::now();
        let ms = |n| start + Duration::from_millis(n);
        let limits = limits(4, Batching::Adaptive);
        // Three requests. The oldest one arrived at 5 ms.
        let some = |batch_time: Option<u64>, deadline: Option<u64>| QueueView {
            requests: 3,
            oldest_arrival: Some(ms(5)),
            nearest_deadline: deadline.map(ms),
            batch_time: batch_time.map(Duration::from_millis),
        };
        let full = QueueView {
            requests: 4,
            ..some(Some(3), Some(900))
        };
        let cases = [
            (QueueView::default(), Idle, 50, BatchDecision::Wait),
            (full, Full, 6, BatchDecision::Wait),
            (full, Busy, 6, BatchDecision::Send),
            (some(Some(3), Some(900)), Full, 50, BatchDecision::Wait),
            // A replica is idle.
            (some(None, None), Idle, 5, BatchDecision::Send),
            (some(Some(3), Some(900)), Idle, 5, BatchDecision::Send),
            // All replicas are busy. The batch waits for `max_wait` if batches take longer or their duration is not
            // known.
            (some(None, Some(900)), Busy, 6, BatchDecision::WaitUntil(ms(15))),
            (
                some(Some(80), Some(900)),
                Busy,
                6,
                BatchDecision::WaitUntil(ms(15)),
            ),
            (some(Some(80), Some(900)), Busy, 15, BatchDecision::Send),
            // It waits for the duration of a batch if this is shorter than `max_wait`.
            (some(Some(3), Some(900)), Busy, 6, BatchDecision::WaitUntil(ms(8))),
            (some(Some(3), Some(900)), Busy, 8, BatchDecision::Send),
            (some(Some(0), Some(900)), Busy, 5, BatchDecision::Send),
            // It is sent early enough to finish before the nearest deadline.
            (some(None, Some(12)), Busy, 6, BatchDecision::WaitUntil(ms(12))),
            (some(Some(9), Some(16)), Busy, 6, BatchDecision::WaitUntil(ms(7))),
            (some(Some(9), Some(16)), Busy, 7, BatchDecision::Send),
            (some(Some(80), Some(16)), Busy, 5, BatchDecision::Send),
        ];
        for (queue, availability, at, expected) in cases {
            assert_eq!(
                decide(queue, limits, availability, ms(at)),
                expected,
                "{queue:?} {availability:?} at {at}"
            );
        }
    }

    #[test]
    fn a_batch_of_one_never_waits() {
        let now = Instant::now();
        let limits = limits(1, Batching::Window);
        let queue = QueueView {
            requests: 1,
            oldest_arrival: Some(now),
            ..QueueView::default()
        };
        assert_eq!(decide(queue, limits, Busy, now), BatchDecision::Send);
    }
}
