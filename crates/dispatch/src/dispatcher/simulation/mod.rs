//! Overloads pipelines of each shape in virtual time, with random arrivals that do not wait for answers (P16).

mod service;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use self::service::Work::{Batches, Calls, Concurrent, Varying};
use self::service::{Service, Work, exponential, start};
use super::tests::DEADLINE;
use crate::QueueClass;

const PATIENT: Duration = Duration::from_secs(60);
const IMPATIENT: Duration = Duration::from_secs(2);
/// Multiples of the capacity, and their durations in seconds.
const LOADS: [(f64, u64); 3] = [(1.25, 60), (2.0, 60), (10.0, 40)];

/// The stages, and the requests per second that one host can answer.
const SHAPES: [(&[Work], f64); 14] = [
    (&[Batches(1, 100)], 10.0),
    (&[Batches(1, 250)], 4.0),
    (&[Varying(50)], 20.0),
    (&[Batches(8, 200)], 40.0),
    (&[Batches(8, 400)], 20.0),
    (&[Batches(1, 5), Batches(1, 20), Batches(1, 100)], 10.0),
    (&[Batches(1, 100), Batches(1, 100), Batches(1, 100)], 10.0),
    (&[Batches(16, 20), Batches(4, 200), Batches(1, 5)], 20.0),
    (&[Concurrent(8, 500)], 16.0),
    (&[Calls(3, 1), Batches(1, 50)], 20.0 / 3.0),
    (&[Calls(3, 1), Batches(4, 100)], 40.0 / 3.0),
    (&[Calls(1, 8), Batches(1, 25)], 5.0),
    (&[Calls(1, 8), Batches(4, 100)], 5.0),
    (&[Calls(2, 1), Calls(1, 2), Batches(1, 50)], 5.0),
];

/// Sends requests for some time. Returns the latency of each one that succeeds.
async fn send(
    service: &Arc<Service>,
    key: &str,
    rate: f64,
    seconds: u64,
    patience: Duration,
) -> Vec<Option<Duration>> {
    let mut random = SmallRng::seed_from_u64(rate.to_bits());
    let (mut next, mut clients) = (Instant::now(), Vec::new());
    let end = next + Duration::from_secs(seconds);
    while next < end {
        sleep_until(next).await;
        let class = QueueClass::client(Some(key));
        clients.push(tokio::spawn(service.clone().ask(
            random.random(),
            class,
            patience,
        )));
        next += exponential(&mut random, rate);
    }
    let mut latencies = Vec::new();
    for client in clients {
        latencies.push(client.await.unwrap());
    }
    latencies
}

fn answers(latencies: &[Option<Duration>]) -> f64 {
    latencies.iter().flatten().count() as f64
}

