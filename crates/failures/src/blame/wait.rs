//! Decides how long suspects wait for a later success. Pure.
//!
//! A file of bad lines looks like a broken service, so the wait has a limit. It is one second for each suspect, up to 30 s, or up to
//! five minutes if the route has worked before. It is that maximum if further jobs are queued, clients fail, or an update came before.
//!
//! At the limit, all suspects are overdue, unless the service counts as *broken*. It does if the requests of clients fail too, or if
//! work that has succeeded now fails more often in a row than its bad inputs explain. Then only one suspect becomes overdue at a time,
//! with growing pauses, so that a long outage costs few jobs. Without failing clients or an update, this lasts at most 5 s for each
//! suspect, because the jobs may be a block of bad lines.

use std::time::Duration;

use crate::input_failures::is_unusual_streak;
use tokio::time::Instant;

/// Wait if no other job is queued, for each suspect.
const WAIT_PER_SUSPECT: Duration = Duration::from_secs(1);
/// Longest wait. It delays a file whose lines are all bad.
const MAX_WAIT: Duration = Duration::from_secs(30);
/// Replaces [`MAX_WAIT`] if the route has worked. It gives an operator time to roll back.
const MAX_OUTAGE: Duration = Duration::from_secs(300);
/// Longest pause between two suspects that become overdue on a broken service.
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// Limits for the whole delay if only failed jobs suggest a broken service, because they may be a block of bad lines.
const DELAY_PER_SUSPECT: Duration = Duration::from_secs(5);
const MAX_DELAY: Duration = Duration::from_secs(1800);
/// Minimum number of failed jobs or requests in a row that can show a broken service.
const MIN_STREAK: usize = 5;
/// An earlier outage also looks like bad inputs. With this limit for their share, [`MAX_STREAK`] failures always suffice.
const MAX_INPUT_FAILURE_RATE: f64 = 0.95;
const MAX_STREAK: usize = 200;
/// A client that succeeds earlier in an outage may have begun before it.
const CLIENT_DELAY: Duration = Duration::from_secs(10);
/// The wait lasts at least this long for each failure of a client, because further ones may follow.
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
pub struct ClientResults {
    pub successes: u64,
    pub failures: u64,
    /// Whether all requests run the code of the jobs. Otherwise, a success says nothing about them.
    pub are_like_jobs: bool,
}

/// The evidence from the requests of clients during a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClientHealth {
    Unknown,
    Succeed,
    /// The latest ones have failed, but too few to be sure. No suspect becomes overdue meanwhile.
    MayFail,
    Fail,
}

/// The suspects that stop waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Overdue {
    None,
    OneMore,
    All,
}

/// The time in which a route has suspects, but no success.
pub(super) struct SuspectWait {
    /// Its start, or the last success of a job.
    since: Instant,
    history: History,
    /// The start times of the first runs that have failed, and have started after the latest success.
    streak: Vec<Instant>,
    /// The counts at `since` or at the last success of a client, and that time.
    clients: Option<(ClientResults, Instant)>,
    /// How often the result was [`Overdue::OneMore`], and the last time.
    overdue_one_by_one: Option<(u32, Instant)>,
    /// Whether all suspects are overdue.
    pub(super) are_all_overdue: bool,
}

