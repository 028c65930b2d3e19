//! Decides whether a server error is the fault of its job (ADR 82). Pure.
//!
//! A bad input and a broken service give the same errors. A job with such an error is therefore a *suspect*, and is repeated:
//! first at once, and then each time that it has a *witness*. This is a job that started after its failure and succeeded.
//! If no witness comes in time, [`outage`] decides which suspects are *overdue*, and are repeated without one.

mod outage;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use mosec_types::Revision;
use tokio::time::Instant;

pub(super) use self::outage::Clients;
use self::outage::{History, Outage, Overdue};

/// Failed runs after which a job is to blame.
const MAX_FAILURES: u32 = 4;
/// Limits for the running jobs during a repeat. Each failure that a neighbor may have caused selects the next one.
const GROUP_SIZES: [usize; 3] = [usize::MAX, 16, 1];
const PROBE_PAUSE: Duration = Duration::from_secs(1);
/// Replaces [`PROBE_PAUSE`] if each suspect has had its probe, or if there is only one.
const LONG_PROBE_PAUSE: Duration = Duration::from_secs(15);
/// The weight that the share of bad jobs keeps with each job.
const KEPT: f64 = 31.0 / 32.0;
/// Time in which an agent stops a dead engine: three health checks at intervals of 5 s, and one more interval.
const ENGINE_RESTART: Duration = Duration::from_secs(20);
/// Time in which a node whose replicas fail learns from its heartbeats that another can take over.
const TAKEOVER_TIME: Duration = Duration::from_secs(3);
/// No line of a batch is claimed while it has this many suspects, in addition to a few rounds of the route.
const MAX_SUSPECTS: usize = 1000;
/// A route has room for the suspects of this many batches. Each costs memory, and time in each renewal of the lease.
const MAX_BATCHES: usize = 5;
/// After this many jobs have failed for good without a witness, the following ones are not repeated.
const HOPELESS: u32 = 16;
/// After this many bad jobs, and no good one that has failed twice, the next suspects are likely bad too.
const MANY_BAD_JOBS: u32 = 3;
/// A job that starts after such a pause belongs to other work.
const IDLE_TIME: Duration = Duration::from_secs(5);

/// The kind of a server error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// It affects only the requests of one call, such as an exception in `forward`.
    Contained,
    /// It affects all requests of a replica, such as an exception in `step`.
    Spreading,
    /// The same, and later requests fail too until the engine is restarted.
    DeadEngine,
}

/// A run of a job that has ended.
#[derive(Debug, Clone, Copy)]
pub(super) struct Run<'a> {
    pub(super) started: Instant,
    pub(super) revision: Revision,
    /// The batch of a line. All single jobs count as the same work.
    pub(super) batch: Option<&'a str>,
    /// The time that the job has spent in the queue.
    pub(super) waited: Duration,
    /// Whether the store is known to have a successful line of the batch.
    pub(super) has_batch_succeeded: bool,
}

/// The failures of one job.
#[derive(Debug, Clone, Copy)]
pub(super) struct Record {
    /// The revision of its last failure.
    pub(super) revision: Revision,
    failed_at: Instant,
    failures: u32,
    /// Index in [`GROUP_SIZES`].
    isolation: usize,
    probe: Probe,
    is_overdue: bool,
}

impl Record {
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
pub(super) struct Load {
    /// Includes the repeats.
    pub(super) running: usize,
    /// No repeat starts while this many jobs run.
    pub(super) max_running: usize,
    /// Whether further jobs wait, which could become witnesses.
    pub(super) has_backlog: bool,
    pub(super) is_cluster: bool,
    pub(super) clients: Clients,
    /// The revision that gets all requests. `None` during a rollout.
    pub(super) revision: Option<Revision>,
}

/// The success that has started last.
struct Witness {
    time: Range<Instant>,
    revision: Revision,
    batch: Option<String>,
}

/// The suspects of one route. `T` is a job.
pub(super) struct Blame<T> {
    waiting: Vec<(T, Record)>,
    /// The running repeats, by their [`Record::isolation`].
    repeats: [usize; GROUP_SIZES.len()],
    /// Whether a repeat is due, but has no room.
    is_backed_up: bool,
    witness: Option<Witness>,
    /// The recent share of jobs that have failed while others succeeded.
    bad_share: f64,
    outage: Option<Outage>,
    /// The time in which an engine may be dead.
    dead_engine: Option<Range<Instant>>,
    last_failure: Option<(Instant, Revision)>,
    /// Recent jobs that have failed for good without a witness.
    unwitnessed: u32,
    /// Jobs that have failed for good with witnesses, since the last success of one that had failed twice.
    bad_in_a_row: u32,
    /// The latest batches that have outlasted a wait. Their next block of bad lines gets only the short one.
    bad_batches: Vec<String>,
}

impl<T> Blame<T> {
    pub(super) fn new() -> Self {
        Self {
            waiting: Vec::new(),
            repeats: Default::default(),
            is_backed_up: false,
            witness: None,
            bad_share: 0.0,
            outage: None,
            dead_engine: None,
            last_failure: None,
            unwitnessed: 0,
            bad_in_a_row: 0,
            bad_batches: Vec::new(),
        }
    }

