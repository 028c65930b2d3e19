//! Decides whether a request is within the limits of its key. Pure.
//!
//! Each gateway enforces its share of the limits, without asking the others. This is an equal share, unless the leader has
//! recently granted another (ADR 26). The rate is a token bucket in the form of the generic cell rate algorithm
//! (ITU-T I.371), whose state is the time at which the bucket is full. A grant changes the size of the bucket, and the speed
//! of its clock.
//!
//! A request that exceeds the share, but not the whole limit, waits a moment for a larger grant.

use std::num::NonZeroU32;
use std::time::Duration;

use mosec_types::key_use::{LimitUse, Limits, WHOLE, equal_share};
use mosec_types::{ApiKey, Rate};

use super::demand::Demand;
use super::shortage::Shortage;

/// Validity of a share above the equal one. It outlasts one lost report.
const LARGER_SHARE_TIME: Duration = Duration::from_secs(3);
/// Validity of a smaller share. It outlasts the larger ones that the leader grants in the 3 s until it misses this gateway.
const SMALLER_SHARE_TIME: Duration = Duration::from_secs(7);
/// The least part of a request that counts as not yet regained. The share for a smaller one would shrink as fast as that part.
const MIN_UNREGAINED: f64 = 0.25;

/// The limits of a key, and the number of gateways that share them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Share {
    rate: Option<Rate>,
    parallel: Option<NonZeroU32>,
    gateways: u32,
}

/// Shares that replace the equal ones for some seconds.
#[derive(Debug, Clone, Copy)]
struct Grant {
    shares: Limits<u32>,
    reported_at: Duration,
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
    fn speed(&self, granted: u32) -> f64 {
        f64::from(granted) * f64::from(self.gateways) / f64::from(WHOLE)
    }

    /// Returns the part of a limit that a share allows. `None` is the equal share.
    fn part_of(&self, limit: NonZeroU32, granted: Option<u32>) -> u32 {
        let part = match granted {
            None => limit.get().div_ceil(self.gateways),
            Some(share) => (u64::from(limit.get()) * u64::from(share)).div_ceil(WHOLE.into()) as u32,
        };
        part.max(1)
    }

    /// Returns the time in which an empty bucket fills, on its own clock.
    fn bucket_size(&self, rate: Rate, granted: Option<u32>) -> Duration {
        self.interval(rate) * self.part_of(rate.requests(), granted)
    }
}

/// Returns the smallest share of a limit that allows this number of requests.
fn share_for(requests: u32, limit: NonZeroU32) -> u32 {
    if requests <= 1 {
        return 0;
    }
    let too_small = u64::from(requests - 1) * u64::from(WHOLE) / u64::from(limit.get());
    (too_small + 1).min(WHOLE.into()) as u32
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
    /// When the bucket would be full if this gateway had always had the whole rate.
    whole_full_at: Duration,
    in_flight: u32,
    /// Number of requests that wait for a larger share.
    pub(super) waiting: u32,
    shortage: Shortage,
    grant: Option<Grant>,
    demand: Demand,
}

impl Usage {
    /// Returns until when a request should wait for a larger share. Without a result, [`Self::start`] decides.
    pub(super) fn wait_until(&mut self, share: &Share, arrived: Duration, now: Duration) -> Option<Duration> {
        self.advance(share, now);
        if self.check(share).is_ok() || !self.fits_whole_limits(share, now) {
            return None;
        }
        self.shortage.wait_until(arrived, now)
    }

    /// Returns whether the share should move ahead of the regular reports.
    pub(super) fn is_short(&self, now: Duration) -> bool {
        self.waiting > 0 || self.shortage.is_urgent(now)
    }

    /// Starts a request. A rejected request uses nothing, so that clients that retry too early still get their rate.
    pub(super) fn start(&mut self, share: &Share, now: Duration) -> Result<(), Exceeded> {
        self.advance(share, now);
        let result = self.check(share);
        let requests = &mut self.demand.requests;
        if let Err(exceeded) = result {
            match exceeded {
                Exceeded::Rate { .. } => requests.has_exceeded.rate = true,
                Exceeded::Parallel => requests.has_exceeded.parallel = true,
            }
            self.shortage.record_rejection(now);
            return result;
        }
        self.in_flight += 1;
        requests.most_in_flight = requests.most_in_flight.max(self.in_flight);
        requests.started = requests.started.saturating_add(1);
        self.demand.last_start = now;
        if let Some(rate) = share.rate {
            self.until_full += share.interval(rate);
            self.whole_full_at = self.whole_full_after_start(rate, now);
            // A share of less than one request would regain it too slowly for the next.
            let granted = self
                .grant
                .map_or(equal_share(share.gateways), |it| it.shares.rate);
            if u64::from(rate.requests().get()) * u64::from(granted) < u64::from(WHOLE) {
                self.shortage.anticipate(now);
            }
        }
        Ok(())
    }

    /// Returns whether another request would be allowed if this were the only gateway.
    fn fits_whole_limits(&self, share: &Share, now: Duration) -> bool {
        let fits_rate = |rate: Rate| self.whole_full_after_start(rate, now) <= now + rate.period();
        share.gateways > 1
            && share.parallel.is_none_or(|limit| self.in_flight < limit.get())
            && share.rate.is_none_or(fits_rate)
    }

    fn whole_full_after_start(&self, rate: Rate, now: Duration) -> Duration {
        self.whole_full_at.max(now) + rate.period() / rate.requests().get()
    }

