//! Runs the real policies of senders and nodes together in virtual time, and compares them with one ideal queue (P18).
//!
//! With `--nocapture`, the tests print their figures.

mod cluster;
mod fair_keys;
mod network;
mod workload;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use self::cluster::Kind::{Calls, Chain, Clients, Jobs};
use self::cluster::{Cluster, Kind, Report, Sender, Shape};
use self::workload::{BATCH_TIME, Workload};

/// `senders`: the kind and the weights of each group.
fn shape(senders: &[(Kind, &[usize])], nodes: &[usize], batch_size: usize) -> Shape {
    let senders = senders.iter().flat_map(|&(kind, weights)| {
        weights.iter().map(move |&weight| Sender {
            kind,
            weight,
            node: None,
        })
    });
    Shape {
        senders: senders.collect(),
        nodes: nodes.to_vec(),
        batch_size,
        has_older_gateway: false,
        has_fair_keys: false,
    }
}

fn usual_shapes() -> Vec<(&'static str, Shape)> {
    vec![
        ("a single gateway", shape(&[(Clients, &[1])], &[2, 2], 1)),
        ("even gateways", shape(&[(Clients, &[1, 1, 1])], &[6, 6], 1)),
        (
            "one gateway of three",
            shape(&[(Clients, &[1, 0, 0])], &[6, 6], 1),
        ),
        ("chain from one node", shape(&[(Chain, &[1, 0, 0])], &[6, 6], 1)),
        ("chain from each node", shape(&[(Chain, &[1, 1, 1])], &[6, 6], 1)),
        ("calls", shape(&[(Calls, &[1, 0, 0])], &[6, 6], 1)),
        ("jobs", shape(&[(Jobs, &[3, 1, 0])], &[6, 6], 1)),
        ("chain with batches", shape(&[(Chain, &[1, 0, 0])], &[4, 4], 4)),
        (
            "gateways with batches",
            shape(&[(Clients, &[1, 1, 1])], &[4, 4], 4),
        ),
        (
            "one replica on each node",
            shape(&[(Clients, &[1, 1, 1])], &[1, 1], 1),
        ),
        ("eight and eight", shape(&[(Clients, &[1; 8])], &[1; 8], 1)),
        (
            "eight and eight with batches",
            shape(&[(Clients, &[1; 8])], &[1; 8], 4),
        ),
    ]
}

fn random_shape(random: &mut SmallRng) -> Shape {
    let largest = random.random_range(1..=8);
    let nodes = Vec::from_iter((0..random.random_range(1..=16)).map(|_| random.random_range(1..=largest)));
    let senders = (0..random.random_range(1..=16)).map(|index| {
        let kind = [Clients, Clients, Jobs, Chain, Calls][random.random_range(0..5)];
        let has_model = matches!(kind, Chain | Calls) && index < nodes.len() && random.random();
        Sender {
            kind,
            weight: [0, 1, 3, 20][random.random_range(usize::from(index == 0)..4)],
            node: has_model.then_some(index),
        }
    });
    Shape {
        senders: senders.collect(),
        nodes,
        batch_size: [1, 1, 2, 8][random.random_range(0..4)],
        has_older_gateway: false,
        has_fair_keys: false,
    }
}

/// Each run has its own runtime, which ends the tasks of its cluster.
fn run(shape: &Shape, workload: &Workload) -> Report {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().start_paused(true).build().unwrap();
    let report = runtime.block_on(async { Cluster::start(shape).await.run(workload).await });
    let first = report.violations.first();
    assert!(
        first.is_none() || shape.has_older_gateway,
        "P18 fails at {first:?} ms: {shape:?}"
    );
    report
}

/// Returns the rate of an overloaded cluster as a share of replicas × batch ÷ time.
fn used_capacity(shape: &Shape) -> f64 {
    let (from, until) = (10 * BATCH_TIME, 35 * BATCH_TIME);
    let workload = Workload::new(shape, 1.6, until / 1000, false, &mut SmallRng::seed_from_u64(1));
    let starts = run(shape, &workload).starts;
    let count = starts.iter().filter(|at| (from..until).contains(at)).count();
    count as f64 / (25 * shape.replicas() * shape.batch_size) as f64
}

