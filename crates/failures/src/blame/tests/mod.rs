//! Runs the policy for a route with one replica in virtual time.

mod scenarios;

use std::collections::BTreeSet;
use std::ops::Range;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const TICK: Duration = Duration::from_millis(100);
const SECOND: u32 = 10;
const SCOPES: [ErrorScope; 3] = [
    ErrorScope::Contained,
    ErrorScope::Spreading,
    ErrorScope::DeadEngine,
];

/// Times are in ticks.
struct Route {
    rng: StdRng,
    slots: usize,
    jobs: usize,
    bad: BTreeSet<usize>,
    /// The effect of a bad job.
    fault: ErrorScope,
    /// All jobs that start in this time fail.
    outage: Range<u32>,
    is_cluster: bool,
    /// Whether the outage is a revision of its own.
    is_update: bool,
    /// Whether a client sends a good request each second.
    has_clients: bool,
}

struct Running {
    job: usize,
    record: Option<Suspect>,
    time: Range<u32>,
    revision: Revision,
    fault: Option<ErrorScope>,
}

struct Ended {
    failed: BTreeSet<usize>,
    runs: Vec<u32>,
    seconds: u32,
}

impl Route {
    fn new(seed: u64, jobs: usize, bad_share: f64) -> Self {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        Self {
            slots: [1, 2, 8, 40][seed as usize % 4],
            jobs,
            bad: (0..jobs).filter(|_| rng.random_bool(bad_share)).collect(),
            fault: ErrorScope::Contained,
            outage: 0..0,
            is_cluster: false,
            is_update: false,
            has_clients: false,
            rng,
        }
    }

    fn run(&mut self) -> Ended {
        let (zero, mut blame, mut queue) = (Instant::now(), JobBlame::default(), 0..self.jobs);
        let (mut running, mut failed, mut runs) =
            (Vec::<Running>::new(), BTreeSet::new(), vec![0; self.jobs]);
        let (mut tick, mut dead_until) = (0, 0);
        while queue.len() + running.len() + blame.waiting() > 0 {
            let now = zero + TICK * tick;
            self.inject_faults(&mut running, tick, &mut dead_until);
            for ended in running.extract_if(.., |it| it.time.end == tick || it.fault.is_some()) {
                failed.extend(ended.report(&mut blame, zero, now));
            }
            let updates = u64::from(tick >= self.outage.start) + u64::from(tick >= self.outage.end);
            let revision = Revision(if self.is_update { updates } else { 0 });
            let load = JobLoad {
                running: running.len(),
                max_running: self.slots,
                has_backlog: !queue.is_empty(),
                is_cluster: self.is_cluster,
                clients: self.clients(tick),
                revision: Some(revision),
            };
            let repeats = blame.next_repeats(load, now);
            let free = self.slots - running.len() - repeats.len();
            let admits = blame.admits_jobs(self.slots)
                && blame.paused_batches(self.slots, |_| Some("file")) == Some(vec![]);
            let new = queue.by_ref().take(if admits { free } else { 0 });
            let repeats = repeats.into_iter().map(|(job, record)| (job, Some(record)));
            for (job, record) in repeats.chain(new.map(|job| (job, None))) {
                runs[job] += 1;
                let time = tick..tick + self.rng.random_range(1..5);
                let fault = (tick < dead_until).then_some(ErrorScope::DeadEngine);
                let fault = fault.or(self.outage.contains(&tick).then_some(ErrorScope::Contained));
                running.push(Running {
                    job,
                    record,
                    time,
                    revision,
                    fault,
                });
            }
            if self.fault == ErrorScope::Contained && running.is_empty() {
                assert!(blame.admits_jobs(self.slots));
            }
            // Nothing happens within a second while so many suspects wait.
            let is_paused = running.is_empty() && blame.waiting() >= MAX_SUSPECTS;
            tick += if is_paused { SECOND } else { 1 };
            assert!(tick < 10_000 * SECOND, "the jobs do not end");
        }
        Ended {
            failed,
            runs,
            seconds: tick / SECOND,
        }
    }

