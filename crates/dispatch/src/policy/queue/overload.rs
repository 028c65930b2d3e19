//! Hot path. Decides from the lost requests of a queue whether it is overloaded (ADR 75). Pure.
//!
//! A request is lost if its deadline passes or its client leaves. No setting says how long clients wait, so all times are
//! multiples of their *patience*: the greatest age of a recently lost request.
//!
//! - Requests report back if they end late, because a stage that cancels work may lose none in its queue.
//! - Clients also stop streams on purpose. If the requests that are passed over then keep waiting, such streams stop counting for a while.
//! - The newest request going first would sustain itself with clients that wait for each answer: it starves some, which then look like
//!   an overload. The queue therefore tries the usual order from time to time, unless it loses more requests than it starts.
//! - Such a *trial* ends as soon as a request starts at an age that was too late before. By the time of its loss, all replicas would be
//!   running such requests.

use std::time::Duration;

use mosec_types::RequestId;
use tokio::time::Instant;

use super::EXPIRY_CHECK_INTERVAL;
use crate::request::late::{Late, Wait};

/// Number of separate losses that show an overload. One client that leaves can cause two: in the queue, and at a replica.
const MIN_STREAK: u32 = 3;
/// Losses are separate if this time and the start of a request lie between them. A stage that only pauses starts none.
const MIN_GAP: Duration = Duration::from_millis(50);
/// A streak ends if fewer than one in this many requests are lost.
const STARTS_PER_LOSS: u64 = 10;
/// Length of a trial, and the time from a failed trial to the next, in multiples of the patience. Each failure costs a few
/// batches.
const TRIAL_ROUNDS: u32 = 8;
/// Minimum time between two false alarms, in the same unit. Each one doubles the wait of the queued requests.
const FALSE_ALARM_ROUNDS: u32 = 50;
/// A lane keeps up while its oldest request has waited for less than one in this many parts of the patience.
const KEEPING_UP_PARTS: u32 = 4;
/// A call of a stream that has run for hours says nothing about the patience of clients.
const MAX_PATIENCE: Duration = Duration::from_secs(600);

/// The order of the requests of one lane.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Order {
    #[default]
    OldestFirst,
    NewestFirst,
    /// Oldest first, except for the requests that were queued before this time.
    ///
    /// Clients that wait for each answer keep a queue at the same length, so `NewestFirst` would lose its oldest requests
    /// forever. Only a trial distinguishes them from an overload.
    Trial(Instant),
}