/// Counts from the first second of each overload.
async fn check_each_shape(hosts: usize, patience: Duration, loads: &[(f64, u64)]) {
    for (works, capacity) in SHAPES {
        for &(load, seconds) in loads {
            let capacity = capacity * hosts as f64;
            let latencies = send(&start(works, hosts), "a", capacity * load, seconds, patience).await;
            // The last requests also use the time after the overload.
            let share = answers(&latencies[..latencies.len() * 9 / 10]) / (0.9 * seconds as f64 * capacity);
            assert!(share >= 0.9, "{share}: {works:?} at {load} with {patience:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_script_answers_nine_tenths_of_its_capacity_at_any_load() {
    check_each_shape(1, PATIENT, &LOADS).await;
    check_each_shape(1, IMPATIENT, &LOADS).await;
}

#[tokio::test(start_paused = true)]
async fn a_cluster_answers_nine_tenths_of_its_capacity_at_twice_that_load() {
    check_each_shape(2, PATIENT, &[LOADS[1]]).await;
}

#[tokio::test(start_paused = true)]
async fn the_start_of_a_flood_through_three_stages_costs_another_key_nothing() {
    for millis in [[5, 20, 100], [25, 50, 100], [100, 100, 100]] {
        for seed in 0..8 {
            let service = start(&millis.map(|time| Batches(1, time)), 2);
            let capacity = 20.0 + f64::from(seed) * 1e-5;
            let (_, other) = tokio::join!(
                send(&service, "flood", capacity * 10.0, 6, PATIENT),
                send(&service, "other", capacity / 5.0, 6, PATIENT)
            );
            assert!(!other.contains(&None), "{millis:?} with seed {seed}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_model_that_needs_much_of_the_timeout_wastes_few_batches() {
    for (size, millis, load) in [(1, 500, 1.25), (8, 500, 1.25), (1, 1000, 2.0)] {
        for hosts in [1, 2] {
            let capacity = f64::from(size * hosts) * 1000.0 / millis as f64;
            let service = start(&[Batches(size, millis)], hosts as usize);
            let share =
                answers(&send(&service, "a", capacity * load, 300, PATIENT).await) / (300.0 * capacity);
            assert!(share >= 0.9, "{share}: {size} in {millis} ms on {hosts}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn latency_is_normal_one_timeout_after_an_overload() {
    for (works, capacity) in SHAPES {
        let timeout = if matches!(works[0], Calls(..)) {
            DEADLINE * 3
        } else {
            DEADLINE
        };
        let mut means = Vec::new();
        for load in [0.1, 10.0] {
            let service = start(works, 1);
            let after = async {
                sleep(Duration::from_secs(15) + timeout).await;
                send(&service, "a", capacity / 2.0, 5, PATIENT).await
            };
            let (_, after) = tokio::join!(send(&service, "a", capacity * load, 15, PATIENT), after);
            means.push(after.iter().map(|latency| latency.unwrap()).sum::<Duration>() / after.len() as u32);
        }
        assert!(means[1] <= means[0] * 5 / 4, "{means:?}: {works:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_stage_slows_down_for_an_overloaded_later_one() {
    let service = start(&[Batches(1, 5), Batches(1, 100)], 1);
    let answers = answers(&send(&service, "a", 100.0, 120, PATIENT).await);
    let begun = service.begun.load(Ordering::Relaxed) as f64;
    // It gets ten times as many, and may pass on twice as many once the overload is known.
    assert!(begun < 2.5 * answers, "{begun} for {answers}");
}

#[tokio::test(start_paused = true)]
async fn clients_that_wait_for_their_answers_stop_losing_them_after_an_overload() {
    let service = start(&[Batches(1, 100)], 1);
    let (calm, mut clients) = (Instant::now() + Duration::from_secs(25), JoinSet::new());
    for client in 0..20 {
        let service = service.clone();
        clients.spawn(async move {
            while Instant::now() < calm + Duration::from_secs(60) {
                let latency = service.clone().ask(client, QueueClass::default(), PATIENT).await;
                assert!(latency.is_some() || Instant::now() < calm);
            }
        });
    }
    assert!(send(&service, "a", 100.0, 10, PATIENT).await.contains(&None));
    clients.join_all().await;
}

/// The bursts are as long as the timeout permits if the oldest request always goes first.
#[tokio::test(start_paused = true)]
async fn a_burst_that_fits_is_served_completely_and_in_order_even_if_a_client_leaves() {
    for seed in 0..200 {
        let mut random = SmallRng::seed_from_u64(seed);
        let (size, millis) = (1 << random.random_range(0..5), random.random_range(20..400));
        let (service, mut clients) = (start(&[Batches(size, millis)], 1), Vec::new());
        let (time, load) = (
            Duration::from_millis(millis + 1),
            random.random_range(1.0..6.0f64).powi(2),
        );
        let leaves_at = Instant::now() + Duration::from_millis(random.random_range(0..4000));
        let mut busy_until = Instant::now();
        for id in 0..150 {
            sleep(exponential(
                &mut random,
                load * f64::from(size) / time.as_secs_f64(),
            ))
            .await;
            let now = Instant::now();
            busy_until = busy_until.max(now) + time / size;
            // The first and the last batch may be incomplete.
            if busy_until + time * 2 >= now + DEADLINE {
                break;
            }
            let class = QueueClass::client([None, Some("a"), Some("b")][random.random_range(0..3)]);
            // The client that leaves has a third of the requests.
            let leaves = now < leaves_at && random.random_ratio(1, 3);
            let patience = if leaves { leaves_at - now } else { PATIENT };
            let client = tokio::spawn(service.clone().ask(id, class, patience));
            clients.extend((!leaves).then_some((now, client)));
        }
        let mut ends = Vec::new();
        for (sent, client) in clients {
            ends.push(sent + client.await.unwrap().unwrap_or_else(|| panic!("seed {seed}")));
        }
        assert!(ends.is_sorted(), "seed {seed}");
    }
}

mod long {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_one_key_leaves_another_its_answers() {
        // The last shape fills the queue before any request expires.
        let full: (&[Work], _) = (&[Batches(32, 80)], 400.0);
        for ((works, capacity), hosts) in SHAPES
            .into_iter()
            .chain([(&[Batches(1, 500)][..], 2.0), full])
            .flat_map(|shape| [(shape, 1), (shape, 2)])
        {
            let capacity = capacity * hosts as f64;
            let (service, seconds) = (start(works, hosts), (1000.0 / capacity) as u64);
            let (_, other) = tokio::join!(
                send(&service, "flood", capacity * 10.0, seconds, PATIENT),
                send(&service, "other", capacity / 5.0, seconds, PATIENT)
            );
            let share = answers(&other) / other.len() as f64;
            assert!(share >= 0.99, "{share}: {works:?} on {hosts}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_cluster_answers_nine_tenths_of_its_capacity_at_any_load() {
        check_each_shape(2, PATIENT, &LOADS).await;
        check_each_shape(2, IMPATIENT, &LOADS).await;
    }
}