/// Returns the mean and the 99th percentile of the ideal queue's latencies, each divided by ours.
fn latency_ratios(shape: &Shape, load: f64, seconds: u64) -> [f64; 2] {
    let workload = Workload::new(shape, load, seconds, true, &mut SmallRng::seed_from_u64(1));
    let [ideal, ours] = [workload.ideal_latencies(shape), run(shape, &workload).latencies].map(|mut all| {
        all.sort_unstable();
        [
            all.iter().sum::<u64>() as f64 / all.len() as f64,
            all[all.len() * 99 / 100] as f64,
        ]
    });
    [ideal[0] / ours[0], ideal[1] / ours[1]]
}

fn check_random_clusters(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let random = &mut SmallRng::seed_from_u64(seed);
        let shape = random_shape(random);
        let (load, is_varying) = (random.random_range(0.3..1.2), random.random_ratio(3, 4));
        println!("seed {seed}");
        run(&shape, &Workload::new(&shape, load, 4, is_varying, random));
    }
}

/// Returns the frames for each batch, including the batch and its response.
fn frames_per_batch(size: usize, load: f64) -> f64 {
    let shape = shape(&[(Clients, &vec![1; size])], &vec![1; size], 1);
    let report = run(
        &shape,
        &Workload::new(&shape, load, 8, true, &mut SmallRng::seed_from_u64(1)),
    );
    let [frames, payloads] = [report.frames, report.batch_frames].map(|it| it as f64 / report.batches as f64);
    println!(
        "{size} senders and nodes at {load}: {frames:.1} frames for each batch, {payloads:.2} with its payload"
    );
    frames
}

#[test]
fn an_overloaded_cluster_uses_all_replicas() {
    for (name, shape) in usual_shapes() {
        let share = used_capacity(&shape);
        println!("{name}: {share:.2} of the capacity");
        assert!(share >= 0.95, "{name}: {share}");
    }
}

#[test]
fn latencies_are_close_to_those_of_one_ideal_queue() {
    for (name, shape) in usual_shapes() {
        let ratios = latency_ratios(&shape, 0.8, 60);
        println!("{name}: {ratios:.2?} for the mean and the p99");
        assert!(ratios.iter().all(|&ratio| ratio >= 0.9), "{name}: {ratios:?}");
    }
}

#[test]
fn a_long_queue_within_the_timeout_does_not_put_a_busy_sender_last() {
    for kind in [Clients, Chain, Calls] {
        // The last requests wait for about half of their timeout.
        let ratios = latency_ratios(&shape(&[(kind, &[3, 1, 1])], &[4, 2, 1], 1), 1.6, 16);
        println!("{kind:?}: {ratios:.2?} for the mean and the p99");
        assert!(
            ratios.iter().all(|&ratio| (0.95..1.02).contains(&ratio)),
            "{kind:?}: {ratios:?}"
        );
    }
}

#[test]
fn clients_and_short_jobs_share_all_replicas() {
    let mixed = |batch_size| shape(&[(Clients, &[1; 4]), (Jobs, &[1; 4])], &[1; 8], batch_size);
    let shares = [1, 4].map(|batch_size| used_capacity(&mixed(batch_size)));
    // The slowest jobs take longer than in the ideal queue, because clients go first.
    let [mean, _] = latency_ratios(&mixed(1), 0.8, 30);
    println!("{shares:.2?} of the capacity, {mean:.2} for the mean");
    assert!(shares.iter().all(|&share| share >= 0.95) && mean >= 0.9);
}

#[test]
fn no_replica_is_idle_while_a_request_waits_in_random_clusters() {
    check_random_clusters(0..24);
}

#[test]
fn a_cluster_with_an_older_gateway_uses_all_replicas() {
    for (name, mut shape) in usual_shapes() {
        shape.has_older_gateway = true;
        let share = used_capacity(&shape);
        assert!(share >= 0.95, "{name}: {share}");
    }
}

#[test]
fn more_senders_than_a_node_informs_need_few_frames() {
    assert!(frames_per_batch(24, 0.8) < 40.0);
}

mod long {
    use super::*;

    #[test]
    fn no_replica_is_idle_while_a_request_waits_in_many_random_clusters() {
        check_random_clusters(24..200);
    }

    #[test]
    fn a_hundred_senders_and_nodes_need_few_frames() {
        for load in [0.5, 0.8, 0.95, 1.05, 1.2, 2.0] {
            assert!(frames_per_batch(100, load) < 100.0);
        }
    }
}
