//! Hot path. Measures the recent rates and latencies of a revision for `mosectl status` (ADR 70).

use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::{Duration, Instant};

use mosec_types::recent::{ResponseRates, RevisionRates, Samples};
use mosec_types::{ErrorCode, Revision, latency};
use parking_lot::Mutex;

#[derive(Default)]
pub(crate) struct RevisionMeter {
    /// Created by the first request. The buckets of the Prometheus metric are too wide for percentiles.
    latencies: OnceLock<Box<[AtomicU32]>>,
    errors: AtomicU64,
    client_errors: AtomicU64,
    rejections: AtomicU64,
    over_key_rate: AtomicU64,
    over_key_parallel: AtomicU64,
    /// Responses with any other status than 200.
    others: AtomicU64,
    input_tokens: AtomicU64,
    output_tokens: AtomicU64,
    cached_tokens: AtomicU64,
    samples: Mutex<Samples<Totals>>,
}

#[derive(Clone, Default, PartialEq)]
struct Totals {
    /// In the order of the fields of [`ResponseRates`].
    counts: [u64; 9],
    /// The numbers and counts of the used buckets.
    latencies: Vec<(u32, u32)>,
}

impl RevisionMeter {
    pub(super) fn record_latency(&self, time: Duration) {
        let create = || (0..latency::BUCKETS).map(|_| AtomicU32::new(0)).collect();
        self.latencies.get_or_init(create)[latency::bucket_of(time) as usize].fetch_add(1, Relaxed);
    }

    /// Counts a request that has not ended with 200.
    pub(super) fn count_status(&self, status: u16) {
        let count = match status {
            429 => &self.rejections,
            408 | 500.. => &self.errors,
            // 499 means that the client has left.
            400..=498 => &self.client_errors,
            _ => &self.others,
        };
        count.fetch_add(1, Relaxed);
    }

    /// Counts a request that was rejected because of its API key, if the cause is a limit.
    pub(crate) fn count_key_rejection(&self, code: ErrorCode) {
        let count = match code {
            ErrorCode::KeyRateLimit => &self.over_key_rate,
            ErrorCode::KeyParallelLimit => &self.over_key_parallel,
            _ => return,
        };
        count.fetch_add(1, Relaxed);
    }

    pub(crate) fn count_tokens(&self, input: u64, output: u64) {
        self.input_tokens.fetch_add(input, Relaxed);
        self.output_tokens.fetch_add(output, Relaxed);
    }

    pub(crate) fn count_cached_tokens(&self, cached: u64) {
        self.cached_tokens.fetch_add(cached, Relaxed);
    }

    /// Returns the rates, or `None` if the revision is idle. `successes`: all responses with 200 so far.
    pub(super) fn sample(&self, revision: Revision, successes: u64, now: Instant) -> Option<RevisionRates> {
        let last = self.totals(successes);
        let mut samples = self.samples.lock();
        let (first, seconds) = samples.add(&last, now).filter(|(first, _)| **first != last)?;
        let [
            requests,
            errors,
            client_errors,
            rejections,
            over_key_rate,
            over_key_parallel,
            input_tokens,
            output_tokens,
            cached_tokens,
        ] = std::array::from_fn(|at| last.counts[at].wrapping_sub(first.counts[at]) as f64 / seconds);
        let growth = |&(bucket, count): &(u32, u32)| {
            let found = first.latencies.binary_search_by_key(&bucket, |it| it.0);
            let added = count.wrapping_sub(found.map_or(0, |at| first.latencies[at].1));
            (added > 0).then_some((bucket, added as f32 / seconds as f32))
        };
        Some(RevisionRates {
            revision,
            responses: ResponseRates {
                requests,
                errors,
                client_errors,
                rejections,
                over_key_rate,
                over_key_parallel,
                input_tokens,
                output_tokens,
                cached_tokens,
            },
            latencies: last.latencies.iter().filter_map(growth).collect(),
        })
    }

    fn totals(&self, successes: u64) -> Totals {
        let errors = self.errors.load(Relaxed);
        let client_errors = self.client_errors.load(Relaxed);
        let requests = successes + errors + client_errors + self.others.load(Relaxed);
        let input = self.input_tokens.load(Relaxed);
        let output = self.output_tokens.load(Relaxed);
        let buckets = self
            .latencies
            .get()
            .into_iter()
            .flatten()
            .map(|count| count.load(Relaxed));
        Totals {
            counts: [
                requests,
                errors,
                client_errors,
                self.rejections.load(Relaxed),
                self.over_key_rate.load(Relaxed),
                self.over_key_parallel.load(Relaxed),
                input,
                output,
                self.cached_tokens.load(Relaxed),
            ],
            latencies: (0..).zip(buckets).filter(|it| it.1 > 0).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_requests_of_the_last_seconds_are_reported() {
        let (meter, start) = (RevisionMeter::default(), Instant::now());
        let sample = |seconds| meter.sample(Revision(1), 7, start + Duration::from_secs(seconds));
        let (short, long) = (Duration::from_millis(10), Duration::from_secs(1));
        meter.record_latency(short);
        meter.record_latency(long);
        assert_eq!(sample(0), None);
        meter.record_latency(short);
        meter.count_tokens(10, 20);
        meter.count_cached_tokens(5);
        for status in [201, 499, 422, 408, 503, 429] {
            meter.count_status(status);
        }
        for code in [ErrorCode::KeyRateLimit, ErrorCode::InvalidKey] {
            meter.count_key_rejection(code);
        }
        let rates = sample(5).unwrap();
        let it = rates.responses;
        assert_eq!([it.over_key_rate, it.over_key_parallel], [0.2, 0.0]);
        assert_eq!([it.requests, it.errors, it.rejections], [1.0, 0.4, 0.2]);
        assert_eq!(it.client_errors, 0.2);
        assert_eq!(it.cached_tokens, 1.0);
        assert_eq!(rates.latencies, [(latency::bucket_of(short), 0.2)]);
        assert_eq!(
            (rates.responses.input_tokens, rates.responses.output_tokens),
            (2.0, 4.0)
        );
        assert_eq!(sample(10), None);
    }
}