impl Order {
    /// Returns whether a request runs only if no newer one waits.
    pub(super) fn passes_over(self, queued: Instant) -> bool {
        match self {
            Self::OldestFirst => false,
            Self::NewestFirst => true,
            Self::Trial(since) => queued < since,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Overload {
    order: Order,
    patience: Duration,
    last_loss: Option<(RequestId, Instant)>,
    /// When the latest request has arrived. It is set only after a loss.
    last_arrival: Option<Instant>,
    /// When the order is reviewed.
    review: Option<Instant>,
    /// Whether the batches are so long that a whole streak would cost too much in each trial.
    is_slow: bool,
    /// The lowest age at which a request has started too late, if that was near the end of the patience.
    late_age: Option<Duration>,
    /// Whether a request of the trial has started at that age. If the trial waited for its loss, all replicas would by then run
    /// requests that are too late.
    has_trial_failed: bool,
    /// The patience at the start of an overload, until a request that was passed over is lost at about this age.
    unconfirmed: Option<Duration>,
    /// Set after an overload that was not confirmed. Streams that are cut off do not count until then.
    false_alarm_until: Option<Instant>,
    tally: StreakCounts,
}

/// The requests since the start of a streak, or since the last review.
#[derive(Debug, Default)]
struct StreakCounts {
    started: u64,
    lost: u64,
    streak: u32,
    /// When the streak last grew.
    last_growth: Option<Instant>,
    /// Whether a request or a call has started since then.
    has_moved: bool,
}

impl Overload {
    pub(super) fn order(&self) -> Order {
        self.order
    }

    /// Returns the order of a lane beside others. `oldest`: when its oldest request was queued.
    ///
    /// A lane that keeps up stays in order. Otherwise, a burst of its own requests could pass over one until it expires.
    pub(super) fn order_of_lane(&self, oldest: Instant) -> Order {
        let keeps_up = |now| oldest + self.patience / KEEPING_UP_PARTS > now;
        match self.order {
            Order::NewestFirst if self.last_arrival.is_some_and(keeps_up) => Order::OldestFirst,
            order => order,
        }
    }

    /// `is_begun`: whether this is a further call of a request.
    pub(super) fn record_start(&mut self, is_begun: bool) {
        self.tally.started += u64::from(!is_begun);
        self.tally.has_moved = true;
    }

    /// Records a request that starts after it has waited.
    pub(super) fn record_wait(&mut self, wait: Wait) {
        let is_in_trial = matches!(self.order, Order::Trial(since) if wait.queued >= since);
        if is_in_trial && self.late_age.is_some_and(|age| wait.age_at_start() >= age) {
            self.has_trial_failed = true;
            self.last_loss = Some((wait.request, wait.left));
            // Unless this request is late too, the next trial waits for losses.
            self.late_age = None;
        }
    }

    pub(super) fn record_late(&mut self, late: Late) {
        let Late { wait, lost, .. } = late;
        // With a shorter wait, another order would hardly have saved the request.
        let was_delayed = (wait.left - wait.queued) * 4 >= lost - wait.queued;
        let is_on_purpose = late.is_cut_off && self.false_alarm_until.is_some_and(|until| lost < until);
        if was_delayed && !is_on_purpose && self.order != Order::NewestFirst {
            self.record_loss(wait, lost);
        }
        let age = wait.age_at_start();
        if self.last_loss.is_some() && !is_on_purpose && age >= self.patience * 3 / 4 {
            self.late_age = Some(self.late_age.map_or(age, |lowest| lowest.min(age)));
        }
    }

    /// Records a request that was lost in the queue.
    pub(super) fn record_loss(&mut self, wait: Wait, now: Instant) {
        let is_expected = matches!(self.order, Order::Trial(since) if wait.queued < since);
        if is_expected || self.last_loss.is_some_and(|(last, _)| last == wait.request) {
            return;
        }
        if self.order != Order::NewestFirst && !self.has_streak(now) {
            (self.tally, self.patience) = Default::default();
        }
        self.unconfirmed
            .take_if(|patience| now - wait.began <= *patience * 5 / 4 + EXPIRY_CHECK_INTERVAL);
        self.patience = self.patience.max(now - wait.began).min(MAX_PATIENCE);
        self.last_loss = Some((wait.request, now));
        let tally = &mut self.tally;
        tally.lost += 1;
        let is_separate = |at| now >= at + MIN_GAP && tally.has_moved;
        if tally.last_growth.is_none_or(is_separate) {
            tally.streak += 1;
            if self.order == Order::OldestFirst {
                self.is_slow = tally.last_growth.is_some_and(|at| now > at + self.patience / 10);
            }
            tally.last_growth = Some(now);
            tally.has_moved = false;
        }
    }

    /// Updates the order when a request arrives. It changes at no other time, so a single burst keeps its order.
    /// `oldest`: returns when the oldest waiting request was queued.
    #[inline]
    pub(super) fn record_arrival(&mut self, oldest: impl FnOnce() -> Option<Instant>, now: Instant) {
        let Some((_, last_loss)) = self.last_loss else {
            return;
        };
        self.last_arrival = Some(now);
        let is_due = self.review.is_none_or(|at| at <= now);
        let streak = if self.has_streak(now) {
            self.tally.streak
        } else {
            0
        };
        let (order, rounds) = match self.order {
            Order::OldestFirst if streak >= MIN_STREAK => (Order::NewestFirst, 1),
            Order::Trial(_)
                if self.has_trial_failed || streak >= MIN_STREAK || (streak > 0 && self.is_slow) =>
            {
                (Order::NewestFirst, TRIAL_ROUNDS)
            }
            Order::NewestFirst if now > last_loss + self.patience * TRIAL_ROUNDS => {
                return self.reset();
            }
            // The overload has ended, or the clients have left for other reasons. No request stays behind.
            Order::NewestFirst if now > last_loss + self.patience || is_due && self.unconfirmed.is_some() => {
                (Order::Trial(oldest().unwrap_or(now)), TRIAL_ROUNDS)
            }
            // More requests wait than the stage can start in time, so a trial would fail.
            Order::NewestFirst if is_due && self.tally.lost >= self.tally.started => (Order::NewestFirst, 1),
            Order::NewestFirst if is_due => (Order::Trial(now), TRIAL_ROUNDS),
            _ if is_due && streak == 0 => return self.reset(),
            _ => return,
        };
        if self.unconfirmed.take().is_some() {
            self.false_alarm_until = Some(now + self.patience * FALSE_ALARM_ROUNDS);
        } else if self.order == Order::OldestFirst {
            self.unconfirmed = Some(self.patience);
        }
        self.order = order;
        self.review = Some(now + self.patience * rounds);
        self.tally = StreakCounts::default();
        self.has_trial_failed = false;
    }

    fn reset(&mut self) {
        *self = Self {
            false_alarm_until: self.false_alarm_until,
            ..Self::default()
        };
    }

    fn has_streak(&self, now: Instant) -> bool {
        self.tally.started < self.tally.lost * STARTS_PER_LOSS
            && self.last_loss.is_some_and(|(_, at)| now < at + self.patience * 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(3);

    /// Returns the stay of a request that starts at `left`, after this number of milliseconds.
    fn wait(id: u64, millis: u64, left: Instant) -> Wait {
        let queued = left - Duration::from_millis(millis);
        Wait {
            request: RequestId(id),
            began: queued,
            queued,
            left,
        }
    }

    /// Lets requests arrive and expire until a trial has lasted for the patience.
    fn reach_trial(overload: &mut Overload, now: &mut Instant) {
        while overload.order() == Order::NewestFirst {
            *now += Duration::from_millis(100);
            overload.record_start(false);
            overload.record_start(false);
            overload.record_loss(wait(rand::random(), 3000, *now), *now);
            overload.record_arrival(|| None, *now);
        }
        *now += PATIENCE;
    }

    #[test]
    fn a_trial_ends_with_the_first_start_at_an_age_that_was_too_late_before() {
        let mut overload = Overload::default();
        let mut now = Instant::now() + PATIENCE;
        for id in 0..3 {
            now += Duration::from_millis(100);
            let wait = wait(id, 2600, now);
            overload.record_start(false);
            overload.record_late(Late {
                wait,
                lost: wait.began + PATIENCE,
                is_cut_off: false,
            });
        }
        overload.record_arrival(|| None, now);
        assert_eq!(overload.order(), Order::NewestFirst);

        // The request that ends the trial is not late, so the next trial needs real losses.
        for (millis, ends_trial) in [(2500, false), (2600, true), (2900, false)] {
            reach_trial(&mut overload, &mut now);
            overload.record_wait(wait(9, millis, now));
            for _ in 0..2 {
                now += Duration::from_millis(200);
                overload.record_arrival(|| None, now);
                assert_eq!(overload.order() == Order::NewestFirst, ends_trial, "{millis} ms");
            }
        }
    }
}
