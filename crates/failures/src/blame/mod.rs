//! Decides whether a server error is the fault of its job (ADR 82). Pure.
//!
//! A bad input and a broken service give the same errors, so other jobs are the evidence. `scenarios/` has an example of each rule.
//!
//! 1. A job with a server error is a *suspect*. It stays at this gateway, uses no slot while it waits, and is repeated at once.
//! 2. Each further repeat waits for a *later success*: that of a job which has started after the suspect's last failure. This shows
//!    that the service works. The fourth failure is final, unless a neighbor may have caused it. In a cluster, the fourth run also
//!    waits until another node can have taken over.
//! 3. If no later success comes, [`wait`] decides which suspects are *overdue*, and run without one. While no job runs, a *probe*
//!    repeats one suspect from time to time to notice the repair. Its failure does not count.
//! 4. If an error can hit all requests of a replica, the next repeats run beside fewer jobs, and finally alone. After the death of
//!    an engine, repeats other than the first one and probes also wait until a job has succeeded, or the engine has been stopped.
//! 5. After 16 jobs have failed for good without a later success, the following ones fail at their first error. Each success halves
//!    that count, and a pause or another revision resets it.
//! 6. A new revision is a reason to repeat all suspects, because it may be the repair.
//! 7. After three bad jobs, repeats are marked as *likely bad*, so that healthy replicas do not avoid them. The marks end when a job
//!    succeeds after two failures.
//! 8. The number of suspects is limited. At the limits, first one bulk file, then all files, and then all jobs stay in the store.
//!
//! `runner/retry.rs` finds the [`ErrorScope`] of a response, and `runner/send.rs` chooses the revision for a repeat. In this module,
//! a *batch* is a bulk file, and a *neighbor* is a request that has run together with a job.

#[cfg(test)]
mod tests;
mod wait;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use crate::input_failures::InputFailureRate;
use mosec_types::Revision;
use mosec_types::peers::Tally;
use tokio::time::Instant;

pub use self::wait::ClientResults;
use self::wait::{History, Overdue, SuspectWait};

/// Failed runs after which a job is to blame, unless a neighbor may have caused the last one.
const MAX_FAILURES: u32 = 4;
/// Limits for the running jobs during a repeat. Each failure that a neighbor may have caused selects the next one.
const GROUP_SIZES: [usize; 3] = [usize::MAX, 16, 1];
const PROBE_PAUSE: Duration = Duration::from_secs(1);
/// Replaces [`PROBE_PAUSE`] if each suspect has had its probe, or if there is only one.
const LONG_PROBE_PAUSE: Duration = Duration::from_secs(15);
/// Time in which an agent stops a dead engine: three health checks at intervals of 5 s, and one more interval.
const DEAD_ENGINE_TIME: Duration = Duration::from_secs(20);
/// Time in which a node whose replicas fail learns from its heartbeats that another can take over.
const TAKEOVER_TIME: Duration = Duration::from_secs(3);
/// No line of a batch is claimed while it has this many suspects, in addition to four times the slots of the route.
const MAX_SUSPECTS: usize = 1000;
/// A route has room for the suspects of this many batches. Each costs memory, and time in each renewal of the lease.
const MAX_BATCHES: usize = 5;
/// Number of remembered batches that have outlasted a wait.
const MAX_BAD_BATCHES: usize = 5;
/// After this many jobs have failed for good without a later success, the following ones are not repeated.
const MAX_FAILED_JOBS_WITHOUT_SUCCESS: u32 = 16;
/// After this many bad jobs, and no good one that has failed twice, the next suspects are likely bad too.
const MANY_BAD_JOBS: u32 = 3;
/// A job that starts after such a pause belongs to other work.
const IDLE_TIME: Duration = Duration::from_secs(5);

/// The requests that a server error affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorScope {
    /// It affects only the requests of one call, such as an exception in `forward`.
    Contained,
    /// It affects all requests of a replica, such as an exception in `step`.
    Spreading,
    /// It affects all requests of an engine, and later ones too until the engine is restarted.
    DeadEngine,
}

/// A run of a job that has ended.
#[derive(Debug, Clone, Copy)]
pub struct JobRun<'a> {
    pub started: Instant,
    pub revision: Revision,
    /// The batch of a line. All single jobs count as the same work.
    pub batch: Option<&'a str>,
    /// The time that the job has spent in the queue.
    pub waited: Duration,
    /// Whether the store is known to have a successful line of the batch.
    pub has_batch_succeeded: bool,
}