    fn clients(&self, tick: u32) -> ClientResults {
        let requests = if self.has_clients { tick } else { 0 };
        let failures = requests.min(self.outage.end).saturating_sub(self.outage.start);
        ClientResults {
            successes: ((requests - failures) / SECOND).into(),
            failures: (failures / SECOND).into(),
            are_like_jobs: true,
        }
    }

    fn inject_faults(&self, running: &mut [Running], tick: u32, dead_until: &mut u32) {
        let is_cause = |it: &Running| it.fault.is_none() && it.time.end == tick && self.bad.contains(&it.job);
        let spreads = self.fault != ErrorScope::Contained && running.iter().any(is_cause);
        for affected in running.iter_mut().filter(|it| spreads || is_cause(it)) {
            affected.fault = Some(self.fault);
        }
        if spreads && self.fault == ErrorScope::DeadEngine {
            *dead_until = tick + 15 * SECOND;
        }
    }
}

impl Running {
    /// Returns the job if it has failed for good.
    fn report(self, blame: &mut JobBlame<usize>, zero: Instant, now: Instant) -> Option<usize> {
        let run = JobRun {
            started: zero + TICK * self.time.start,
            revision: self.revision,
            batch: Some("file"),
            waited: Duration::ZERO,
            has_batch_succeeded: false,
        };
        if let Some(record) = &self.record {
            blame.end_repeat(record);
        }
        match self
            .fault
            .map(|fault| blame.judge(run, fault, self.record, 0, now))
        {
            None => blame.record_success(run, self.record, now),
            Some(Some(record)) => blame.keep(self.job, record),
            Some(None) => return Some(self.job),
        }
        None
    }
}

#[test]
fn exactly_the_bad_jobs_fail_and_none_runs_often() {
    for seed in 0..120 {
        let mut route = Route::new(seed, 100, [0.01, 0.02, 0.05, 0.1, 0.15][seed as usize % 5]);
        route.fault = SCOPES[seed as usize % 3];
        let ended = route.run();
        assert_eq!(ended.failed, route.bad);
        assert!(ended.runs.iter().all(|&runs| runs <= 7), "{:?}", ended.runs);
    }
}

#[test]
fn a_backlog_survives_an_outage_and_continues_soon_after_it() {
    for seed in 0..16 {
        let mut route = Route::new(seed, 600, 0.005);
        let usual = route.run().seconds;
        let seconds = route.rng.random_range(1..280);
        route.outage = SECOND..(1 + seconds) * SECOND;
        let ended = route.run();
        assert_eq!(ended.failed, route.bad);
        assert!(ended.seconds < usual + seconds + 20);
    }
}

#[test]
fn a_single_bad_job_fails_within_seconds() {
    let ended = Route::new(0, 1, 1.0).run();
    assert_eq!((ended.failed.len(), ended.runs[0]), (1, MAX_FAILURES));
    assert!(ended.seconds <= 2);
}

#[test]
fn a_file_of_bad_lines_waits_once_and_most_of_them_run_once() {
    for seed in 0..4 {
        let usual = Route::new(seed, 6000, 0.0).run().seconds;
        let ended = Route::new(seed, 6000, 1.0).run();
        assert_eq!(ended.failed.len(), 6000);
        assert!(ended.runs[1300..].iter().all(|&runs| runs == 1));
        assert!(ended.seconds < usual + 100, "{} and {usual}", ended.seconds);
    }
}

#[test]
fn the_last_run_waits_until_another_node_can_take_over() {
    let mut route = Route::new(0, 1, 0.0);
    route.outage = 0..3 * SECOND;
    assert_eq!(route.run().failed.len(), 1);
    route.is_cluster = true;
    assert!(route.run().failed.is_empty());
}

