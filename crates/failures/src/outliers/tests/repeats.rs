//! Repeats of jobs that have failed.

use std::collections::VecDeque;

use super::*;

const JOB: RequestId = RequestId(1);
const OTHER_REPEAT: Repeat = Repeat {
    job: RequestId(2),
    is_likely_bad: false,
};

/// Lets one of two replicas fail three times, and returns which of them then divert a repeat.
fn fail_thrice(outliers: &mut Outliers, id: usize, result_kind: ResultKind, now: Instant) -> [bool; 2] {
    let attempt = Attempt {
        result_kind,
        access: Access::Full,
        time: Duration::ZERO,
        affinity: None,
    };
    outliers.review(&PAIR, now);
    for _ in 0..3 {
        outliers.record(PAIR[id].0, attempt, now);
        outliers.review(&PAIR, now);
    }
    PAIR.map(|(id, _)| outliers.divert_repeat(id, OTHER_REPEAT, now))
}

#[test]
fn repeats_avoid_a_failing_replica_but_never_all() {
    for result_kind in [FAILURE, ResultKind::FailedRepeat(JOB)] {
        let (mut outliers, now) = (Outliers::default(), Instant::now());
        assert_eq!(fail_thrice(&mut outliers, 0, result_kind, now), [true, false]);
        assert!(!fail_thrice(&mut outliers, 1, result_kind, now)[1]);
        assert!(!outliers.report(now).can_take_over);
    }
}

#[test]
fn repeats_wait_for_the_restart_of_the_working_replica_for_a_limited_time() {
    let (mut outliers, start) = (Outliers::default(), Instant::now());
    fail_thrice(&mut outliers, 0, FAILURE, start);
    for (seconds, access) in [(30, Access::Closed), (1700, Access::Closed), (1801, Access::Full)] {
        let now = start + SECOND * seconds;
        outliers.divert_repeat(ReplicaId(0), OTHER_REPEAT, now);
        assert_eq!(outliers.review(&PAIR[..1], now)[0].access, access);
    }
}

#[test]
fn repeats_wait_long_only_for_a_node_that_reports_a_restart() {
    let (mut here, mut there, start) = (Outliers::default(), Outliers::default(), Instant::now());
    there.review(&PAIR[..1], start);
    here.set_peers(there.report(start), start);
    fail_thrice(&mut here, 0, FAILURE, start);
    fail_thrice(&mut here, 1, FAILURE, start);
    let now = start + SECOND * 600;
    there.review(&[], now);
    for is_restarting in [true, false] {
        here.set_peers(there.report(now), now);
        here.review(&PAIR, now);
        assert_eq!(here.divert_repeat(ReplicaId(0), OTHER_REPEAT, now), is_restarting);
        there.remove(ReplicaId(0));
    }
}

#[test]
fn repeats_return_to_the_last_working_replica_if_all_are_in_doubt() {
    let (mut working, mut broken, start) = (Outliers::default(), Outliers::default(), Instant::now());
    let run = |node: &mut Outliers, verdicts: &[ResultKind], now| {
        node.review(&PAIR[..1], now);
        for &result_kind in verdicts {
            let attempt = Attempt {
                result_kind,
                access: Access::Full,
                time: Duration::ZERO,
                affinity: None,
            };
            node.record(ReplicaId(0), attempt, now);
        }
        node.review(&PAIR[..1], now);
    };
    run(&mut broken, &[FAILURE; 3], start);
    run(&mut working, &[ResultKind::Success], start);
    broken.set_peers(working.report(start), start);
    run(&mut broken, &[], start);

    // The broken replica still waits for a trial, so it offers to take over when bad jobs fail on the other.
    let now = start + SECOND * 6;
    working.set_peers(broken.report(now), now);
    run(&mut working, &[FAILURE; 3], now);
    broken.set_peers(working.report(now), now);
    assert!(
        working.divert_repeat(ReplicaId(0), OTHER_REPEAT, now)
            && broken.divert_repeat(ReplicaId(0), OTHER_REPEAT, now)
    );

    let now = now + SECOND;
    working.set_peers(broken.report(now), now);
    assert!(
        !working.divert_repeat(ReplicaId(0), OTHER_REPEAT, now)
            && broken.divert_repeat(ReplicaId(0), OTHER_REPEAT, now)
    );
}

