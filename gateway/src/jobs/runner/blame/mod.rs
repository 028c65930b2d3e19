//! Decides whether a server error is the fault of its job (ADR 82). Pure.
//!
//! A bad input and a broken service give the same errors. A job with such an error is therefore a *suspect*, and is repeated:
//! first at once, and then each time that it has a *witness*. This is a job that started after its failure and succeeded.
//! If no witness comes in time, the suspects are *overdue*, and are repeated without one.

#[cfg(test)]
mod tests;

use std::ops::Range;
use std::time::Duration;

use mosec_types::Revision;
use tokio::time::Instant;

/// Failed runs after which a job is to blame.
const MAX_FAILURES: u32 = 4;
/// Limits for the running jobs during a repeat. Each failure that a neighbor may have caused selects the next one.
const GROUP_SIZES: [usize; 3] = [usize::MAX, 16, 1];
/// Wait for a witness if no other job is queued, for each suspect. Also the pause between two probes.
const WAIT_PER_SUSPECT: Duration = Duration::from_secs(1);
/// Longest wait for a witness. It delays a file whose lines are all bad.
const MAX_WAIT: Duration = Duration::from_secs(30);
/// Replaces [`MAX_WAIT`] if the same work has succeeded before. It gives an operator time to roll back.
const MAX_OUTAGE: Duration = Duration::from_secs(300);
/// Time in which an agent stops a dead engine: three health checks at intervals of 5 s, and one more interval.
const ENGINE_RESTART: Duration = Duration::from_secs(20);
/// Time in which a node whose replicas fail learns from its heartbeats that another can take over.
const TAKEOVER_TIME: Duration = Duration::from_secs(3);
/// No new line starts while this many suspects wait, in addition to a few rounds of the route.
const MAX_SUSPECTS: usize = 1000;
/// After this many jobs have failed for good without a witness, the following ones are not repeated.
const HOPELESS: u32 = 16;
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
}

/// A repeat that only looks for the end of an outage. Its failure does not count, and each job has at most one.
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
    /// The revision that gets all requests. `None` during a rollout.
    pub(super) revision: Option<Revision>,
}

/// A time with suspects and without a success.
struct Outage {
    since: Instant,
    max_wait: Duration,
    /// Whether the same work has succeeded before an update, and not since. Even one suspect then gets `max_wait`.
    follows_update: bool,
    is_overdue: bool,
}

/// The suspects of one route. `T` is a job.
pub(super) struct Blame<T> {
    waiting: Vec<(T, Record)>,
    /// The running repeats, by their [`Record::isolation`].
    repeats: [usize; GROUP_SIZES.len()],
    /// Whether a repeat is due, but has no room.
    is_backed_up: bool,
    /// The start, revision and batch of the success that has started last.
    witness: Option<(Instant, Revision, Option<String>)>,
    outage: Option<Outage>,
    /// The time in which an engine may be dead.
    dead_engine: Option<Range<Instant>>,
    last_failure: Option<(Instant, Revision)>,
    /// Recent jobs that have failed for good without a witness.
    unwitnessed: u32,
}

impl<T> Blame<T> {
    pub(super) fn new() -> Self {
        Self {
            waiting: Vec::new(),
            repeats: Default::default(),
            is_backed_up: false,
            witness: None,
            outage: None,
            dead_engine: None,
            last_failure: None,
            unwitnessed: 0,
        }
    }

    pub(super) fn record_success(&mut self, run: Run, now: Instant) {
        if !self.has_success_since(run.started) {
            self.witness = Some((run.started, run.revision, run.batch.map(str::to_owned)));
        }
        if let Some(outage) = &mut self.outage {
            (outage.since, outage.is_overdue) = (now, false);
            outage.follows_update = false;
        }
        self.dead_engine.take_if(|dead| dead.start <= run.started);
        // A rare success among bad lines must not begin another wait.
        self.unwitnessed /= 2;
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
        let is_overdue = self.follow_outage(run, now);
        let mut record = Record {
            revision: run.revision,
            failed_at: now,
            failures: earlier.map_or(crashes, |it| it.failures),
            isolation: earlier.map_or(0, |it| it.isolation),
            probe: earlier.map_or(Probe::Unused, |it| it.probe),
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
        if is_overdue || is_hopeless {
            self.unwitnessed = (self.unwitnessed + 1).min(2 * HOPELESS);
        }
        None
    }

    /// Records a failure for the whole route. Returns whether the suspects are overdue.
    fn follow_outage(&mut self, run: Run, now: Instant) -> bool {
        let before = self.last_failure.replace((now, run.revision));
        if before.is_some_and(|(at, revision)| run.started > at + IDLE_TIME || revision != run.revision) {
            self.unwitnessed = 0;
        }
        let outage = self.outage.get_or_insert(Outage {
            since: now,
            max_wait: MAX_WAIT,
            follows_update: false,
            is_overdue: false,
        });
        if let Some((_, working, batch)) = &self.witness
            && batch.as_deref() == run.batch
        {
            outage.max_wait = MAX_OUTAGE;
            outage.follows_update = *working < run.revision;
        }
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
            let has_reason = is_overdue || is_replaced || blame.has_success_since(record.failed_at);
            let is_last = record.failures == MAX_FAILURES - 1;
            let is_early = load.is_cluster && is_last && now < record.failed_at + TAKEOVER_TIME;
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
        let wait = match load.has_backlog || outage.follows_update {
            true => outage.max_wait,
            false => outage.max_wait.min(WAIT_PER_SUSPECT * suspects as u32),
        };
        outage.is_overdue |= now >= outage.since + wait;
        outage.is_overdue
    }

    /// Picks the newest suspect, because the oldest may have caused the outage. A single one has no use for a witness.
    fn next_probe(&mut self, now: Instant) -> Option<(T, Record)> {
        let (last_failure, _) = self.last_failure?;
        if self.waiting.len() < 2 || now < last_failure + WAIT_PER_SUSPECT {
            return None;
        }
        let index = self.waiting.iter().rposition(|(_, it)| it.probe != Probe::Used)?;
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

    /// Returns whether new lines may start. `slots`: the jobs that the route runs at a time.
    pub(super) fn admits_lines(&self, slots: usize) -> bool {
        // A suspect waits for two witnesses, and two rounds may run at a time.
        self.has_room(MAX_SUSPECTS + 4 * slots)
    }

    /// The same for single jobs. They have more room, so that a file of bad lines does not hold them up.
    pub(super) fn admits_single_jobs(&self, slots: usize) -> bool {
        self.has_room(MAX_SUSPECTS + 8 * slots)
    }

    fn has_room(&self, max_waiting: usize) -> bool {
        !self.is_backed_up && self.group_size() == usize::MAX && self.waiting.len() < max_waiting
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

    /// Returns the revision of the latest witness.
    pub(super) fn working_revision(&self) -> Option<Revision> {
        self.witness.as_ref().map(|&(_, revision, _)| revision)
    }

    /// Returns the strictest limit of the running repeats.
    fn group_size(&self) -> usize {
        GROUP_SIZES[self.repeats.iter().rposition(|&count| count > 0).unwrap_or(0)]
    }

    fn has_success_since(&self, time: Instant) -> bool {
        self.witness
            .as_ref()
            .is_some_and(|&(started, ..)| started >= time)
    }

    fn has_dead_engine(&self, time: Instant) -> bool {
        self.dead_engine.as_ref().is_some_and(|dead| dead.contains(&time))
    }
}