    /// `earlier`: the record of the job, if this was a repeat.
    pub(super) fn record_success(&mut self, run: Run, earlier: Option<Record>, now: Instant) {
        // The first failure may have been that of a neighbor in its batch.
        if earlier.is_some_and(|it| it.failures > 1) {
            self.bad_in_a_row = 0;
        }
        if !self.has_success_since(run.started) {
            self.witness = Some(Witness {
                time: run.started..now,
                revision: run.revision,
                batch: run.batch.map(str::to_owned),
            });
        }
        let failures = self
            .outage
            .as_mut()
            .map_or(0, |it| it.record_success(run.started, now));
        self.record_bad_jobs(failures);
        self.bad_share *= KEPT;
        self.dead_engine.take_if(|dead| dead.start <= run.started);
        // A rare success among bad lines must not begin another wait.
        self.unwitnessed /= 2;
    }

    fn record_bad_jobs(&mut self, count: usize) {
        self.bad_share = 1.0 - (1.0 - self.bad_share) * KEPT.powf(count as f64);
    }

    /// Returns the new record of a job that has failed, or `None` if the error is final.
    ///
    /// `earlier`: its record if this was a repeat. `crashes`: the attempts that it has lost to this error before.
    pub(super) fn judge(
        &mut self,
        run: Run,
        fault: Fault,
        earlier: Option<Record>,
        crashes: u32,
        now: Instant,
    ) -> Option<Record> {
        let may_be_victim = match fault {
            Fault::Contained => false,
            Fault::Spreading => true,
            Fault::DeadEngine => !self.has_dead_engine(run.started),
        };
        if fault == Fault::DeadEngine {
            self.dead_engine.take_if(|dead| dead.end <= now);
            // This may already be the next process of the engine.
            self.dead_engine.get_or_insert(now..now).end = now + ENGINE_RESTART;
        }
        let is_overdue = self.follow_outage(run, earlier.is_none(), now);
        let mut record = Record {
            revision: run.revision,
            failed_at: now,
            failures: earlier.map_or(crashes, |it| it.failures),
            isolation: earlier.map_or(0, |it| it.isolation),
            probe: earlier.map_or(Probe::Unused, |it| it.probe),
            is_overdue: earlier.is_some_and(|it| it.is_overdue),
        };
        if record.probe == Probe::Running {
            record.probe = Probe::Used;
            return Some(record);
        }
        // The first repeat has no witness, so its failure says nothing about neighbors.
        let needs_isolation = may_be_victim && record.failures != 1 && GROUP_SIZES[record.isolation] > 1;
        record.isolation += usize::from(needs_isolation);
        record.failures += 1;
        let is_hopeless = self.unwitnessed >= HOPELESS;
        if !is_hopeless && (record.failures < MAX_FAILURES || needs_isolation) {
            return Some(record);
        }
        if is_hopeless && is_overdue && !self.is_bad_batch(run) {
            self.bad_batches.splice(..0, run.batch.map(str::to_owned));
            self.bad_batches.truncate(MAX_BATCHES);
        }
        if is_overdue || is_hopeless {
            self.unwitnessed = (self.unwitnessed + 1).min(2 * HOPELESS);
        } else {
            self.bad_in_a_row = self.bad_in_a_row.saturating_add(1);
        }
        None
    }

    /// Records a failure for the whole route. Returns whether the suspects are overdue.
    fn follow_outage(&mut self, run: Run, is_first: bool, now: Instant) -> bool {
        let before = self.last_failure.replace((now, run.revision));
        if before.is_some_and(|(at, revision)| run.started > at + IDLE_TIME || revision != run.revision) {
            self.unwitnessed = 0;
        }
        let history = match self
            .witness
            .as_ref()
            .filter(|it| it.batch.as_deref() == run.batch)
        {
            Some(it) if it.revision < run.revision => History::BeforeUpdate,
            _ if self.is_bad_batch(run) => History::Nothing,
            Some(it) if run.batch.is_none() && run.started > it.time.end + IDLE_TIME + run.waited => {
                History::SimilarWork
            }
            None if !run.has_batch_succeeded => History::Nothing,
            _ => History::SameWork,
        };
        let is_among_successes = self.has_success_since(run.started);
        self.record_bad_jobs(usize::from(is_first && is_among_successes));
        let outage = self.outage.get_or_insert_with(|| Outage::new(now));
        outage.record_failure(history, (is_first && !is_among_successes).then_some(run.started));
        outage.is_overdue
    }

