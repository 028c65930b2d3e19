//! Decides whether a request is within the limits of its key. Pure.
//!
//! Each gateway enforces its share of the limits, without asking the others. This is an equal share, unless the leader has
//! recently granted another (ADR 26). The rate is a token bucket in the form of the generic cell rate algorithm
//! (ITU-T I.371), whose state is the time at which the bucket is full. A grant changes the speed of the bucket's clock.

use std::num::NonZeroU32;
use std::time::Duration;

use mosec_types::key_use::{LimitUse, Limits, WHOLE, equal_share};
use mosec_types::{ApiKey, Rate};

use super::demand::{Demand, Requests};

/// Validity of a share above the equal one. It outlasts one lost report.
const LARGER_SHARE_TIME: Duration = Duration::from_secs(3);
/// Validity of a smaller share. It outlasts the larger ones that the leader grants in the 3 s until it misses this gateway.
const SMALLER_SHARE_TIME: Duration = Duration::from_secs(7);

/// The limits of a key, and the number of gateways that share them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Share {
    rate: Option<Rate>,
    parallel: Option<NonZeroU32>,
    gateways: u32,
}

/// A share that replaces the equal one for some seconds.
#[derive(Debug, Clone, Copy)]
struct Grant {
    share: u32,
    end: Duration,
}

/// Numbers of requests are rounded up, and are at least 1, so that every gateway accepts some.
impl Share {
    pub(super) fn new(key: &ApiKey, gateways: NonZeroU32) -> Self {
        Self {
            rate: key.rate,
            parallel: key.parallel,
            gateways: gateways.get(),
        }
    }

    /// Returns the time in which the bucket regains one request, on its own clock.
    fn interval(&self, rate: Rate) -> Duration {
        rate.period() * self.gateways / rate.requests().get()
    }

    /// Returns the speed of the bucket's clock.
    fn speed(&self, grant: Grant) -> f64 {
        f64::from(grant.share) * f64::from(self.gateways) / f64::from(WHOLE)
    }

    /// Returns the time in which an empty bucket fills, on its own clock.
    ///
    /// A grant moves only the requests of one second, because a gateway whose bucket shrinks loses what it has saved.
    fn bucket_size(&self, rate: Rate, grant: Option<Grant>) -> Duration {
        let (requests, period) = (rate.requests().get(), u128::from(rate.period().as_secs()));
        let (gateways, whole) = (u128::from(self.gateways), u128::from(WHOLE));
        let size = grant.map_or(requests.div_ceil(self.gateways), |grant| {
            let parts = (period - 1) * whole + u128::from(grant.share) * gateways;
            (u128::from(requests) * parts).div_ceil(period * whole * gateways) as u32
        });
        self.interval(rate) * size.max(1)
    }

    fn max_in_flight(&self, grant: Option<Grant>) -> Option<u32> {
        let limit = self.parallel?.get();
        let most = grant.map_or(limit.div_ceil(self.gateways), |grant| {
            (u64::from(limit) * u64::from(grant.share)).div_ceil(WHOLE.into()) as u32
        });
        Some(most.max(1))
    }

    /// Returns the smallest share that allows this number of parallel requests.
    fn needed_for(&self, in_flight: u32) -> u32 {
        match self.parallel {
            Some(limit) if in_flight > 1 => {
                let too_small = u64::from(in_flight - 1) * u64::from(WHOLE) / u64::from(limit.get());
                (too_small + 1).min(WHOLE.into()) as u32
            }
            _ => 0,
        }
    }

    /// Returns the share of the rate that the `arrivals` of an interval need, or that fills the bucket in one second.
    fn needed_rate(&self, arrivals: u32, interval: Duration, until_full: Duration) -> u32 {
        let Some(rate) = self.rate else { return 0 };
        let speed = f64::from(arrivals) * self.interval(rate).div_duration_f64(interval);
        (speed.max(until_full.as_secs_f64()) * f64::from(equal_share(self.gateways))) as u32
    }
}

/// The limit that a request would exceed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Exceeded {
    Rate { retry_after: Duration },
    Parallel,
}

/// Use of a key at this gateway. Times count from any fixed start.
#[derive(Debug, Default)]
pub(super) struct Usage {
    /// Time until the bucket is full, on its own clock, as of `updated`.
    until_full: Duration,
    updated: Duration,
    in_flight: u32,
    grants: Limits<Option<Grant>>,
    demand: Demand,
}

