//! The order of the queue, with a clock that the tests move.

mod fair_keys;
mod timeout;

use bytes::Bytes;
use mosec_types::spec::Batching;
use mosec_types::{AffinityKey, ErrorCode, StageIndex};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::oneshot;

use super::*;
use crate::dispatcher::tests::request;
use crate::{Outcome, Payload};

struct Bench {
    queue: Queue<Request>,
    now: Instant,
    clients: Vec<oneshot::Receiver<Outcome>>,
}

impl Bench {
    fn new() -> Self {
        Self {
            queue: Queue::default(),
            now: Instant::now(),
            clients: Vec::new(),
        }
    }

    fn request(&mut self, id: u64, class: QueueClass) -> Request {
        let (sender, client) = oneshot::channel();
        self.clients.push(client);
        Request {
            class,
            deadline: self.now + Duration::from_secs(3),
            ..request(id, sender)
        }
    }

    fn push(&mut self, ids: impl IntoIterator<Item = u64>, class: QueueClass) {
        for id in ids {
            let request = self.request(id, class);
            self.queue.push(request, self.now);
        }
    }

    fn call(&mut self, id: u64, calls: usize) {
        self.now += Duration::from_millis(1);
        self.push(
            vec![id; calls],
            QueueClass::default().of_call(StageIndex(0), self.now, false),
        );
    }

    fn take(&mut self, size: usize) -> Vec<u64> {
        self.take_requests(size)
            .iter()
            .map(|request| request.id.0)
            .collect()
    }

    fn take_requests(&mut self, size: usize) -> Vec<Request> {
        let limits = BatchLimits {
            max_requests: size,
            max_bytes: 100,
            max_wait: Duration::ZERO,
            batching: Batching::Window,
        };
        let first = self.queue.next(size, |_| true).map(|(place, _)| place);
        let batch = first.map(|first| self.queue.take_batch(first, limits, self.now));
        batch.unwrap_or_default()
    }
}

#[test]
fn a_batch_is_bounded_by_requests_and_bytes() {
    for (sizes, expected) in [
        (&[][..], 0),
        (&[1, 1], 2),
        (&[1, 1, 1, 1], 3),
        (&[50, 50, 1], 2),
        (&[60, 50, 1], 1),
        (&[500, 1], 1),
    ] {
        let mut bench = Bench::new();
        for &size in sizes {
            let mut request = bench.request(0, QueueClass::default());
            request.payload = Payload::Bytes(Bytes::from(vec![0; size]));
            bench.queue.push(request, bench.now);
        }
        assert_eq!(bench.take(3).len(), expected, "{sizes:?}");
    }
}

impl Bench {
    /// Adds requests with different affinity keys.
    fn push_to(&mut self, home: Option<u64>, ids: impl IntoIterator<Item = u64>, class: QueueClass) {
        for id in ids {
            let mut request = self.request(id, class);
            request.affinity = Some(AffinityKey::of(&id.to_le_bytes()));
            request.stream = crate::StreamState::new(Duration::from_secs(3));
            self.queue.push_to(home, request, self.now);
        }
    }

    fn take_for(&mut self, taker: u64) -> Vec<u64> {
        let limits = BatchLimits {
            max_requests: 4,
            max_bytes: usize::MAX,
            max_wait: Duration::ZERO,
            batching: Batching::Window,
        };
        let next = self
            .queue
            .next_for(taker, 4)
            .or_else(|| self.queue.next_to_move(taker, |_| true, self.now));
        let Some((first, _)) = next else { return Vec::new() };
        let batch = self.queue.take_batch_for(taker, first, limits, self.now);
        batch.iter().map(|request| request.id.0).collect()
    }
}

#[test]
fn requests_wait_for_their_home_until_it_stalls_or_closes() {
    let mut bench = Bench::new();
    bench.push_to(Some(1), [1, 1, 2, 3], QueueClass::default());
    bench.push_to(Some(2), [4, 5], QueueClass::default());
    bench.push_to(None, [6], QueueClass::default());
    assert_eq!(bench.take_for(2), [4, 5, 6]);
    bench.now += Duration::from_millis(749);
    assert!(bench.take_for(2).is_empty());
    bench.now += Duration::from_millis(1);
    assert_eq!(bench.take_for(2), [1, 1]);
    bench.queue.retain_homes(|home| home != 1);
    assert_eq!(bench.take_for(2), [2, 3]);
}

#[test]
fn a_long_queue_that_advances_loses_requests_only_to_an_unused_taker() {
    let mut bench = Bench::new();
    bench.push_to(Some(1), 0..100, QueueClass::default());
    for id in 100..104 {
        bench.now += Duration::from_millis(500);
        assert_eq!(bench.take_for(1).len(), 4);
        bench.push_to(Some(2), [id], QueueClass::default());
        assert_eq!(bench.take_for(2), [id]);
        assert!(bench.take_for(2).is_empty());
    }
    assert_eq!(bench.take_for(3), [16]);
}