impl SuspectWait {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            since: now,
            history: History::Nothing,
            streak: Vec::new(),
            clients: None,
            overdue_one_by_one: None,
            are_all_overdue: false,
        }
    }

    pub(super) fn record_history(&mut self, history: History) {
        self.history = self.history.max(history);
    }

    /// Records that the first run of a job has failed, and no job that started later has succeeded.
    pub(super) fn extend_streak(&mut self, started: Instant) {
        if self.streak.len() < MAX_STREAK {
            self.streak.push(started);
        }
    }

    /// Begins the wait again. Returns the number of failures that leave the streak, because they have started earlier.
    pub(super) fn record_success(&mut self, started: Instant, now: Instant) -> u32 {
        let mut old = std::mem::replace(self, Self::new(now));
        self.streak = old.streak.extract_if(.., |at| *at > started).collect();
        if !self.streak.is_empty() {
            self.history = old.history.min(History::SameWork);
        }
        old.streak.len() as u32
    }

    /// `suspects`: their number, or `None` if further jobs are queued. `input_failure_rate`: its value before the streak.
    pub(super) fn check(
        &mut self,
        suspects: Option<usize>,
        clients: ClientResults,
        input_failure_rate: f64,
        now: Instant,
    ) -> Overdue {
        let clients = self.follow_clients(clients, now);
        if clients == ClientHealth::MayFail {
            self.are_all_overdue = false;
            return Overdue::None;
        }
        let max_delay = suspects.map_or(MAX_DELAY, |it| MAX_DELAY.min(DELAY_PER_SUSPECT * it as u32));
        let has_used_delay = now >= self.since + max_delay;
        let is_due = now >= self.next_due(suspects, clients);
        if self.is_broken(clients, input_failure_rate, has_used_delay) {
            self.are_all_overdue = false;
        } else if is_due || (self.overdue_one_by_one.is_some() && has_used_delay) {
            self.are_all_overdue = true;
        }
        if self.are_all_overdue {
            return Overdue::All;
        }
        if !is_due {
            return Overdue::None;
        }
        let count = self.overdue_one_by_one.map_or(0, |(count, _)| count);
        self.overdue_one_by_one = Some((count + 1, now));
        Overdue::OneMore
    }

    fn follow_clients(&mut self, clients: ClientResults, now: Instant) -> ClientHealth {
        let (before, changed) = self.clients.get_or_insert((clients, self.since));
        if before.successes != clients.successes || before.failures > clients.failures {
            *before = clients;
            *changed = now;
        }
        let failures = clients.failures - before.failures;
        if failures >= MIN_STREAK as u64 {
            ClientHealth::Fail
        } else if failures > 0 && now < self.since + NEXT_CLIENT * failures as u32 {
            ClientHealth::MayFail
        } else if clients.are_like_jobs && clients.successes > 0 && *changed > self.since + CLIENT_DELAY {
            ClientHealth::Succeed
        } else {
            ClientHealth::Unknown
        }
    }

    /// `has_used_delay`: whether the limit has passed that applies if only failed jobs suggest a broken service.
    fn is_broken(&self, clients: ClientHealth, input_failure_rate: f64, has_used_delay: bool) -> bool {
        match clients {
            ClientHealth::Fail => return true,
            ClientHealth::Succeed => return false,
            ClientHealth::MayFail | ClientHealth::Unknown => {}
        }
        let streak = self.streak.len();
        let rate = input_failure_rate.min(MAX_INPUT_FAILURE_RATE);
        if streak < MIN_STREAK || !is_unusual_streak(streak as u32, rate) {
            return false;
        }
        match self.history {
            History::BeforeUpdate => true,
            History::SameWork => !has_used_delay && !self.are_all_overdue,
            History::SimilarWork | History::Nothing => false,
        }
    }

    /// Returns when the next suspect becomes overdue.
    fn next_due(&self, suspects: Option<usize>, clients: ClientHealth) -> Instant {
        let clients_fail = clients == ClientHealth::Fail;
        let max_wait = if self.overdue_one_by_one.is_some() {
            MAX_PAUSE
        } else if self.history == History::Nothing && !clients_fail {
            MAX_WAIT
        } else {
            MAX_OUTAGE
        };
        let (count, start) = self.overdue_one_by_one.unwrap_or((0, self.since));
        // Few suspects are not worth a long wait, unless there is other evidence of an outage.
        if let Some(suspects) = suspects
            && !clients_fail
            && self.history != History::BeforeUpdate
        {
            let wait = WAIT_PER_SUSPECT * suspects as u32 * 2_u32.saturating_pow(count);
            return start + wait.min(max_wait);
        }
        start + max_wait
    }
}
