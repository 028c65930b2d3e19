//! Converts between shares of a limit, numbers of requests, and the times of a bucket. Pure.

use std::num::NonZeroU32;
use std::time::Duration;

use mosec_types::key_use::WHOLE;
use mosec_types::{ApiKey, Rate};

/// The limits of a key, and the number of gateways that share them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Share {
    pub(super) rate: Option<Rate>,
    pub(super) parallel: Option<NonZeroU32>,
    pub(super) gateways: u32,
    /// Whether `rate` is the limit in tokens. Each token then counts as one request.
    pub(super) counts_tokens: bool,
}

/// Numbers of requests are rounded up, and are at least 1, so that every gateway accepts some.
impl Share {
    pub(super) fn new(key: &ApiKey, gateways: NonZeroU32) -> Self {
        Self {
            rate: key.rate,
            parallel: key.parallel,
            gateways: gateways.get(),
            counts_tokens: false,
        }
    }

    /// Returns `None` if the key has no limit in tokens.
    pub(super) fn of_tokens(key: &ApiKey, gateways: NonZeroU32) -> Option<Self> {
        Some(Self {
            rate: Some(key.tokens?),
            parallel: None,
            gateways: gateways.get(),
            counts_tokens: true,
        })
    }

    /// Returns the part of a limit that a share allows. `None` is the equal share.
    pub(super) fn part_of(&self, limit: NonZeroU32, granted: Option<u32>) -> u32 {
        let part = match granted {
            None => limit.get().div_ceil(self.gateways),
            Some(share) => (u64::from(limit.get()) * u64::from(share)).div_ceil(WHOLE.into()) as u32,
        };
        part.max(1)
    }

    /// Returns whether a share of the rate allows as many requests at once as the whole rate does.
    pub(super) fn is_whole_burst(&self, granted: u32) -> bool {
        self.rate
            .is_some_and(|rate| self.part_of(rate.requests(), Some(granted)) == rate.requests().get())
    }

    /// Returns the time in which an empty bucket fills, on its own clock.
    pub(super) fn bucket_size(&self, rate: Rate, granted: Option<u32>) -> Duration {
        interval(rate) * self.part_of(rate.requests(), granted)
    }
}

/// Returns the smallest share of a limit that allows this number of requests.
pub(super) fn share_for(requests: u32, limit: NonZeroU32) -> u32 {
    if requests <= 1 {
        return 0;
    }
    let too_small = u64::from(requests - 1) * u64::from(WHOLE) / u64::from(limit.get());
    (too_small + 1).min(WHOLE.into()) as u32
}

/// Returns the time in which a bucket regains one request, on its own clock.
pub(super) fn interval(rate: Rate) -> Duration {
    (rate.period() / rate.requests().get()).max(Duration::from_nanos(1))
}

/// Returns the speed of that clock with a granted share.
pub(super) fn speed_of(granted: u32) -> f64 {
    f64::from(granted) / f64::from(WHOLE)
}

/// Returns a number of requests as a share of a rate.
pub(super) fn share_of_rate(rate: Rate, requests: f64) -> u32 {
    (requests / f64::from(rate.requests().get()) * f64::from(WHOLE)) as u32
}