#[test]
fn even_one_job_waits_for_the_rollback_of_an_update() {
    let mut route = Route::new(0, 2, 0.0);
    (route.outage, route.is_update) = (1..200 * SECOND, true);
    let ended = route.run();
    assert!(ended.failed.is_empty() && ended.seconds < 210);
}

#[test]
fn a_long_outage_costs_about_one_job_a_minute() {
    for (seed, jobs) in [(0, 150), (3, 200)] {
        // Either lines have succeeded before, or clients fail too.
        for has_clients in [false, true] {
            let mut route = Route::new(seed, jobs, 0.0);
            (route.outage, route.has_clients) = (u32::from(!has_clients)..600 * SECOND, has_clients);
            let ended = route.run();
            assert!(ended.failed.len() <= 11, "{:?}", ended.failed);
            assert!(ended.seconds < 700);
        }
    }
}

#[test]
fn scattered_bad_lines_at_the_end_of_a_file_are_no_outage() {
    for seed in 0..60 {
        let usual = Route::new(seed, 200, 0.0).run().seconds;
        let mut route = Route::new(seed, 200, [0.1, 0.5, 0.8][seed as usize % 3]);
        let ended = route.run();
        assert_eq!(ended.failed, route.bad);
        assert!(ended.seconds < 4 * usual + 200, "{}", ended.seconds);
    }
}

#[test]
fn clients_that_succeed_show_that_the_rest_of_a_file_is_bad() {
    let mut route = Route::new(2, 100, 0.0);
    (route.bad, route.has_clients) = ((50..100).collect(), true);
    let ended = route.run();
    assert!(ended.failed == route.bad && ended.seconds < 70);
}

#[test]
fn blocks_of_bad_lines_delay_a_file_once_and_for_a_limited_time() {
    for (jobs, bad, max_seconds) in [
        (220, BTreeSet::from_iter(200..220), 110),
        (10_400, (200..10_200).collect(), 1950),
        (6200, (0..6200).filter(|line| line % 2000 >= 200).collect(), 2000),
    ] {
        let mut route = Route::new(3, jobs, 0.0);
        route.bad = bad;
        let ended = route.run();
        assert_eq!(ended.failed, route.bad);
        assert!(ended.seconds < max_seconds, "{}", ended.seconds);
    }
}

#[test]
fn few_jobs_outlast_an_outage_that_clients_see_and_notice_its_end() {
    for jobs in [1, 3, 30] {
        let mut route = Route::new(2, jobs, 0.0);
        (route.outage, route.has_clients) = (0..60 * SECOND, true);
        let ended = route.run();
        assert!(ended.failed.is_empty() && ended.seconds < 80);
    }
}

#[test]
fn repeats_are_likely_bad_after_several_bad_jobs_until_one_succeeds_after_two_failures() {
    let (mut blame, now) = (JobBlame::<()>::default(), Instant::now());
    let run = JobRun {
        started: now,
        revision: Revision(1),
        batch: None,
        waited: Duration::ZERO,
        has_batch_succeeded: false,
    };
    let fail = |blame: &mut JobBlame<()>, times| {
        (0..times).fold(None, |record, _| {
            blame.judge(run, ErrorScope::Contained, record, 0, now)
        })
    };
    let [once, twice, thrice] = [1, 2, 3].map(|times| fail(&mut blame, times).unwrap());
    for _ in 0..MANY_BAD_JOBS {
        assert!(!blame.is_likely_bad(&once, now));
        assert!(fail(&mut blame, MAX_FAILURES).is_none());
    }
    assert!(blame.is_likely_bad(&once, now) && blame.is_likely_bad(&twice, now));
    assert!(!blame.is_likely_bad(&thrice, now) && blame.is_likely_bad(&thrice, now + TAKEOVER_TIME));

    blame.record_success(run, None, now);
    blame.record_success(run, Some(once), now);
    assert!(blame.is_likely_bad(&once, now));
    blame.record_success(run, Some(twice), now);
    assert!(!blame.is_likely_bad(&once, now));
}
