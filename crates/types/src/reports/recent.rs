//! The work of the last seconds, for `mosectl status` (ADR 70). Reports contain rates, which the leader only adds up.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::id::{Revision, StageKey};

/// The time that the rates cover. It is short enough to follow a load test.
pub const PERIOD: Duration = Duration::from_secs(5);
/// Limits the number of samples of a process that reports ahead of its interval.
const MIN_SAMPLE_GAP: Duration = Duration::from_millis(500);

/// The rates of one process. Idle stages and revisions are left out.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Recent {
    pub stages: Vec<(StageKey, StageWork)>,
    /// Only from gateways.
    pub revisions: Vec<RevisionRates>,
    /// Only from agents, like `idle_cpus`.
    pub gpus: Vec<GpuUse>,
    pub idle_cpus: Option<f64>,
}

/// The work of a stage: totals within a process, and their growth per second in reports. Times are in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct StageWork {
    /// Requests that replicas have finished.
    pub requests: f64,
    /// Zero with `max_concurrency`.
    pub batches: f64,
    /// Time of replicas, or of their slots with `max_concurrency`. Includes unfinished work.
    pub busy: f64,
    /// Time of finished requests in replicas.
    pub work: f64,
    /// Time of requests before a replica started them.
    pub wait: f64,
    /// The part of `wait` in which a replica was free, and the batch waited for more requests.
    pub window: f64,
    /// Like `wait`, but from samples of the queue, so it includes requests that still wait or have expired.
    pub queued: f64,
    /// Time in which the event loops of async workers had requests. Zero for other workers.
    pub watched: f64,
    /// The part of `watched` in which a task kept its event loop from running others.
    pub blocked: f64,
    /// The part of `requests` whose deadline passed, or whose client left, before the result.
    pub late: f64,
    /// Requests that ended in these ways before a replica started them.
    pub expired: f64,
    /// Requests that have left the queues of senders. Some of them expire on their node.
    pub sent: f64,
    /// The part of `wait` in these queues.
    pub sent_wait: f64,
    /// Time of jobs in replicas, from samples.
    pub jobs: f64,
    /// The shortest queue in all samples of the period. It is no rate, and stays zero in totals.
    pub standing: f64,
}

impl StageWork {
    /// Combines each field with that of `other`.
    #[inline]
    #[must_use]
    pub fn zip(self, other: Self, combine: impl Fn(f64, f64) -> f64) -> Self {
        Self {
            requests: combine(self.requests, other.requests),
            batches: combine(self.batches, other.batches),
            busy: combine(self.busy, other.busy),
            work: combine(self.work, other.work),
            wait: combine(self.wait, other.wait),
            window: combine(self.window, other.window),
            queued: combine(self.queued, other.queued),
            watched: combine(self.watched, other.watched),
            blocked: combine(self.blocked, other.blocked),
            late: combine(self.late, other.late),
            expired: combine(self.expired, other.expired),
            sent: combine(self.sent, other.sent),
            sent_wait: combine(self.sent_wait, other.sent_wait),
            jobs: combine(self.jobs, other.jobs),
            standing: combine(self.standing, other.standing),
        }
    }

    /// Returns the parts of `wait` and `window` that belong to `requests`, in the sum of all processes.
    pub fn waits_of_finished(&self) -> (f64, f64) {
        let share = match self.sent > self.requests {
            true => self.requests / self.sent,
            false => 1.0,
        };
        (self.wait - self.sent_wait * (1.0 - share), self.window * share)
    }
}

impl std::ops::AddAssign for StageWork {
    #[inline]
    fn add_assign(&mut self, other: Self) {
        *self = self.zip(other, |a, b| a + b);
    }
}

/// The responses of a revision per second.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct ResponseRates {
    /// Includes errors, but not rejections.
    pub requests: f64,
    pub errors: f64,
    /// Responses with 4xx that are neither errors nor rejections.
    pub client_errors: f64,
    /// Requests that were rejected, for example because of a full queue.
    pub rejections: f64,
    /// Requests that exceeded a limit of their API key. No other field includes them.
    pub over_key_rate: f64,
    pub over_key_parallel: f64,
    pub input_tokens: f64,
    pub output_tokens: f64,
    /// The part of `input_tokens` that engines have found in their caches.
    pub cached_tokens: f64,
}

impl std::ops::AddAssign for ResponseRates {
    fn add_assign(&mut self, other: Self) {
        self.requests += other.requests;
        self.errors += other.errors;
        self.client_errors += other.client_errors;
        self.rejections += other.rejections;
        self.over_key_rate += other.over_key_rate;
        self.over_key_parallel += other.over_key_parallel;
        self.input_tokens += other.input_tokens;
        self.output_tokens += other.output_tokens;
        self.cached_tokens += other.cached_tokens;
    }
}

