//! The figures for one number of clients. Their memory does not grow with the number of requests.

use std::time::Duration;

use hdrhistogram::Histogram;
use hyper::StatusCode;
use hyper::header::HeaderValue;
use mosec_types::route_settings::RouteSettings;
use serde::Serialize;

use super::outcome::{Cause, Fault, Success};
use super::timing::{Entry, Part, Sums};

/// With fewer values, the p99 is the highest one.
pub(super) const VALUES_FOR_P99: u64 = 100;
/// Above the longest timeout, which is a day.
const MAX_MICROS: u64 = 1 << 37;

#[derive(Debug, Clone, Default, Serialize)]
pub struct Level {
    pub(crate) concurrency: u32,
    /// Requests that have ended, including failed ones.
    pub(crate) requests: u64,
    /// Successful requests per second.
    pub(crate) rate: f64,
    pub(crate) latency: Option<Times>,
    pub(crate) first_token: Option<Times>,
    pub(crate) token_rate: Option<f64>,
    pub(crate) errors: Vec<Errors>,
    pub(crate) timing: Vec<Part>,
    pub(crate) interrupted: bool,
    /// Share of the time in which the threads of this process ran.
    #[serde(skip)]
    pub(crate) client_busy: f64,
    /// Unused processors, if the URL is that of this host.
    #[serde(skip)]
    pub(crate) idle_cpus: Option<f64>,
    #[serde(skip)]
    pub(crate) settings: Option<RouteSettings>,
    /// Whether the pipeline was scaled or updated meanwhile, or the samples reach several pipelines.
    #[serde(skip)]
    pub(crate) settings_differ: bool,
}

#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Times {
    pub(super) count: u64,
    pub(super) p50_ms: f64,
    pub(super) p99_ms: f64,
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct Errors {
    pub(super) cause: Cause,
    pub(crate) count: u64,
    /// The sample and the response of the first one.
    pub(crate) first: String,
}

impl Level {
    pub(super) fn failed(&self) -> u64 {
        self.errors.iter().map(|errors| errors.count).sum()
    }

    /// Returns whether more than 1 % failed. One rejection is enough, because the pauses of clients keep them rare.
    pub(super) fn is_failing(&self) -> bool {
        self.failed() * 100 > self.requests || self.errors.iter().any(|errors| errors.cause.is_rejection())
    }

    /// Estimates the number of clients that wait until their timeout. An overloaded stage serves new requests first, so
    /// the times of its responses do not show these clients.
    pub(super) fn starved_clients(&self) -> f64 {
        let is_timeout =
            |it: &Errors| [Cause::Timeout, Cause::Status(StatusCode::REQUEST_TIMEOUT)].contains(&it.cause);
        let latency = self.latency.filter(|_| self.errors.iter().any(is_timeout));
        latency.map_or(0.0, |it| {
            (f64::from(self.concurrency) - self.rate * it.p50_ms / 1000.0).max(0.0)
        })
    }

    /// Returns the p99 to which a limit applies. As in rollouts, a stream counts until it begins.
    pub(super) fn limited_p99_ms(&self) -> f64 {
        self.first_token
            .or(self.latency)
            .map_or(f64::INFINITY, |times| times.p99_ms)
    }
}

/// Counts the requests of a level that is running.
pub(crate) struct Tally {
    duration: Duration,
    /// Successes that ended within the duration.
    in_time: u64,
    last_success: Duration,
    latency: Histogram<u64>,
    /// Also has the latency of responses without a first token, so that a limit applies to all of them.
    first_token: Histogram<u64>,
    has_streams: bool,
    tokens: Option<f64>,
    errors: Vec<Errors>,
    timing: Sums,
    settings: Option<HeaderValue>,
    settings_differ: bool,
}

impl Tally {
    pub(crate) fn new(duration: Duration) -> Self {
        let histogram = || Histogram::new_with_max(MAX_MICROS, 3).expect("the bounds are valid");
        Self {
            duration,
            in_time: 0,
            last_success: Duration::ZERO,
            latency: histogram(),
            first_token: histogram(),
            has_streams: false,
            tokens: None,
            errors: Vec::new(),
            timing: Sums::default(),
            settings: None,
            settings_differ: false,
        }
    }

    /// `now` is the time since the start of the level.
    pub(crate) fn add_success(&mut self, success: &Success, timing: &[Entry<'_>], now: Duration) {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let stream = success.stream.unwrap_or_default();
        self.in_time += u64::from(now <= self.duration);
        self.last_success = now;
        self.latency.saturating_record(micros(success.latency));
        self.first_token
            .saturating_record(micros(stream.first_token.unwrap_or(success.latency)));
        self.has_streams |= stream.first_token.is_some();
        if let Some(tokens) = stream.tokens {
            *self.tokens.get_or_insert_default() += tokens as f64;
        }
        self.timing.add(timing);
        if let Some(settings) = success.headers.get(RouteSettings::HEADER) {
            self.settings_differ |= *self.settings.get_or_insert_with(|| settings.clone()) != *settings;
        }
    }

    pub(crate) fn add_fault(&mut self, fault: &Fault, sample: &str) {
        match self.errors.iter_mut().find(|errors| errors.cause == fault.cause) {
            Some(errors) => errors.count += 1,
            None => self.errors.push(Errors {
                cause: fault.cause,
                count: 1,
                first: fault.describe(sample),
            }),
        }
    }

    /// Returns the number of successes, and the errors in the order in which they first occurred.
    pub(crate) fn so_far(&self) -> (u64, Vec<Errors>) {
        (self.latency.len(), self.errors.clone())
    }

    pub(crate) fn to_level(&self, elapsed: Duration) -> Level {
        let (successes, errors) = self.so_far();
        let rate = self.rate(self.duration.min(elapsed));
        Level {
            requests: successes + errors.iter().map(|errors| errors.count).sum::<u64>(),
            rate,
            latency: times(&self.latency),
            first_token: times(&self.first_token).filter(|_| self.has_streams),
            token_rate: self.tokens.map(|tokens| tokens / successes as f64 * rate),
            errors,
            timing: self.timing.means(),
            settings: self
                .settings
                .as_ref()
                .and_then(|json| serde_json::from_slice(json.as_bytes()).ok()),
            settings_differ: self.settings_differ,
            ..Level::default()
        }
    }

    /// Returns the higher of two rates that the service has achieved. The first omits the work on unfinished requests,
    /// which matters if they are long. The second includes the time in which only the slowest ones still ran.
    fn rate(&self, duration: Duration) -> f64 {
        let within_duration = self.in_time as f64 / duration.as_secs_f64();
        let until_last = self.latency.len() as f64 / self.last_success.max(duration).as_secs_f64();
        within_duration.max(until_last)
    }
}

fn times(micros: &Histogram<u64>) -> Option<Times> {
    let ms_at = |quantile| micros.value_at_quantile(quantile) as f64 / 1000.0;
    (!micros.is_empty()).then(|| Times {
        count: micros.len(),
        p50_ms: ms_at(0.5),
        p99_ms: ms_at(0.99),
    })
}