impl Usage {
    /// Starts a request. A rejected request uses nothing, so that clients that retry too early still get their rate.
    pub(super) fn start(&mut self, share: &Share, now: Duration) -> Result<(), Exceeded> {
        self.advance(share, now);
        let requests = &mut self.demand.requests;
        if share
            .max_in_flight(self.grants.parallel)
            .is_some_and(|most| self.in_flight >= most)
        {
            requests.has_exceeded_parallel = true;
            return Err(Exceeded::Parallel);
        }
        if let Some(rate) = share.rate {
            requests.arrivals = requests.arrivals.saturating_add(1);
            let until_full = self.until_full + share.interval(rate);
            let wait = until_full.saturating_sub(share.bucket_size(rate, self.grants.rate));
            if !wait.is_zero() {
                // A smaller share ends soon, because this request counts as demand.
                let speed = self.grants.rate.map(|it| share.speed(it)).filter(|&it| it > 1.0);
                let retry_after = speed.map_or(wait, |speed| wait.div_f64(speed));
                return Err(Exceeded::Rate { retry_after });
            }
            self.until_full = until_full;
        }
        self.in_flight += 1;
        requests.most_in_flight = requests.most_in_flight.max(self.in_flight);
        Ok(())
    }

    /// Ends a request that has started.
    pub(super) fn end(&mut self) {
        self.in_flight = self.in_flight.saturating_sub(1);
    }

    /// Returns the use of the limits, or `None` if the key has no demand and equal shares.
    pub(super) fn sample(&mut self, share: &Share, now: Duration) -> Option<Limits<LimitUse>> {
        self.advance(share, now);
        let demand = self.demand.sample(now, |requests: Requests, interval| Limits {
            rate: share.needed_rate(requests.arrivals, interval, self.until_full),
            parallel: match requests.has_exceeded_parallel {
                true => WHOLE,
                false => share.needed_for(requests.most_in_flight.max(self.in_flight)),
            },
        });
        let equal = equal_share(share.gateways);
        let limit = |demand, grant: Option<Grant>, in_use: u32| LimitUse {
            demand,
            held: grant.map_or(equal, |it| it.share).max(in_use),
        };
        let rate = limit(demand.rate, self.grants.rate, 0);
        let parallel = limit(
            demand.parallel,
            self.grants.parallel,
            share.needed_for(self.in_flight),
        );
        ([rate, parallel] != [limit(0, None, 0); 2]).then_some(Limits { rate, parallel })
    }

    /// Applies the leader's shares. Their validity begins with the report, because the response may have been delayed.
    pub(super) fn set_grants(
        &mut self,
        share: &Share,
        granted: Limits<u32>,
        reported_at: Duration,
        now: Duration,
    ) {
        self.advance(share, now);
        let equal = equal_share(share.gateways);
        let grant = |share: u32| {
            let time = if share > equal {
                LARGER_SHARE_TIME
            } else {
                SMALLER_SHARE_TIME
            };
            let end = reported_at + time;
            (share != equal && now < end).then_some(Grant { share, end })
        };
        self.set_rate_grant(share, grant(granted.rate));
        self.grants.parallel = grant(granted.parallel);
    }

    /// The bucket keeps the requests that it has, as far as they fit. It gains none, because another gateway may have used them.
    fn set_rate_grant(&mut self, share: &Share, grant: Option<Grant>) {
        let previous = std::mem::replace(&mut self.grants.rate, grant);
        if let Some(rate) = share.rate {
            let [old_size, new_size] = [previous, grant].map(|it| share.bucket_size(rate, it));
            self.until_full = (self.until_full + new_size).saturating_sub(old_size);
        }
    }

    /// Fills the bucket, and ends expired grants.
    fn advance(&mut self, share: &Share, now: Duration) {
        if let Some(grant) = self.grants.rate {
            let elapsed = self.elapse(now.min(grant.end));
            self.until_full = self
                .until_full
                .saturating_sub(elapsed.mul_f64(share.speed(grant)));
            if now >= grant.end {
                self.set_rate_grant(share, None);
            }
        }
        let elapsed = self.elapse(now);
        self.until_full = self.until_full.saturating_sub(elapsed);
        self.grants.parallel.take_if(|grant| now >= grant.end);
    }

    fn elapse(&mut self, until: Duration) -> Duration {
        until.saturating_sub(std::mem::replace(&mut self.updated, until))
    }
}

#[cfg(test)]
mod tests;