#[test]
fn the_load_of_a_moved_key_causes_no_further_moves() {
    let mut bench = Bench::new();
    bench.push_to(Some(1), [1, 2], QueueClass::default());
    bench.now += Duration::from_secs(1);
    assert_eq!(bench.take_for(2), [1]);
    assert_eq!(bench.take_for(1), [2]);
    bench.push_to(Some(2), [3], QueueClass::default());
    bench.now += Duration::from_secs(1);
    assert!(bench.take_for(1).is_empty());
}

#[test]
fn a_flood_at_many_homes_leaves_places_and_turns_for_other_keys() {
    let mut bench = Bench::new();
    let [flood, other] = ["flood", "other"].map(|name| QueueClass::client(Some(name)));
    for home in 0..4 {
        bench.push_to(Some(home), 0..25, flood);
    }
    assert!(!bench.queue.admits(&flood, 100));
    assert!(bench.queue.admits(&other, 100));
    bench.push_to(Some(3), [99], other);
    assert!(bench.take_for(3).contains(&99));
}

#[test]
fn each_request_leaves_once_and_only_for_its_home() {
    for seed in 0..20 {
        let (mut bench, mut random) = (Bench::new(), SmallRng::seed_from_u64(seed));
        let origins = [
            QueueClass::default(),
            QueueClass::JOB,
            QueueClass::client(Some("a")),
        ];
        let mut taken = Vec::new();
        for id in 0..600 {
            if id < 300 {
                bench.push_to(Some(id % 5), [id], origins[random.random_range(0..3usize)]);
            }
            let taker = if id < 300 {
                random.random_range(0..40)
            } else {
                id % 5
            };
            let batch = bench.take_for(taker);
            assert!(batch.iter().all(|id| id % 5 == taker), "seed {seed}");
            taken.extend(batch);
        }
        taken.sort_unstable();
        assert_eq!(taken, Vec::from_iter(0..300u64), "seed {seed}");
    }
}

#[test]
fn a_request_with_many_calls_takes_turns_with_short_ones_and_with_clients() {
    let mut bench = Bench::new();
    for (id, calls) in [(1, 100), (2, 100), (3, 1), (4, 1)] {
        bench.call(id, calls);
    }
    assert_eq!(bench.take(7), [1, 3, 1, 4, 1, 1, 1]);
    // The clients first make up for the seven turns of the caller.
    bench.push(5..20, QueueClass::default());
    assert_eq!(bench.take(11), [5, 6, 7, 8, 9, 10, 11, 1, 12, 1, 13]);
}

/// Returns the share of the replicas' time that jobs get beside endless clients, whose batches take about 10 ms.
async fn share_of_jobs(replicas: usize, job_millis: u64, random: &mut SmallRng) -> f64 {
    let mut bench = Bench::new();
    let mut running: Vec<_> = (0..replicas).map(|_| (bench.now, None)).collect();
    let (mut of_jobs, mut total) = (0, 0);
    bench.push([0; 20], QueueClass::JOB);
    while !bench.queue.is_empty() {
        assert!(total < 1000 * job_millis, "the jobs starve");
        let (end, turn) = running.iter_mut().min_by_key(|(end, _)| *end).unwrap();
        tokio::time::advance(*end - bench.now).await;
        bench.now = *end;
        drop(turn.take());
        bench.push([1], QueueClass::default());
        let is_job = bench.take(1) == [0];
        bench.queue.extract(|request| !request.class.is_job);
        let millis = if is_job {
            job_millis
        } else {
            random.random_range(8..=12)
        };
        (*end, *turn) = (
            bench.now + Duration::from_millis(millis),
            bench.queue.take_job_turn(),
        );
        of_jobs += u64::from(is_job) * millis;
        total += millis;
    }
    of_jobs as f64 / total as f64
}

#[tokio::test(start_paused = true)]
async fn jobs_of_any_length_get_about_a_twentieth_of_the_time_of_a_saturated_stage() {
    let mut random = SmallRng::seed_from_u64(0);
    for replicas in [1, 3, 8] {
        for millis in [10, 100, 500] {
            let share = share_of_jobs(replicas, millis, &mut random).await;
            assert!(
                (0.02..0.07).contains(&share),
                "{replicas} replicas, {millis} ms: {share}"
            );
        }
    }
}