    /// Returns whether the current shares allow another request.
    fn check(&self, share: &Share) -> Result<(), Exceeded> {
        let granted = self.granted();
        if let Some(limit) = share.parallel
            && self.in_flight >= share.part_of(limit, granted.map(|it| it.parallel))
        {
            return Err(Exceeded::Parallel);
        }
        let Some(rate) = share.rate else { return Ok(()) };
        let granted = granted.map(|it| it.rate);
        let until_full = self.until_full + share.interval(rate);
        let wait = until_full.saturating_sub(share.bucket_size(rate, granted));
        if wait.is_zero() {
            return Ok(());
        }
        // A smaller share ends soon, because this request counts as demand.
        let speed = granted.map(|it| share.speed(it)).filter(|&it| it > 1.0);
        let retry_after = speed.map_or(wait, |speed| wait.div_f64(speed));
        Err(Exceeded::Rate { retry_after })
    }

    fn granted(&self) -> Option<Limits<u32>> {
        self.grant.map(|it| it.shares)
    }

    /// Ends a request that has started.
    pub(super) fn end(&mut self) {
        self.in_flight = self.in_flight.saturating_sub(1);
    }

    /// Returns the use of the limits, or `None` if the key has no demand and equal shares.
    pub(super) fn sample(&mut self, share: &Share, now: Duration) -> Option<Limits<LimitUse>> {
        self.advance(share, now);
        let in_flight = self
            .demand
            .requests
            .most_in_flight
            .max(self.in_flight + self.waiting);
        let unregained = self.unregained(share);
        let part_of_rate = |rate: Rate| {
            let missing = (unregained + f64::from(self.waiting)) / f64::from(rate.requests().get());
            (missing.min(1.0) * f64::from(WHOLE)) as u32
        };
        let need = Limits {
            rate: share.rate.map_or(0, part_of_rate),
            parallel: share.parallel.map_or(0, |limit| share_for(in_flight, limit)),
        };
        self.demand.sample(need, share.rate, now);

        let equal = equal_share(share.gateways);
        let Demand { need, peak, .. } = self.demand;
        let demand = |need: u32, peak: u32| {
            if self.waiting == 0 || need == 0 {
                return peak;
            }
            // The need may still grow, and further requests should not have to wait again.
            peak.max(equal).max(2 * need).min(WHOLE)
        };
        let granted = self.granted().unwrap_or(Limits::both(equal));
        let open = share.parallel.map_or(0, |limit| share_for(self.in_flight, limit));
        let used = share
            .rate
            .map_or(0, |rate| share_for(unregained.ceil() as u32, rate.requests()));
        let rate = LimitUse {
            demand: demand(need.rate, peak.rate),
            held: granted.rate.max(used),
        };
        let parallel = LimitUse {
            demand: demand(need.parallel, peak.parallel),
            held: granted.parallel.max(open),
        };
        let uses = Limits { rate, parallel };
        let unused = LimitUse {
            demand: 0,
            held: equal,
        };
        if uses == Limits::both(unused) {
            return None;
        }
        Some(uses)
    }

    /// Returns the number of requests that the bucket has not yet regained.
    fn unregained(&self, share: &Share) -> f64 {
        match share.rate {
            Some(rate) if !self.until_full.is_zero() => {
                let requests = self.until_full.div_duration_f64(share.interval(rate));
                requests.max(MIN_UNREGAINED)
            }
            _ => 0.0,
        }
    }

    /// Lets the next sample show only the need since the last one.
    pub(super) fn forget_earlier_needs(&mut self) {
        self.demand.peak = Limits::default();
    }

    /// Applies the leader's shares. Their validity begins with the report, because the response may have been delayed.
    ///
    /// A bucket that grows gains requests, because gateways hold their shares until they have regained the used ones.
    pub(super) fn set_grants(
        &mut self,
        share: &Share,
        granted: Limits<u32>,
        reported_at: Duration,
        now: Duration,
    ) {
        self.advance(share, now);
        self.grant = Some(Grant {
            shares: granted,
            reported_at,
        });
        let need = self.demand.need;
        if need.rate <= granted.rate && need.parallel <= granted.parallel {
            self.shortage.end(now);
        }
    }

    /// Fills the bucket, and ends the shares that have expired.
    fn advance(&mut self, share: &Share, now: Duration) {
        if let Some(Grant { shares, reported_at }) = self.grant
            && now >= reported_at + LARGER_SHARE_TIME
        {
            self.refill(share, reported_at + LARGER_SHARE_TIME);
            let equal = equal_share(share.gateways);
            let shares = Limits {
                rate: shares.rate.min(equal),
                parallel: shares.parallel.min(equal),
            };
            self.grant = Some(Grant { shares, reported_at });
            if now >= reported_at + SMALLER_SHARE_TIME {
                self.refill(share, reported_at + SMALLER_SHARE_TIME);
                self.end_grant(share, shares);
            }
        }
        self.refill(share, now);
    }

    /// The bucket gains no requests, because another gateway may have used them. That gateway therefore owes none.
    fn end_grant(&mut self, share: &Share, shares: Limits<u32>) {
        self.grant = None;
        if let Some(rate) = share.rate {
            let saved = share
                .bucket_size(rate, Some(shares.rate))
                .saturating_sub(self.until_full);
            self.until_full = share.bucket_size(rate, None).saturating_sub(saved);
        }
    }

    fn refill(&mut self, share: &Share, until: Duration) {
        let mut elapsed = until.saturating_sub(self.updated);
        self.updated += elapsed;
        if let Some(granted) = self.granted() {
            elapsed = elapsed.mul_f64(share.speed(granted.rate));
        }
        self.until_full = self.until_full.saturating_sub(elapsed);
    }
}

#[cfg(test)]
mod tests;