/// The failures of a job that is repeated.
#[derive(Debug, Clone, Copy)]
pub struct Suspect {
    /// The revision of its last failure.
    pub revision: Revision,
    failed_at: Instant,
    /// Excludes those of probes.
    failures: u32,
    /// Index in [`GROUP_SIZES`].
    isolation: usize,
    probe: Probe,
    /// Whether its repeats no longer wait for a later success.
    is_overdue: bool,
}

impl Suspect {
    /// Returns whether the next run is the last one, and would start within [`TAKEOVER_TIME`] of the failure.
    fn is_last_run_early(&self, now: Instant) -> bool {
        self.failures == MAX_FAILURES - 1 && now < self.failed_at + TAKEOVER_TIME
    }
}

/// A repeat that only looks for the end of an outage. Its failure does not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Probe {
    Unused,
    Running,
    Used,
}

/// The jobs of a route at this gateway.
#[derive(Debug, Clone, Copy)]
pub struct JobLoad {
    /// Includes the repeats.
    pub running: usize,
    /// No repeat starts while this many jobs run.
    pub max_running: usize,
    /// Whether further jobs wait, which could succeed.
    pub has_backlog: bool,
    /// Whether there may be several nodes. The last run of a job then waits for [`TAKEOVER_TIME`].
    pub is_cluster: bool,
    pub clients: ClientResults,
    /// The revision that gets all requests. `None` during a rollout.
    pub revision: Option<Revision>,
}

/// The success that has started last.
struct LatestSuccess {
    time: Range<Instant>,
    revision: Revision,
    batch: Option<String>,
}

/// The suspects of one route. `T` is a job.
pub struct JobBlame<T> {
    waiting: Vec<(T, Suspect)>,
    /// The running repeats, by their [`Suspect::isolation`].
    repeats: [usize; GROUP_SIZES.len()],
    /// Whether a repeat is due, but has no room.
    is_backed_up: bool,
    latest_success: Option<LatestSuccess>,
    /// The recent share of jobs that have failed while others succeeded.
    input_failure_rate: InputFailureRate<32>,
    /// Set while there are suspects.
    wait: Option<SuspectWait>,
    /// The time in which an engine may be dead.
    dead_engine: Option<Range<Instant>>,
    last_failure: Option<(Instant, Revision)>,
    /// Recent jobs that have failed for good without a later success.
    failed_without_success: u32,
    /// Jobs that have failed for good while others succeeded, since the last success of one that had failed twice.
    bad_in_a_row: u32,
    /// The latest batches that have outlasted a wait. Their next block of bad lines gets only the short one.
    bad_batches: Vec<String>,
}

impl<T> Default for JobBlame<T> {
    fn default() -> Self {
        Self {
            waiting: Vec::new(),
            repeats: Default::default(),
            is_backed_up: false,
            latest_success: None,
            input_failure_rate: InputFailureRate::default(),
            wait: None,
            dead_engine: None,
            last_failure: None,
            failed_without_success: 0,
            bad_in_a_row: 0,
            bad_batches: Vec::new(),
        }
    }
}

impl<T> JobBlame<T> {
    /// `earlier`: the failures of the job, if this was a repeat.
    pub fn record_success(&mut self, run: JobRun, earlier: Option<Suspect>, now: Instant) {
        // The first failure may have been that of a neighbor in its batch.
        if earlier.is_some_and(|it| it.failures > 1) {
            self.bad_in_a_row = 0;
        }
        if !self.has_success_since(run.started) {
            self.latest_success = Some(LatestSuccess {
                time: run.started..now,
                revision: run.revision,
                batch: run.batch.map(str::to_owned),
            });
        }
        if let Some(wait) = &mut self.wait {
            let failures = wait.record_success(run.started, now);
            self.input_failure_rate.record(Tally {
                successes: 0,
                failures,
            });
        }
        self.input_failure_rate.record(Tally::SUCCESS);
        self.dead_engine.take_if(|dead| dead.start <= run.started);
        // A rare success among bad lines must not begin another wait.
        self.failed_without_success /= 2;
    }

