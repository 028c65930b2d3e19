//! Runs the policy for the nodes of a stage in virtual time.

mod flaky;
mod repeats;
mod scenarios;

use std::time::Duration;

use mosec_types::AffinityKey;
use mosec_types::RequestId;
use mosec_types::peers::Peers;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const SEEDS: u64 = 24;
const SECOND: Duration = Duration::from_secs(1);
const FAILURE: ResultKind = ResultKind::Failure(FailureKind::Status(500));

/// Up to four replicas, by default on one, two or four nodes. Their requests end at once, but report a duration.
struct Stage {
    nodes: Vec<Node>,
    now: Instant,
    rng: StdRng,
    rate: f64,
    /// Whether upstreams use the first open node, as for parts and later stages.
    prefers_first: bool,
    /// Whether that preference is only for node 0, as for a local node.
    has_one_preference: bool,
    affinity: Option<AffinityKey>,
    times: [Duration; 4],
    has_leader: bool,
}

struct Node {
    outliers: Outliers,
    /// In the order of their last requests.
    ready: Vec<(ReplicaId, u32)>,
    heartbeat: Instant,
    report: Peers,
    unseen: Tally,
    strict_unseen: StrictTally,
}

#[derive(Debug, Default)]
struct Run {
    requests: [u32; 4],
    failures: u32,
    was_ejected: [bool; 4],
    was_flaky: [bool; 4],
}

impl Run {
    fn share(&self, count: u32) -> f64 {
        f64::from(count) / f64::from(self.requests.iter().sum::<u32>())
    }
}

impl Stage {
    fn new(seed: u64) -> Self {
        Self::with_layout(seed, 4, 1 << (seed % 3))
    }

    fn with_layout(seed: u64, replicas: usize, per_node: usize) -> Self {
        println!("seed {seed}");
        let mut stage = Self::unused(seed, replicas, per_node);
        stage.run(2, |_| ResultKind::Success);
        stage
    }

    /// Returns a stage that has had no requests.
    fn unused(seed: u64, replicas: usize, per_node: usize) -> Self {
        let (mut rng, now) = (StdRng::seed_from_u64(seed), Instant::now());
        let all = [0, 1, 2, 3].map(|id| (ReplicaId(id), 1));
        let nodes = all[..replicas].chunks(per_node).map(|ready| Node {
            outliers: Outliers::default(),
            ready: ready.to_vec(),
            heartbeat: now + SECOND.mul_f64(rng.random()),
            report: Peers::default(),
            unseen: Tally::default(),
            strict_unseen: StrictTally::default(),
        });
        Self {
            nodes: nodes.collect(),
            now,
            rate: [10.0, 10.0, 30.0, 100.0][seed as usize % 4],
            prefers_first: rng.random(),
            has_one_preference: false,
            rng,
            affinity: None,
            times: [Duration::from_millis(5); 4],
            has_leader: true,
        }
    }

    fn run(&mut self, seconds: u32, mut respond: impl FnMut(usize) -> ResultKind) -> Run {
        let (mut run, end) = (Run::default(), self.now + SECOND * seconds);
        while self.now < end {
            self.now += SECOND.mul_f64(-self.rng.random::<f64>().ln() / self.rate);
            let (node, position, access) = self.pick(&mut run);
            let node = &mut self.nodes[node];
            let replica = node.ready[position].0;
            node.ready[position..].rotate_left(1);
            let index = replica.0 as usize;
            let result_kind = respond(index);
            run.requests[index] += 1;
            run.failures += u32::from(result_kind != ResultKind::Success);
            let attempt = Attempt {
                result_kind,
                access,
                time: self.times[index],
                affinity: self.affinity,
            };
            node.outliers.record(replica, attempt, self.now);
            (0..self.nodes.len()).for_each(|node| self.send_heartbeat(node));
        }
        run
    }

    fn pick(&mut self, run: &mut Run) -> (usize, usize, Access) {
        let mut open = Vec::new();
        for (index, node) in self.nodes.iter_mut().enumerate() {
            let reviews = node.outliers.review(&node.ready, self.now);
            for ((replica, _), review) in node.ready.iter().zip(&reviews) {
                run.was_ejected[replica.0 as usize] |= review.diagnosis.ejection.is_some();
                run.was_flaky[replica.0 as usize] |= review.diagnosis.flaky.is_some();
            }
            let (access, position) = reviews.iter().map(|it| it.access).zip(0..).min().unwrap();
            open.extend((access != Access::Closed).then_some((index, position, access)));
        }
        assert!(!open.is_empty(), "the stage is empty");
        let is_preferred = self.prefers_first && (open[0].0 == 0 || !self.has_one_preference);
        open[if is_preferred {
            0
        } else {
            self.rng.random_range(0..open.len())
        }]
    }

