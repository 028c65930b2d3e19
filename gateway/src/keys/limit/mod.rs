//! Decides whether a request is within the limits of its key. Pure.
//!
//! Each gateway enforces its share of the limits, without asking the others. This is an equal share, unless the leader has
//! recently granted another (ADR 26). The rate is a token bucket in the form of the generic cell rate algorithm
//! (ITU-T I.371), whose state is the time at which the bucket is full. A grant changes the size of the bucket, and the speed
//! of its clock.
//!
//! A request that exceeds the share, but not the whole limit, waits a moment for a larger grant.
//!
//! A limit in tokens has a bucket of its own, in which each token counts as one request. A request starts with one token, and
//! is charged the others later, so this bucket may go into debt (ADR 109).

#[cfg(test)]
mod tests;

use std::time::Duration;

use mosec_types::Rate;
use mosec_types::key_use::{KeyShare, KeyUse, LimitUse, Limits, WHOLE, equal_share};

use super::demand::KeyDemand;
use super::share::{Share, interval, share_for, share_of_rate, speed_of};
use super::shortage::Shortage;

/// Validity of a share above the equal one. It outlasts one lost report.
const LARGER_SHARE_TIME: Duration = Duration::from_secs(3);
/// Validity of a smaller share. It outlasts the larger ones that the leader grants in the 3 s until it misses this gateway.
const SMALLER_SHARE_TIME: Duration = Duration::from_secs(7);
/// The time that the rate may lose while regular reports move it from a full bucket to another. Long waits include it.
const MOVING_TIME: Duration = Duration::from_secs(2);
/// The time in which a share returns from a gateway that has only rejected a request of the key.
const RETURN_TIME: Duration = Duration::from_secs(5);

/// Shares that replace the equal ones for some seconds.
#[derive(Debug, Clone, Copy)]
struct Grant {
    shares: Limits<u32>,
    /// The part of the rate that the other gateways have not yet regained.
    unregained_elsewhere: u32,
    reported_at: Duration,
}

/// The limit that a request would exceed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExceededKeyLimit {
    Rate { retry_after: Duration },
    Parallel,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyAdmission {
    /// The request has started, or is rejected.
    Decided(Result<(), ExceededKeyLimit>),
    /// It needs another attempt after the next grant, or at this time.
    Waits { until: Duration },
}

/// Use of a key at this gateway. Times count from any fixed start.
#[derive(Debug, Default)]
pub(super) struct LocalKeyUse {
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
    demand: KeyDemand,
}

impl LocalKeyUse {
    /// Starts a request, rejects it, or lets it wait for a larger share. `arrived`: the time of its first attempt.
    pub(super) fn admit(&mut self, share: &Share, arrived: Duration, now: Duration) -> KeyAdmission {
        self.advance(share, now);
        let result = self.check(share);
        let until = match result {
            Ok(()) => None,
            Err(_) if self.fits_whole_limits(share) => self.shortage.wait_until(arrived, now),
            Err(_) => self.shortage.await_reports(arrived, now),
        };
        if let Some(until) = until {
            return KeyAdmission::Waits { until };
        }
        self.record(share, result, now);
        KeyAdmission::Decided(result)
    }

    /// Returns whether the share should move ahead of the regular reports.
    pub(super) fn is_short(&self, now: Duration) -> bool {
        self.waiting > 0 || self.shortage.is_urgent(now)
    }

    /// Records the decision on a request. A rejected one uses nothing, so that clients that retry too early still get their rate.
    fn record(&mut self, share: &Share, result: Result<(), ExceededKeyLimit>, now: Duration) {
        let requests = &mut self.demand.requests;
        if let Err(exceeded) = result {
            match exceeded {
                ExceededKeyLimit::Rate { .. } => requests.has_exceeded.rate = true,
                ExceededKeyLimit::Parallel => requests.has_exceeded.parallel = true,
            }
            self.shortage.record_rejection(now);
            return;
        }
        self.in_flight += 1;
        requests.most_in_flight = requests.most_in_flight.max(self.in_flight);
        requests.started = requests.started.saturating_add(1);
        if let Some(rate) = share.rate {
            self.until_full += interval(rate);
            self.whole_full_at = self.whole_full_after_start(rate);
            // A share of less than one request would regain it too slowly for the next.
            let granted = self
                .grant
                .map_or(equal_share(share.gateways), |it| it.shares.rate);
            if u64::from(rate.requests().get()) * u64::from(granted) < u64::from(WHOLE) {
                self.shortage.anticipate(now);
            }
        }
    }