    /// Returns the failures of a job that is to be repeated, or `None` if the error is final.
    ///
    /// `earlier`: its failures if this was a repeat. `crashes`: if this run has crashed its replica, the earlier attempts
    /// of the job in the store, which count as failures too.
    pub fn judge(
        &mut self,
        run: JobRun,
        scope: ErrorScope,
        earlier: Option<Suspect>,
        crashes: u32,
        now: Instant,
    ) -> Option<Suspect> {
        let may_be_victim = match scope {
            ErrorScope::Contained => false,
            ErrorScope::Spreading => true,
            ErrorScope::DeadEngine => !self.has_dead_engine(run.started),
        };
        if scope == ErrorScope::DeadEngine {
            self.dead_engine.take_if(|dead| dead.end <= now);
            // This may already be the next process of the engine.
            self.dead_engine.get_or_insert(now..now).end = now + DEAD_ENGINE_TIME;
        }
        let are_all_overdue = self.record_failure(run, earlier.is_none(), now);
        let mut suspect = Suspect {
            revision: run.revision,
            failed_at: now,
            failures: earlier.map_or(crashes, |it| it.failures),
            isolation: earlier.map_or(0, |it| it.isolation),
            probe: earlier.map_or(Probe::Unused, |it| it.probe),
            is_overdue: earlier.is_some_and(|it| it.is_overdue),
        };
        if suspect.probe == Probe::Running {
            suspect.probe = Probe::Used;
            return Some(suspect);
        }
        // The first repeat follows no success, so its failure says nothing about neighbors.
        let needs_isolation = may_be_victim && suspect.failures != 1 && GROUP_SIZES[suspect.isolation] > 1;
        if needs_isolation {
            suspect.isolation += 1;
        }
        suspect.failures += 1;
        let skips_repeats = self.failed_without_success >= MAX_FAILED_JOBS_WITHOUT_SUCCESS;
        if !skips_repeats && (suspect.failures < MAX_FAILURES || needs_isolation) {
            return Some(suspect);
        }
        if skips_repeats && are_all_overdue && !self.is_bad_batch(run) {
            self.bad_batches.splice(..0, run.batch.map(str::to_owned));
            self.bad_batches.truncate(MAX_BAD_BATCHES);
        }
        if are_all_overdue || skips_repeats {
            self.failed_without_success =
                (self.failed_without_success + 1).min(2 * MAX_FAILED_JOBS_WITHOUT_SUCCESS);
        } else if !suspect.is_overdue {
            self.bad_in_a_row = self.bad_in_a_row.saturating_add(1);
        }
        None
    }

    /// Records a failure for the whole route. Returns whether the suspects are overdue.
    fn record_failure(&mut self, run: JobRun, is_first_run: bool, now: Instant) -> bool {
        if let Some((time, revision)) = self.last_failure
            && (run.started > time + IDLE_TIME || revision != run.revision)
        {
            self.failed_without_success = 0;
        }
        self.last_failure = Some((now, run.revision));
        let history = self.history(run);
        let is_among_successes = self.has_success_since(run.started);
        let wait = self.wait.get_or_insert_with(|| SuspectWait::new(now));
        wait.record_history(history);
        if is_first_run && is_among_successes {
            self.input_failure_rate.record(Tally::FAILURE);
        } else if is_first_run {
            wait.extend_streak(run.started);
        }
        wait.are_all_overdue
    }

    /// Returns the work that has succeeded before a failed run.
    fn history(&self, run: JobRun) -> History {
        let latest = self.latest_success.as_ref();
        let success = latest.filter(|it| it.batch.as_deref() == run.batch);
        if success.is_some_and(|it| it.revision < run.revision) {
            return History::BeforeUpdate;
        }
        if self.is_bad_batch(run) {
            return History::Nothing;
        }
        match success {
            Some(it) if run.batch.is_none() && run.started > it.time.end + IDLE_TIME + run.waited => {
                History::SimilarWork
            }
            None if !run.has_batch_succeeded => History::Nothing,
            _ => History::SameWork,
        }
    }

    /// Keeps a suspect until its next repeat.
    pub fn keep(&mut self, job: T, suspect: Suspect) {
        self.waiting.push((job, suspect));
    }

    /// Returns the suspects that run now. Call [`Self::end_repeat`] for each.
    pub fn next_repeats(&mut self, load: JobLoad, now: Instant) -> Vec<(T, Suspect)> {
        let are_all_overdue = self.check_overdue(load, now);
        let mut started = Vec::new();
        self.is_backed_up = false;
        let mut index = 0;
        while let Some((_, suspect)) = self.waiting.get(index) {
            if !self.is_due(suspect, are_all_overdue, &load, now) {
                index += 1;
                continue;
            }
            let group_size = GROUP_SIZES[suspect.isolation].min(self.group_size());
            if load.running + started.len() >= load.max_running.min(group_size) {
                self.is_backed_up = true;
                return started;
            }
            started.push(self.begin_repeat(index));
        }
        if load.running + started.len() == 0 {
            started.extend(self.next_probe(now));
        }
        started
    }

    /// Returns whether the next repeat of a suspect may start, if the route has room.
    fn is_due(&self, suspect: &Suspect, are_all_overdue: bool, load: &JobLoad, now: Instant) -> bool {
        if suspect.failures == 1 {
            return true;
        }
        if self.has_dead_engine(now) || (load.is_cluster && suspect.is_last_run_early(now)) {
            return false;
        }
        let has_new_revision = load.revision.is_some_and(|it| it != suspect.revision);
        are_all_overdue || suspect.is_overdue || has_new_revision || self.has_success_since(suspect.failed_at)
    }

