//! Decides what happens to suspects that get no witness. Pure.

use std::time::Duration;

use tokio::time::Instant;

/// Wait for a witness if no other job is queued, for each suspect.
const WAIT_PER_SUSPECT: Duration = Duration::from_secs(1);
/// Longest wait for a witness. It delays a file whose lines are all bad.
const MAX_WAIT: Duration = Duration::from_secs(30);
/// Replaces [`MAX_WAIT`] if the route has worked. It gives an operator time to roll back.
const MAX_OUTAGE: Duration = Duration::from_secs(300);
/// Longest pause between two suspects that run without a witness on a broken service.
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// Limits for the whole delay if only failed jobs suggest a broken service, because they may be a block of bad lines.
const DELAY_PER_SUSPECT: Duration = Duration::from_secs(5);
const MAX_DELAY: Duration = Duration::from_secs(1800);
/// Failed jobs or requests in a row that can show a broken service.
const MIN_STREAK: usize = 5;
/// They do if the usual bad inputs would cause them with less than this probability.
const CHANCE: f64 = 1e-3;
/// An earlier outage also looks like bad inputs. With this limit for their share, [`MAX_STREAK`] failures always suffice.
const MAX_BAD_SHARE: f64 = 0.95;
const MAX_STREAK: usize = 200;
/// A client that succeeds earlier in an outage may have begun before it.
const CLIENT_DELAY: Duration = Duration::from_secs(10);
/// Wait for each failure of a client, because further ones may follow.
const NEXT_CLIENT: Duration = Duration::from_secs(5);

/// The work that has succeeded before an outage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum History {
    Nothing,
    /// Single jobs, before the failing ones were submitted.
    SimilarWork,
    /// Lines of the same file, or single jobs of the same queue.
    SameWork,
    /// Either of them, on an earlier revision.
    BeforeUpdate,
}

/// The responses of a revision to requests that are no jobs.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::jobs::runner) struct Clients {
    pub(in crate::jobs::runner) successes: u64,
    pub(in crate::jobs::runner) failures: u64,
    /// Whether all requests run the code of the jobs. Otherwise, a success says nothing about them.
    pub(in crate::jobs::runner) are_like_jobs: bool,
}

/// The suspects that stop waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Overdue {
    None,
    OneMore,
    All,
}

/// A time with suspects.
pub(super) struct Outage {
    /// Its start, or the last success of a job.
    since: Instant,
    history: History,
    /// The starts of the first runs that have failed, and are later than that of each success.
    streak: Vec<Instant>,
    /// The counts at `since`, or at the last success of a client.
    clients: Option<(Clients, Instant)>,
    /// How often the result was [`Overdue::OneMore`], and the last time.
    trickle: Option<(u32, Instant)>,
    pub(super) is_overdue: bool,
}

impl Outage {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            since: now,
            history: History::Nothing,
            streak: Vec::new(),
            clients: None,
            trickle: None,
            is_overdue: false,
        }
    }

    /// `first_run`: its start, if it extends the streak.
    pub(super) fn record_failure(&mut self, history: History, first_run: Option<Instant>) {
        self.history = self.history.max(history);
        let has_room = self.streak.len() < MAX_STREAK;
        self.streak.extend(first_run.filter(|_| has_room));
    }

    /// Returns the number of failures that leave the streak.
    pub(super) fn record_success(&mut self, started: Instant, now: Instant) -> usize {
        let mut old = std::mem::replace(self, Self::new(now));
        self.streak = old.streak.extract_if(.., |at| *at > started).collect();
        if !self.streak.is_empty() {
            self.history = old.history.min(History::SameWork);
        }
        old.streak.len()
    }

    /// `suspects`: `None` if further jobs are queued. `bad_share`: that of the jobs before the streak.
    pub(super) fn check(
        &mut self,
        suspects: Option<usize>,
        clients: Clients,
        bad_share: f64,
        now: Instant,
    ) -> Overdue {
        let (before, changed) = self.clients.get_or_insert((clients, self.since));
        if before.successes != clients.successes || before.failures > clients.failures {
            (*before, *changed) = (clients, now);
        }
        let failures = clients.failures - before.failures;
        let clients_fail = failures >= MIN_STREAK as u64;
        if !clients_fail && failures > 0 && now < self.since + NEXT_CLIENT * failures as u32 {
            self.is_overdue = false;
            return Overdue::None;
        }
        let clients_succeed =
            clients.are_like_jobs && clients.successes > 0 && *changed > self.since + CLIENT_DELAY;
        let streak = self.streak.len();
        let jobs_fail = streak >= MIN_STREAK && bad_share.min(MAX_BAD_SHARE).powf(streak as f64) < CHANCE;
        let max_delay = suspects.map_or(MAX_DELAY, |it| MAX_DELAY.min(DELAY_PER_SUSPECT * it as u32));
        let is_patient =
            self.history == History::SameWork && now < self.since + max_delay && !self.is_overdue;
        let is_broken = clients_fail
            || jobs_fail && !clients_succeed && (is_patient || self.history == History::BeforeUpdate);

        let (count, since, max_wait) = match self.trickle {
            Some((count, last)) => (count, last, MAX_PAUSE),
            None if self.history == History::Nothing && !clients_fail => (0, self.since, MAX_WAIT),
            None => (0, self.since, MAX_OUTAGE),
        };
        let wait = match suspects.filter(|_| !clients_fail && self.history != History::BeforeUpdate) {
            Some(suspects) => max_wait.min(WAIT_PER_SUSPECT * suspects as u32 * 2_u32.saturating_pow(count)),
            None => max_wait,
        };
        let is_due = now >= since + wait;
        self.is_overdue = !is_broken
            && (self.is_overdue || is_due || self.trickle.is_some() && now >= self.since + max_delay);
        if self.is_overdue {
            Overdue::All
        } else if is_due {
            self.trickle = Some((count + 1, now));
            Overdue::OneMore
        } else {
            Overdue::None
        }
    }
}