#[test]
fn clients_and_jobs_cannot_fill_the_queue_for_each_other() {
    for (first, second) in [
        (QueueClass::JOB, QueueClass::default()),
        (QueueClass::default(), QueueClass::JOB),
    ] {
        let mut bench = Bench::new();
        for class in [first, second] {
            bench.push([0; 7], class);
            assert!(bench.queue.admits(&class, 8));
            bench.push([0], class);
            assert!(!bench.queue.admits(&class, 8));
        }
    }
}

#[test]
fn a_few_clients_wait_for_at_most_one_batch_of_jobs() {
    let mut bench = Bench::new();
    bench.push([0; 100], QueueClass::JOB);
    bench.push([1], QueueClass::default());
    assert_eq!([bench.take(3), bench.take(3)], [[0, 0, 0], [1, 0, 0]]);
}

#[test]
fn a_full_queue_admits_another_key_and_gives_it_every_second_place() {
    let mut bench = Bench::new();
    let [flood, other] = ["flood", "other"].map(|name| QueueClass::client(Some(name)));
    bench.push([0; 8], flood);
    assert!(!bench.queue.admits(&flood, 8));
    while bench.queue.admits(&other, 8) {
        bench.push([1], other);
    }
    assert_eq!(bench.take(20), [0, 1, 0, 1, 0, 1, 0, 1, 0, 0, 0, 0]);
}

#[test]
fn a_key_that_keeps_up_stays_in_order_beside_a_flood() {
    let mut bench = Bench::new();
    let [flood, other] = ["flood", "other"].map(|name| QueueClass::client(Some(name)));
    for step in 0..60 {
        bench.now += Duration::from_millis(100);
        bench.queue.remove_expired(bench.now);
        bench.push([100 + step; 10], flood);
        bench.take(1);
    }
    bench.push([1, 2, 3], other);
    assert_eq!(bench.take(5), [1, 2, 3, 159, 159]);
}

#[test]
fn a_request_that_cannot_run_blocks_no_other() {
    let mut bench = Bench::new();
    bench.push([1, 2], QueueClass::default());
    let (_, next) = bench.queue.next(1, |request| request.id.0 != 1).unwrap();
    assert_eq!(next.id.0, 2);
}

#[test]
fn a_stage_that_pauses_keeps_its_order() {
    let mut bench = Bench::new();
    for id in 0..60 {
        bench.now += Duration::from_millis(100);
        bench.queue.remove_expired(bench.now);
        bench.push([id], QueueClass::default());
    }
    assert_eq!(bench.take(3), [30, 31, 32]);
}

#[test]
fn each_request_leaves_exactly_once_and_the_lanes_are_bounded() {
    for seed in 0..20 {
        let (mut random, mut bench) = (SmallRng::seed_from_u64(seed), Bench::new());
        let (mut pushed, mut left) = (Vec::new(), Vec::new());
        for id in 0..1000 {
            bench.now += Duration::from_millis(random.random_range(0..20));
            let key = random.random_range(0..=seed * seed).to_string();
            let class = if random.random_ratio(1, 5) {
                QueueClass::JOB
            } else {
                QueueClass::client(Some(&key))
            };
            let (count, class) = match random.random_range(0..6) {
                calls @ 1..4 => (calls, class.of_call(StageIndex(0), bench.now, random.random())),
                _ => (1, class),
            };
            pushed.extend(vec![id; count]);
            bench.push(vec![id; count], class);
            match random.random_range(0..20) {
                0 => {
                    for request in bench.queue.remove_expired(bench.now) {
                        left.push(request.id.0);
                        request.fail(ErrorCode::DeadlineExceeded);
                    }
                }
                size @ 1..5 => left.extend(bench.take(size)),
                _ => {}
            }
            assert!(bench.queue.lanes.len() <= MAX_LANES + 4, "seed {seed}");
        }
        let clients = bench.queue.iter().filter(|request| !request.class.is_job).count();
        assert_eq!(bench.queue.clients(), clients, "seed {seed}");
        while !bench.queue.is_empty() {
            left.extend(bench.take(8));
        }
        left.sort_unstable();
        assert_eq!(left, pushed, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn clients_that_stop_their_streams_on_purpose_lose_no_request_and_mostly_keep_their_order() {
    let (mut bench, mut order) = (Bench::new(), Vec::new());
    bench.push(0..10, QueueClass::default());
    for id in 10..1000 {
        let mut request = bench.take_requests(1).remove(0);
        order.push(request.id.0);
        request.events(Vec::new(), bench.now);
        tokio::time::advance(Duration::from_millis(100)).await;
        bench.now = Instant::now();
        request.fail(ErrorCode::Cancelled);
        assert!(bench.queue.remove_expired(bench.now).is_empty(), "{id}");
        bench.push([id], QueueClass::default());
    }
    let jumps = order.windows(2).filter(|pair| pair[1] != pair[0] + 1).count();
    assert!(jumps < 20, "{order:?}");
}