    /// Keeps a suspect until its next repeat.
    pub(super) fn keep(&mut self, job: T, record: Record) {
        self.waiting.push((job, record));
    }

    /// Returns the suspects that run now. Call [`Self::end_repeat`] for each.
    pub(super) fn next_repeats(&mut self, load: Load, now: Instant) -> Vec<(T, Record)> {
        let is_overdue = self.check_overdue(load, now);
        let mut started = Vec::new();
        self.is_backed_up = false;
        let is_due = |blame: &Self, record: &Record| {
            let is_replaced = load.revision.is_some_and(|it| it != record.revision);
            let has_reason =
                is_overdue || record.is_overdue || is_replaced || blame.has_success_since(record.failed_at);
            let is_early = load.is_cluster && record.is_last_run_early(now);
            record.failures == 1 || has_reason && !is_early && !blame.has_dead_engine(now)
        };
        let mut index = 0;
        while let Some(skipped) = self.waiting[index..].iter().position(|(_, it)| is_due(self, it)) {
            index += skipped;
            let group_size = GROUP_SIZES[self.waiting[index].1.isolation].min(self.group_size());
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

    fn check_overdue(&mut self, load: Load, now: Instant) -> bool {
        let suspects = self.waiting.len() + self.repeating();
        self.outage.take_if(|_| suspects == 0);
        let Some(outage) = &mut self.outage else {
            return false;
        };
        let overdue = outage.check(
            (!load.has_backlog).then_some(suspects),
            load.clients,
            self.bad_share,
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
    fn next_probe(&mut self, now: Instant) -> Option<(T, Record)> {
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

    fn begin_repeat(&mut self, index: usize) -> (T, Record) {
        let (job, record) = self.waiting.remove(index);
        self.repeats[record.isolation] += 1;
        (job, record)
    }

    pub(super) fn end_repeat(&mut self, record: &Record) {
        self.repeats[record.isolation] -= 1;
    }

    /// Returns whether new jobs may start. `slots`: the jobs that the route runs at a time.
    pub(super) fn admits_jobs(&self, slots: usize) -> bool {
        let has_room = self.waiting.len() < (MAX_BATCHES + 1) * max_suspects(slots);
        has_room && !self.is_backed_up && self.group_size() == usize::MAX
    }

    /// Returns the batches whose lines must stay in the store, or `None` if all must, to leave room for single jobs.
    pub(super) fn paused_batches(
        &self,
        slots: usize,
        batch_of: fn(&T) -> Option<&str>,
    ) -> Option<Vec<String>> {
        let mut counts = BTreeMap::<&str, usize>::new();
        for batch in self.waiting.iter().filter_map(|(job, _)| batch_of(job)) {
            *counts.entry(batch).or_default() += 1;
        }
        counts.retain(|_, count| *count >= max_suspects(slots));
        (self.waiting.len() < MAX_BATCHES * max_suspects(slots))
            .then(|| counts.into_keys().map(str::to_owned).collect())
    }

    /// Removes the waiting suspects that meet a condition.
    pub(super) fn release(&mut self, condition: impl Fn(&T) -> bool) -> Vec<T> {
        let released = self.waiting.extract_if(.., |(job, _)| condition(job));
        released.map(|(job, _)| job).collect()
    }

    pub(super) fn repeating(&self) -> usize {
        self.repeats.iter().sum()
    }

    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Returns whether a repeat that starts now would probably fail on any replica, because the latest suspects have.
    pub(super) fn is_likely_bad(&self, record: &Record, now: Instant) -> bool {
        // Replicas may have just begun to fail. The repeats of other jobs need some time to show that.
        self.bad_in_a_row >= MANY_BAD_JOBS && !record.is_last_run_early(now)
    }

    /// Returns the revision of the latest witness.
    pub(super) fn working_revision(&self) -> Option<Revision> {
        self.witness.as_ref().map(|it| it.revision)
    }

    /// Returns the strictest limit of the running repeats.
    fn group_size(&self) -> usize {
        GROUP_SIZES[self.repeats.iter().rposition(|&count| count > 0).unwrap_or(0)]
    }

    fn is_bad_batch(&self, run: Run) -> bool {
        self.bad_batches.iter().any(|it| run.batch == Some(it))
    }

    fn has_success_since(&self, time: Instant) -> bool {
        self.witness.as_ref().is_some_and(|it| it.time.start >= time)
    }

    fn has_dead_engine(&self, time: Instant) -> bool {
        self.dead_engine.as_ref().is_some_and(|dead| dead.contains(&time))
    }
}

/// A suspect waits for two witnesses, and two rounds may run at a time.
fn max_suspects(slots: usize) -> usize {
    MAX_SUSPECTS + 4 * slots
}