    /// Returns whether another request would be allowed if this were the only gateway.
    fn fits_whole_limits(&self, share: &Share) -> bool {
        let fits_rate = |rate: Rate| self.time_until_room_alone(rate).is_zero();
        share.gateways > 1
            && share.parallel.is_none_or(|limit| self.in_flight < limit.get())
            && share.rate.is_none_or(fits_rate)
    }

    fn whole_full_after_start(&self, rate: Rate) -> Duration {
        self.whole_full_at.max(self.updated) + interval(rate)
    }

    /// Returns whether the current shares allow another request.
    fn check(&self, share: &Share) -> Result<(), ExceededKeyLimit> {
        let granted = self.granted();
        if let Some(limit) = share.parallel
            && self.in_flight >= share.part_of(limit, granted.map(|it| it.parallel))
        {
            return Err(ExceededKeyLimit::Parallel);
        }
        let Some(rate) = share.rate else { return Ok(()) };
        // Even the smallest share allows one request, which may have any number of tokens.
        if let Some(retry_after) = self.time_until_room(rate).filter(|_| share.counts_tokens) {
            return Err(ExceededKeyLimit::Rate { retry_after });
        }
        let granted = granted.map(|it| it.rate);
        let until_full = self.until_full + interval(rate);
        let wait = until_full.saturating_sub(share.bucket_size(rate, granted));
        if wait.is_zero() {
            return Ok(());
        }
        let retry_after = self.time_until_room(rate).unwrap_or_else(|| {
            let equal = wait * share.gateways;
            let Some(granted) = granted else { return equal };
            // A smaller share ends soon, because this request counts as demand.
            let larger = Some(granted).filter(|&it| it > equal_share(share.gateways));
            let own = larger.map_or(equal, |it| wait.div_f64(speed_of(it)));
            own.min(RETURN_TIME)
        });
        Err(ExceededKeyLimit::Rate { retry_after })
    }

    /// Returns the time until the whole rate allows another request. `None` if it does now, as far as this gateway knows.
    fn time_until_room(&self, rate: Rate) -> Option<Duration> {
        let alone = self.time_until_room_alone(rate);
        let excess = |all: f64| all - f64::from(rate.requests().get() - 1);
        let excess = self.unregained_everywhere(rate).map_or(0.0, excess);
        let mut together = interval(rate).mul_f64(excess.max(0.0));
        let is_spread = self.grant.is_some_and(|it| it.unregained_elsewhere > 0);
        if is_spread && together >= 10 * MOVING_TIME {
            together += MOVING_TIME;
        }
        Some(alone.max(together)).filter(|it| !it.is_zero())
    }

    /// The same if this were the only gateway.
    fn time_until_room_alone(&self, rate: Rate) -> Duration {
        let size = interval(rate) * rate.requests().get();
        self.whole_full_after_start(rate)
            .saturating_sub(self.updated + size)
    }

    /// Returns whether the requests at this gateway would have left less than half of the whole bucket.
    fn has_used_most_of_burst(&self, share: &Share) -> bool {
        let until_full = self.whole_full_at.saturating_sub(self.updated);
        share.rate.is_some_and(|rate| until_full > rate.period() / 2)
    }

    fn granted(&self) -> Option<Limits<u32>> {
        self.grant.map(|it| it.shares)
    }

    /// Ends a request that has started.
    pub(super) fn end(&mut self) {
        self.in_flight = self.in_flight.saturating_sub(1);
    }

    /// Replaces the number of tokens that a request was `charged` with the number that it has `used`.
    pub(super) fn correct(&mut self, share: &Share, charged: u32, used: u32, now: Duration) {
        let Some(rate) = share.rate else { return };
        self.advance(share, now);
        let [before, after] = [charged, used].map(|tokens| interval(rate) * tokens);
        self.until_full = (self.until_full + after).saturating_sub(before);
        self.whole_full_at = (self.whole_full_at.max(self.updated) + after).saturating_sub(before);
        let started = &mut self.demand.requests.started;
        *started = started.saturating_add(used).saturating_sub(charged);
    }

    /// Returns whether the current shares would allow a request.
    pub(super) fn has_room(&mut self, share: &Share, now: Duration) -> bool {
        self.advance(share, now);
        self.check(share).is_ok()
    }