#[derive(Debug, Clone, PartialEq)]
pub struct RevisionRates {
    pub revision: Revision,
    pub responses: ResponseRates,
    /// Successful requests per second in the used buckets of [`crate::latency`].
    pub latencies: Vec<(u32, f32)>,
}

/// The latest reading of a GPU. Values that its driver does not report are `None`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct GpuUse {
    pub number: u32,
    /// From 0 to 1.
    pub busy: Option<f64>,
    /// In bytes, like `memory`.
    pub memory_used: Option<u64>,
    pub memory: Option<u64>,
}

/// The values that totals had during the last [`PERIOD`].
#[derive(Debug, Default)]
pub struct Samples<T>(VecDeque<(Instant, T)>);

impl<T: Clone> Samples<T> {
    /// Adds a sample. Returns the one at the start of the period and its age in seconds, unless it is too new for a rate.
    pub fn add(&mut self, totals: &T, now: Instant) -> Option<(&T, f64)> {
        let age = |(at, _): &(Instant, T)| now.saturating_duration_since(*at);
        if self.0.back().is_none_or(|last| age(last) >= MIN_SAMPLE_GAP) {
            self.0.push_back((now, totals.clone()));
        }
        while self
            .0
            .get(1)
            .is_some_and(|next| age(next) > PERIOD - MIN_SAMPLE_GAP)
        {
            self.0.pop_front();
        }
        let first = self.0.front().filter(|first| age(first) >= MIN_SAMPLE_GAP)?;
        Some((&first.1, age(first).as_secs_f64()))
    }
}

/// Turns the totals of a stage into rates.
#[derive(Debug, Default)]
pub struct StageMeter {
    pub totals: StageWork,
    samples: Samples<StageWork>,
    sampled: Option<Instant>,
}

impl StageMeter {
    /// Records the number of jobs that replicas run now. Call it before [`Self::sample`].
    pub fn sample_jobs(&mut self, running: usize, now: Instant) {
        let elapsed = now.saturating_duration_since(self.sampled.unwrap_or(now));
        self.totals.jobs += running as f64 * elapsed.as_secs_f64();
    }

    /// Returns the rates, or `None` if the stage is idle. `unfinished`: the busy time that is not in the totals yet.
    pub fn sample(&mut self, queued: usize, unfinished: Duration, now: Instant) -> Option<StageWork> {
        let elapsed = now.saturating_duration_since(self.sampled.replace(now).unwrap_or(now));
        self.totals.queued += queued as f64 * elapsed.as_secs_f64();
        let mut totals = self.totals;
        totals.busy += unfinished.as_secs_f64();
        totals.standing = queued as f64;
        let (&first, seconds) = self.samples.add(&totals, now)?;
        // The unfinished work of a replica ends with its process.
        let mut rates = totals.zip(first, |last, first| (last - first).max(0.0) / seconds);
        let queues = self.samples.0.iter().map(|(_, sample)| sample.standing);
        rates.standing = queues.fold(totals.standing, f64::min);
        (rates != StageWork::default()).then_some(rates)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_queue_stands_only_if_it_was_never_empty_during_the_period() {
        let (mut meter, mut now) = (StageMeter::default(), Instant::now());
        let standing = [0, 9, 4, 9, 9, 9, 9, 9, 9, 0].map(|queued| {
            now += Duration::from_secs(1);
            meter
                .sample(queued, Duration::ZERO, now)
                .map_or(0, |it| it.standing as u32)
        });
        assert_eq!(standing, [0, 0, 0, 0, 0, 0, 4, 4, 9, 0]);
    }

    proptest! {
        #[test]
        fn rates_do_not_depend_on_the_times_of_reports(gaps in prop::collection::vec(0..2000u64, 0..100)) {
            let (mut meter, start) = (StageMeter::default(), Instant::now());
            prop_assert_eq!(meter.sample(3, Duration::ZERO, start), None);
            let mut elapsed = Duration::ZERO;
            for gap in std::iter::once(500).chain(gaps) {
                elapsed += Duration::from_millis(gap);
                meter.totals.requests = 100.0 * elapsed.as_secs_f64();
                let it = meter.sample(3, 2 * elapsed, start + elapsed).unwrap();
                prop_assert_eq!(format!("{:.2} {:.2} {:.2}", it.requests, it.queued, it.busy), "100.00 3.00 2.00");
                prop_assert!(meter.samples.0.len() <= 11);
            }
            let idle = [1, 6].map(|seconds| meter.sample(0, Duration::ZERO, start + elapsed + Duration::from_secs(seconds)));
            prop_assert_eq!(idle[1], None);
        }
    }
}
