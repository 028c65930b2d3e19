//! The order with `fair_keys`.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::*;

const BULK: u64 = 0;
const CHAT: u64 = 1;

/// The ID of each request is the number of its key.
fn class(key: u64) -> QueueClass {
    QueueClass::client(Some(&key.to_string()))
}

impl Bench {
    fn with_fair_keys(has_fair_keys: bool) -> Self {
        Self {
            queue: Queue::new(has_fair_keys),
            ..Self::new()
        }
    }

    /// Adds requests whose timeout is as long as that of an engine.
    fn push_of(&mut self, key: u64, count: usize) {
        for _ in 0..count {
            let mut request = self.request(key, class(key));
            request.deadline = self.now + Duration::from_secs(600);
            self.queue.push(request, self.now);
        }
    }

    fn start(&mut self) -> Option<(u64, OpenRequests)> {
        let batch = self.take_requests(1);
        Some((batch.first()?.id.0, self.queue.record_start(&batch)))
    }

    /// Starts requests that stay open, and returns their keys.
    fn start_many(&mut self, count: usize) -> Vec<u64> {
        (0..count).filter_map(|_| Some(self.start()?.0)).collect()
    }
}

#[test]
fn a_key_alone_gets_all_places_and_another_catches_up() {
    for (has_fair_keys, expected) in [(true, [CHAT, CHAT, CHAT, BULK, CHAT, BULK]), (false, [BULK; 6])] {
        let mut bench = Bench::with_fair_keys(has_fair_keys);
        bench.push_of(BULK, 40);
        assert_eq!(bench.start_many(3), [BULK; 3]);
        bench.push_of(CHAT, 4);
        let mut order = bench.start_many(6);
        // Either key may begin when both have three.
        order[3..5].sort_unstable();
        assert_eq!(order, expected);
    }
}

#[test]
fn keys_take_turns_at_a_single_place() {
    let mut bench = Bench::with_fair_keys(true);
    bench.push_of(BULK, 40);
    bench.push_of(CHAT, 2);
    let order = [(); 5].map(|()| {
        let (key, open) = bench.start().unwrap();
        bench.queue.record_end(&open);
        key
    });
    assert_eq!(order, [BULK, CHAT, BULK, CHAT, BULK]);
}

#[test]
fn open_requests_count_after_the_queue_was_empty_and_their_lane_was_reused() {
    let mut bench = Bench::with_fair_keys(true);
    bench.push_of(BULK, 2);
    assert_eq!(bench.start_many(2), [BULK; 2]);
    for key in 2..2 + 2 * MAX_LANES as u64 {
        bench.push_of(key, 1);
        let (_, open) = bench.start().unwrap();
        bench.queue.record_end(&open);
    }
    bench.push_of(BULK, 2);
    assert_eq!(bench.queue.fewest_open(), Some(2));
    bench.push_of(CHAT, 2);
    assert_eq!(bench.queue.fewest_open(), Some(0));
    assert_eq!(bench.start_many(3), [CHAT, CHAT, BULK]);
}

#[test]
fn retries_go_first_and_jobs_last() {
    let mut bench = Bench::with_fair_keys(true);
    bench.push_of(BULK, 3);
    assert_eq!(bench.start_many(1), [BULK]);
    bench.push([9], QueueClass::JOB);
    bench.push_of(CHAT, 1);
    let retry = bench.request(8, class(BULK));
    bench.queue.push_retry(retry);
    assert_eq!(bench.start_many(5), [8, CHAT, BULK, BULK, 9]);
}

#[test]
fn a_queue_without_the_setting_counts_nothing() {
    let mut bench = Bench::with_fair_keys(false);
    bench.push_of(BULK, 2);
    assert!(bench.start().unwrap().1.is_empty());
    assert_eq!(bench.queue.fewest_open(), None);
}

/// Returns the share of the time of 16 places that each key gets. Each has 32 clients, whose answers take about these milliseconds.
fn shares_of_time(has_fair_keys: bool, times: &[u64], random: &mut SmallRng) -> Vec<f64> {
    let mut bench = Bench::with_fair_keys(has_fair_keys);
    (0..times.len() as u64).for_each(|key| bench.push_of(key, 32));
    let (start, mut now) = (bench.now, 0);
    let (mut started, mut ends) = (Vec::new(), BinaryHeap::new());
    let mut used = vec![0; times.len()];
    while now < 300_000 {
        while ends.len() < 16 {
            let (key, open) = bench.start().unwrap();
            let time = times[key as usize] * random.random_range(50..150) / 100;
            used[key as usize] += time;
            ends.push(Reverse((now + time, started.len())));
            started.push((key, open));
        }
        let Reverse((end, index)) = ends.pop().unwrap();
        now = end;
        bench.now = start + Duration::from_millis(now);
        let (key, open) = &started[index];
        bench.queue.record_end(open);
        bench.push_of(*key, 1);
    }
    let total = used.iter().sum::<u64>() as f64;
    used.iter().map(|&time| time as f64 / total).collect()
}

#[test]
fn busy_keys_get_equal_time_whatever_the_length_of_their_answers() {
    for seed in 0..8 {
        let random = &mut SmallRng::seed_from_u64(seed);
        let times = Vec::from_iter((0..random.random_range(2..=4)).map(|_| random.random_range(400..8000)));
        let shares = shares_of_time(true, &times, random);
        let is_equal = |share: &f64| (0.8..1.2).contains(&(share * times.len() as f64));
        assert!(shares.iter().all(is_equal), "seed {seed}, {times:?}: {shares:?}");
    }
    let shares = shares_of_time(false, &[4000, 400], &mut SmallRng::seed_from_u64(0));
    assert!(shares[1] < 0.15, "{shares:?}");
}