    /// Returns the use of the limits, or `None` if the key has no demand and equal shares.
    pub(super) fn sample(&mut self, share: &Share, now: Duration) -> Option<KeyUse> {
        self.advance(share, now);
        let in_flight = self
            .demand
            .requests
            .most_in_flight
            .max(self.in_flight + self.waiting);
        let need_of_rate = |rate| share_of_rate(rate, self.unregained(rate) + f64::from(self.waiting));
        let need = Limits {
            rate: share.rate.map_or(0, need_of_rate).min(WHOLE),
            parallel: share.parallel.map_or(0, |limit| share_for(in_flight, limit)),
        };
        self.demand.sample(need, share.rate, now);

        let equal = equal_share(share.gateways);
        let KeyDemand { need, peak, .. } = self.demand;
        let demand = |need: u32, peak: u32| {
            if self.waiting == 0 || need == 0 {
                return peak;
            }
            // The need may still grow, and further requests should not have to wait again.
            peak.max(equal).max(2 * need).min(WHOLE)
        };
        let granted = self.granted().unwrap_or(Limits::both(equal));
        let open = share.parallel.map_or(0, |limit| share_for(self.in_flight, limit));
        let rate = LimitUse {
            demand: demand(need.rate, peak.rate),
            held: granted.rate.max(self.used_share(share)),
        };
        let parallel = LimitUse {
            demand: demand(need.parallel, peak.parallel),
            held: granted.parallel.max(open),
        };
        let limits = Limits { rate, parallel };
        if limits == KeyUse::unused(share.gateways).limits {
            return None;
        }
        let unregained = share
            .rate
            .map_or(0, |rate| share_of_rate(rate, self.unregained(rate)));
        Some(KeyUse { limits, unregained })
    }

    /// Returns the number of requests that the bucket has not yet regained.
    fn unregained(&self, rate: Rate) -> f64 {
        self.until_full.div_duration_f64(interval(rate))
    }

    /// The same for all gateways. Only a grant says this.
    fn unregained_everywhere(&self, rate: Rate) -> Option<f64> {
        let elsewhere = f64::from(self.grant?.unregained_elsewhere) / f64::from(WHOLE);
        Some(self.unregained(rate) + elsewhere * f64::from(rate.requests().get()))
    }

    /// Returns the share that the bucket holds because of these requests.
    fn used_share(&self, share: &Share) -> u32 {
        let used = |rate: Rate| share_for(self.unregained(rate).ceil() as u32, rate.requests());
        share.rate.map_or(0, used)
    }

    /// Returns the part of the rate with which the bucket regains them, even if its grant is smaller.
    fn regaining_share(&self, share: &Share) -> u32 {
        if let Some(rate) = share.rate.filter(|_| share.counts_tokens)
            && let Some(all) = self.unregained_everywhere(rate)
            && all > f64::from(rate.requests().get())
        {
            // With debts, the used shares of all gateways add up to more than the whole rate.
            return (self.unregained(rate) / all * f64::from(WHOLE)) as u32;
        }
        self.used_share(share)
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
        granted: KeyShare,
        reported_at: Duration,
        now: Duration,
    ) {
        self.advance(share, now);
        let had_whole_burst = self
            .granted()
            .is_some_and(|shares| share.is_whole_burst(shares.rate));
        self.grant = Some(Grant {
            shares: granted.limits,
            unregained_elsewhere: granted.unregained_elsewhere,
            reported_at,
        });
        let need = self.demand.need;
        if need.rate <= granted.limits.rate && need.parallel <= granted.limits.parallel {
            self.shortage.end_urgency();
            // No grant exceeds the whole rate, so further waits would only slow the client down instead of rejecting it.
            let exceeds_rate = had_whole_burst && self.has_used_most_of_burst(share);
            if !exceeds_rate {
                self.shortage.allow_waits(now);
            }
        }
    }

    /// Fills the bucket, and ends the shares that have expired.
    fn advance(&mut self, share: &Share, now: Duration) {
        if let Some(
            grant @ Grant {
                shares, reported_at, ..
            },
        ) = self.grant
            && now >= reported_at + LARGER_SHARE_TIME
        {
            self.refill(share, reported_at + LARGER_SHARE_TIME);
            let equal = equal_share(share.gateways);
            let shares = Limits {
                rate: shares.rate.min(equal),
                parallel: shares.parallel.min(equal),
            };
            self.grant = Some(Grant { shares, ..grant });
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
        let before = self.updated;
        let elapsed = until.saturating_sub(self.updated);
        self.updated += elapsed;
        let regained = match self.grant {
            // Dividing `elapsed` would lose a remainder each time.
            None => self.updated / share.gateways - before / share.gateways,
            // The leader grants a used share to no other gateway, so the rate would otherwise lose it.
            Some(grant) if self.updated <= grant.reported_at + LARGER_SHARE_TIME => {
                elapsed.mul_f64(speed_of(grant.shares.rate.max(self.regaining_share(share))))
            }
            Some(grant) => elapsed.mul_f64(speed_of(grant.shares.rate)),
        };
        self.until_full = self.until_full.saturating_sub(regained);
    }
}
