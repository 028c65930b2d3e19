//! Measures the round trip to an upstream while it sends batches. Pure.
//!
//! QUIC's own estimate does not serve. On a quiet link, it can keep the 25 ms by which acknowledgements are delayed.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The result is the shortest of the recent samples, because some of them meet a busy process.
const MIN_SAMPLES: usize = 3;
const MAX_SAMPLES: usize = 8;

#[derive(Default)]
pub(super) struct RoundTrip {
    last_ping: Option<Instant>,
    is_waiting: bool,
    samples: VecDeque<Duration>,
    time: Duration,
}

impl RoundTrip {
    /// Returns zero until enough samples are known.
    pub(super) fn time(&self) -> Duration {
        self.time
    }

    /// Returns whether the caller has to send a ping now.
    pub(super) fn begin_ping(&mut self, now: Instant) -> bool {
        let is_due = !self.is_waiting && self.last_ping.is_none_or(|at| now >= at + PING_INTERVAL);
        if is_due {
            self.last_ping = Some(now);
            self.is_waiting = true;
        }
        is_due
    }

    pub(super) fn end_ping(&mut self, now: Instant) {
        let Some(sent) = self.last_ping else {
            return;
        };
        if !self.is_waiting {
            return;
        }
        self.is_waiting = false;
        self.samples.truncate(MAX_SAMPLES - 1);
        self.samples.push_front(now - sent);
        if self.samples.len() >= MIN_SAMPLES {
            self.time = self.samples.iter().copied().min().unwrap_or_default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_pings_count_only_if_all_recent_ones_are_slow() {
        let (mut round_trip, mut now) = (RoundTrip::default(), Instant::now());
        let times = [90, 2, 90, 30, 30, 30, 30, 30, 30, 30].map(|millis| {
            assert!(round_trip.begin_ping(now));
            let answered = now + Duration::from_millis(millis);
            round_trip.end_ping(answered);
            assert!(!round_trip.begin_ping(answered), "the next one is not due");
            now += PING_INTERVAL;
            round_trip.time().as_millis()
        });
        assert_eq!(times, [0, 0, 2, 2, 2, 2, 2, 2, 2, 30]);
    }
}