    fn send_heartbeat(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        if node.outliers.take_urgency(self.now) {
            // Heartbeats are at least 50 ms apart.
            node.heartbeat -= Duration::from_millis(950);
        }
        if !self.has_leader || self.now < node.heartbeat {
            return;
        }
        let mut node = self.nodes.remove(index);
        node.heartbeat = self.now + SECOND;
        node.report = node.outliers.report(self.now);
        for other in &mut self.nodes {
            other.unseen += node.report.tally;
            other.strict_unseen += node.report.strict_tally;
        }
        let others = self.nodes.iter().map(|it| it.report);
        let peers = Peers {
            tally: std::mem::take(&mut node.unseen),
            strict_tally: std::mem::take(&mut node.strict_unseen),
            has_other_offer: others.clone().any(|it| it.can_take_over),
            pressure: Pressure::default(),
            can_take_over: !node.report.can_take_over && others.clone().any(|it| it.can_take_over),
            is_restarting: others.clone().any(|it| it.is_restarting),
            rate: others.clone().map(|it| it.rate).sum(),
            speed: Speed::of_fastest(others.filter_map(|it| it.speed)),
        };
        node.outliers.set_peers(peers, self.now);
        self.nodes.insert(index, node);
    }
}

fn fails_if(is_bad: bool) -> ResultKind {
    if is_bad { FAILURE } else { ResultKind::Success }
}

#[test]
fn a_recovered_replica_returns_sooner_if_the_others_are_busy() {
    for seed in 0..SEEDS {
        let mut stage = Stage::new(seed);
        (stage.rate, stage.times, stage.prefers_first) = (3.0, [SECOND; 4], false);
        stage.run(60, |_| ResultKind::Success);
        assert!(stage.run(60, |replica| fails_if(replica == 0)).was_ejected[0]);
        let run = stage.run(300, |replica| fails_if(replica == 0));
        assert!(run.share(run.failures) < 0.02, "{run:?}");
        assert!(stage.run(40, |_| ResultKind::Success).requests[0] > 0);
    }
}

#[test]
fn broken_replicas_are_ejected_and_restarted_until_they_recover() {
    for seed in 0..SEEDS {
        let mut stage = Stage::new(seed);
        let broken = stage.rng.random_range(1..=2);
        let respond = |replica| fails_if(replica < broken);
        stage.run(6 * broken as u32, respond);
        let run = stage.run(60, respond);
        assert!(run.share(run.failures) < 0.02, "{run:?}");
        assert_eq!(run.was_ejected, [true, broken == 2, false, false]);
        let ejection = stage.nodes[0].outliers.replicas[&ReplicaId(0)].ejection();
        assert!(matches!(ejection.unwrap().restarts, 1..=3), "{ejection:?}");
        stage.prefers_first = false;
        stage.run(4 + 260 / stage.rate as u32, |_| ResultKind::Success);
        assert!(stage.nodes.iter().all(|node| node.outliers.ejected() == 0));
    }
}

#[test]
fn a_preferred_node_that_breaks_does_not_wait_for_its_next_heartbeat() {
    // Slow nodes that rest need one heartbeat to learn that they are needed.
    for (factor, most) in [(1, 25), (100, 150)] {
        for seed in 0..SEEDS {
            let mut stage = Stage::new(seed * 3);
            (stage.rate, stage.prefers_first) = (100.0, false);
            stage.times = [1, factor, factor, factor].map(Duration::from_millis);
            stage.run(5, |_| ResultKind::Success);
            stage.prefers_first = true;
            let run = stage.run(4, |replica| fails_if(replica == 0));
            assert!(run.failures <= most, "{factor} {run:?}");
        }
    }
}

#[test]
fn reports_are_not_urgent_while_all_work_or_all_keep_failing() {
    for result_kind in [ResultKind::Success, FAILURE] {
        let mut stage = Stage::new(3);
        stage.run(10, |_| result_kind);
        let outliers = &mut stage.nodes[0].outliers;
        outliers.report(stage.now);
        assert!(!outliers.take_urgency(stage.now + SECOND));
    }
}

#[test]
fn bad_inputs_eject_no_replica() {
    for seed in 0..2 * SEEDS {
        let (mut stage, mut rng) = (Stage::new(seed), StdRng::seed_from_u64(!seed));
        for _ in 0..4 {
            // Bad inputs come at random, in a rhythm that may match the turns of the replicas, or in bursts.
            let (kind, share) = (rng.random_range(0..3), rng.random::<f64>());
            let period = rng.random_range(if kind == 1 { 2..9 } else { 9..200 });
            let mut positions = (0..period).cycle().map(|it| f64::from(it) / f64::from(period));
            let mut draw = || {
                if kind == 0 {
                    rng.random()
                } else {
                    positions.next().unwrap()
                }
            };
            let run = stage.run(10, |_| fails_if(draw() < share));
            assert_eq!(run.was_ejected, [false; 4], "{kind} {share} {period}");
        }
    }
}