/// Jobs on six replicas of one node. Each run goes to a random replica that takes it.
struct Jobs {
    bad_share: f64,
    /// The number of replicas that fail everything after the first third of the runs.
    broken: u32,
    is_likely_bad: bool,
}

#[derive(Default)]
struct Counts {
    runs: u32,
    closings: u32,
    lost_good_jobs: u32,
}

impl Jobs {
    const RUNS: u32 = 3000;
    const RUNS_OF_A_JOB: u32 = 4;

    fn run_all_seeds(&self) -> Counts {
        let mut counts = Counts::default();
        for seed in 0..SEEDS / 2 {
            self.run(StdRng::seed_from_u64(seed), &mut counts);
        }
        counts
    }

    fn run(&self, mut rng: StdRng, counts: &mut Counts) {
        let all = [0, 1, 2, 3, 4, 5].map(|id| (ReplicaId(id), 1));
        let (mut outliers, mut now) = (Outliers::default(), Instant::now());
        let is_bad = Vec::from_iter((0..2 * Self::RUNS).map(|_| rng.random_bool(self.bad_share)));
        let mut new_jobs = (0..).map(|id| (RequestId(id), 0));
        let mut waiting = VecDeque::from_iter(new_jobs.by_ref().take(12));
        let mut runs = 0;
        while runs < Self::RUNS {
            now += Duration::from_millis(30);
            let index = rng.random_range(0..all.len());
            let (replica, access) = (all[index].0, outliers.review(&all, now)[index].access);
            let (job, failures) = waiting[0];
            let repeat = Repeat {
                job,
                is_likely_bad: self.is_likely_bad,
            };
            if access == Access::Closed {
                continue;
            }
            if failures > 0 && outliers.divert_repeat(replica, repeat, now) {
                counts.closings += 1;
                continue;
            }
            runs += 1;
            waiting.pop_front();
            let is_bad = is_bad[job.0 as usize];
            let fails = is_bad || runs > Self::RUNS / 3 && replica.0 < self.broken;
            let result_kind = match failures {
                _ if !fails => ResultKind::Success,
                0 => FAILURE,
                _ => ResultKind::FailedRepeat(job),
            };
            let attempt = Attempt {
                affinity: None,
                ..attempt(result_kind, access, 0)
            };
            outliers.record(replica, attempt, now);
            if fails && failures + 1 < Self::RUNS_OF_A_JOB {
                waiting.push_back((job, failures + 1));
            } else {
                counts.lost_good_jobs += u32::from(fails && !is_bad);
                waiting.extend(new_jobs.next());
            }
        }
        counts.runs += runs;
    }
}

#[test]
fn jobs_that_are_likely_bad_rarely_close_a_healthy_replica() {
    let jobs = Jobs {
        bad_share: 0.3,
        broken: 0,
        is_likely_bad: true,
    };
    let counts = jobs.run_all_seeds();
    assert!(counts.closings * 25 < counts.runs, "{}", counts.closings);
}

#[test]
fn broken_replicas_fail_no_good_job_among_bad_ones() {
    // The gateway stops marking repeats once a job has succeeded after two failures, which several broken replicas soon cause.
    for (broken, is_likely_bad) in [(1, true), (3, false)] {
        let jobs = Jobs {
            bad_share: 0.3,
            broken,
            is_likely_bad,
        };
        assert_eq!(jobs.run_all_seeds().lost_good_jobs, 0, "{broken} broken");
    }
}

#[test]
fn a_job_that_is_likely_bad_avoids_a_replica_that_has_failed_its_own_repeat_or_many_runs() {
    let (mut outliers, now) = (Outliers::default(), Instant::now());
    fail_thrice(&mut outliers, 0, ResultKind::FailedRepeat(JOB), now);
    for (job, is_diverted) in [(JOB, true), (OTHER_REPEAT.job, false)] {
        let repeat = Repeat {
            job,
            is_likely_bad: true,
        };
        assert_eq!(outliers.divert_repeat(ReplicaId(0), repeat, now), is_diverted);
    }
    for _ in 0..4 {
        fail_thrice(&mut outliers, 0, ResultKind::FailedRepeat(JOB), now);
    }
    let repeat = Repeat {
        is_likely_bad: true,
        ..OTHER_REPEAT
    };
    assert!(outliers.divert_repeat(ReplicaId(0), repeat, now));
}