    /// Returns whether all suspects are overdue. Otherwise, may mark the one with the oldest failure as overdue.
    fn check_overdue(&mut self, load: JobLoad, now: Instant) -> bool {
        let suspects = self.waiting.len() + self.repeating();
        if suspects == 0 {
            self.wait = None;
        }
        let Some(wait) = &mut self.wait else {
            return false;
        };
        let overdue = wait.check(
            (!load.has_backlog).then_some(suspects),
            load.clients,
            self.input_failure_rate.get(),
            now,
        );
        if overdue == Overdue::OneMore
            && let Some((_, oldest)) = self.waiting.first_mut()
        {
            oldest.is_overdue = true;
        }
        overdue == Overdue::All
    }

    /// Picks the newest suspect, because the oldest may have caused the outage. Later, they take turns.
    fn next_probe(&mut self, now: Instant) -> Option<(T, Suspect)> {
        let (last_failure, _) = self.last_failure?;
        let unused = self.waiting.iter().rposition(|(_, it)| it.probe != Probe::Used);
        let (index, pause) = match unused {
            Some(index) if self.waiting.len() > 1 => (index, PROBE_PAUSE),
            _ if self.waiting.is_empty() || self.has_dead_engine(now) => return None,
            _ => (0, LONG_PROBE_PAUSE),
        };
        if now < last_failure + pause {
            return None;
        }
        self.waiting[index].1.probe = Probe::Running;
        Some(self.begin_repeat(index))
    }

    fn begin_repeat(&mut self, index: usize) -> (T, Suspect) {
        let (job, suspect) = self.waiting.remove(index);
        self.repeats[suspect.isolation] += 1;
        (job, suspect)
    }

    pub fn end_repeat(&mut self, suspect: &Suspect) {
        self.repeats[suspect.isolation] -= 1;
    }

    /// Returns whether new jobs may start. `slots`: the jobs that the route runs at a time.
    pub fn admits_jobs(&self, slots: usize) -> bool {
        let has_room = self.waiting.len() < (MAX_BATCHES + 1) * max_suspects(slots);
        has_room && !self.is_backed_up && self.group_size() == usize::MAX
    }

    /// Returns the batches whose lines must stay in the store, or `None` if all must, to leave room for single jobs.
    pub fn paused_batches(&self, slots: usize, batch_of: fn(&T) -> Option<&str>) -> Option<Vec<String>> {
        let mut counts = BTreeMap::<&str, usize>::new();
        for batch in self.waiting.iter().filter_map(|(job, _)| batch_of(job)) {
            *counts.entry(batch).or_default() += 1;
        }
        counts.retain(|_, count| *count >= max_suspects(slots));
        (self.waiting.len() < MAX_BATCHES * max_suspects(slots))
            .then(|| counts.into_keys().map(str::to_owned).collect())
    }

    /// Removes the waiting suspects that meet a condition.
    pub fn release(&mut self, condition: impl Fn(&T) -> bool) -> Vec<T> {
        let released = self.waiting.extract_if(.., |(job, _)| condition(job));
        released.map(|(job, _)| job).collect()
    }

    pub fn repeating(&self) -> usize {
        self.repeats.iter().sum()
    }

    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Returns whether a repeat that starts now would probably fail on any replica, because the latest suspects have.
    pub fn is_likely_bad(&self, suspect: &Suspect, now: Instant) -> bool {
        // Replicas may have just begun to fail. The repeats of other jobs need some time to show that.
        self.bad_in_a_row >= MANY_BAD_JOBS && !suspect.is_last_run_early(now)
    }

    /// Returns the revision of the latest success.
    pub fn working_revision(&self) -> Option<Revision> {
        self.latest_success.as_ref().map(|it| it.revision)
    }

    /// Returns the strictest limit of the running repeats.
    fn group_size(&self) -> usize {
        GROUP_SIZES[self.repeats.iter().rposition(|&count| count > 0).unwrap_or(0)]
    }

    fn is_bad_batch(&self, run: JobRun) -> bool {
        self.bad_batches.iter().any(|it| run.batch == Some(it))
    }

    fn has_success_since(&self, time: Instant) -> bool {
        self.latest_success
            .as_ref()
            .is_some_and(|it| it.time.start >= time)
    }

    fn has_dead_engine(&self, time: Instant) -> bool {
        self.dead_engine.as_ref().is_some_and(|dead| dead.contains(&time))
    }
}

/// A suspect waits for two later successes, and each of them may take two rounds of the slots.
fn max_suspects(slots: usize) -> usize {
    MAX_SUSPECTS + 4 * slots
}