#[test]
fn a_broken_replica_is_found_among_bad_inputs() {
    for seed in 0..SEEDS {
        let (mut stage, mut rng) = (Stage::new(seed), StdRng::seed_from_u64(!seed));
        let run = stage.run(30, |replica| fails_if(replica == 0 || rng.random_bool(0.2)));
        assert_eq!(run.was_ejected, [true, false, false, false]);
    }
}

#[test]
fn one_session_cannot_eject_the_only_replica_of_a_node() {
    let mut stage = Stage::new(0);
    stage.affinity = Some(mosec_types::AffinityKey::of(b"session"));
    assert_eq!(
        stage.run(60, |replica| fails_if(replica == 0)).was_ejected,
        [false; 4]
    );
}

#[test]
fn if_all_fail_all_keep_their_requests() {
    for seed in 0..SEEDS {
        let mut stage = Stage::new(seed);
        stage.prefers_first = false;
        stage.run(seed as u32 % 5 * 3, |replica| fails_if(replica == 0));
        stage.run(6, |_| FAILURE);
        let run = stage.run(20, |_| FAILURE);
        assert!(
            run.requests.iter().all(|&count| run.share(count) > 0.15),
            "{run:?}"
        );
        assert_eq!(run.was_ejected[1..], [false; 3]);
    }
}

#[test]
fn without_a_leader_a_node_relies_only_on_its_own_replicas() {
    for (seed, is_alone) in [(0, true), (1, false)] {
        let (mut stage, respond) = (Stage::new(seed), |replica| fails_if(replica == 0));
        stage.run(10, respond);
        stage.has_leader = false;
        let run = stage.run(30, respond);
        assert_eq!(run.share(run.failures) > 0.02, is_alone, "{run:?}");
    }
}

#[test]
fn a_slow_replica_works_only_if_the_others_are_not_enough() {
    for seed in 0..SEEDS {
        let mut stage = Stage::new(seed);
        (stage.prefers_first, stage.rate) = (false, 40.0);
        // The load of the three others, the factor of its time, and whether it gets requests.
        for (load, factor, is_used) in [
            (0.3, 10, false),
            (2.0, 10, true),
            (0.3, 10, false),
            (0.3, 2, true),
        ] {
            stage.times = [factor, 1, 1, 1].map(|factor| SECOND.mul_f64(3.0 * load / stage.rate) * factor);
            stage.run(10, |_| ResultKind::Success);
            let run = stage.run(5, |_| ResultKind::Success);
            let is_spare = stage.nodes[0].outliers.replicas[&ReplicaId(0)].is_spare;
            assert_ne!(is_spare, is_used, "{load} {factor}");
            assert!(is_used || run.share(run.requests[0]) < 0.02, "{run:?}");
            assert_eq!(run.was_ejected, [false; 4]);
        }
    }
}

const PAIR: [(ReplicaId, u32); 2] = [(ReplicaId(0), 1), (ReplicaId(1), 1)];

fn attempt(result_kind: ResultKind, access: Access, key: u32) -> Attempt {
    Attempt {
        result_kind,
        access,
        time: Duration::ZERO,
        affinity: Some(mosec_types::AffinityKey::of(&key.to_le_bytes())),
    }
}

#[test]
fn failed_trials_eject_a_worker_only_if_their_keys_differ_or_work_elsewhere() {
    // The second replica succeeds with `good`, and the first fails with `keys` keys from 0.
    for (keys, good, expected) in [(1, 99, 0), (3, 99, 0), (20, 99, 1), (1, 0, 1)] {
        let (mut outliers, mut now) = (Outliers::new(true), Instant::now());
        for number in 0..1000 {
            now += Duration::from_millis(10);
            let access = outliers.review(&PAIR, now)[0].access;
            if access <= Access::Full {
                outliers.record(PAIR[0].0, attempt(FAILURE, access, number % keys), now);
            }
            outliers.record(PAIR[1].0, attempt(ResultKind::Success, Access::Full, good), now);
        }
        assert_eq!(outliers.ejected(), expected, "{keys} keys, and {good}");
    }
}

#[test]
fn one_key_ejects_the_only_worker_of_a_node_unless_it_fails_elsewhere_too() {
    for (elsewhere, expected) in [(ResultKind::Success, 1), (FAILURE, 0)] {
        let (mut here, mut there, mut now) = (Outliers::new(true), Outliers::new(true), Instant::now());
        there.review(&PAIR[1..], now);
        for number in 0..3000 {
            now += Duration::from_millis(10);
            match here.review(&PAIR[..1], now)[0].access {
                Access::Closed => there.record(PAIR[1].0, attempt(elsewhere, Access::Full, 0), now),
                access => here.record(PAIR[0].0, attempt(FAILURE, access, 0), now),
            };
            there.record(PAIR[1].0, attempt(ResultKind::Success, Access::Full, 1), now);
            if number % 100 == 0 {
                here.set_peers(there.report(now), now);
            }
        }
        assert_eq!(here.ejected(), expected, "{elsewhere:?}");
    }
}
