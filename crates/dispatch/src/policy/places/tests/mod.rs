mod scenarios;

use std::collections::BTreeMap;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

/// A node, and the messages of its upstreams.
struct Node {
    places: Places,
    last_number: u64,
    now: Instant,
}

impl Node {
    fn new(batch_size: usize) -> Self {
        Self {
            places: Places::new(batch_size),
            last_number: 0,
            now: Instant::now(),
        }
    }

    fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn demand(&mut self, requests: u32) -> Demand {
        Demand {
            number: self.number(),
            requests,
            ..Demand::default()
        }
    }

    fn ask(&mut self, upstream: usize, requests: u32) {
        let demand = self.demand(requests);
        self.places.record_demand(Some(upstream), demand, self.now);
        self.now += Duration::from_micros(1);
    }

    fn send(&mut self, upstream: usize, requests: usize, free: usize) -> usize {
        let number = self.number();
        self.places.record_batch(Some(upstream), number, requests, free)
    }

    fn share(&mut self, free: usize, is_turn_of_jobs: bool) -> BTreeMap<usize, Room> {
        let mut reported = BTreeMap::new();
        self.places
            .share(free, is_turn_of_jobs, Duration::ZERO, self.now, |id, room| {
                reported.insert(id.unwrap(), room);
            });
        reported
    }

    /// Returns the upstreams that get a report of room, with its size.
    fn grants(&mut self, free: usize) -> Vec<(usize, u32)> {
        let reported = self.share(free, false).into_iter();
        reported
            .filter_map(|(id, room)| Some((id, room.requests.filter(|&it| it > 0)?)))
            .collect()
    }
}

#[test]
fn the_oldest_requests_go_first_unless_an_upstream_needs_turns() {
    for (needs_turns, expected) in [(false, [1, 1, 1, 2, 0, 0]), (true, [1, 2, 0, 1, 0, 1])] {
        let mut node = Node::new(1);
        for (upstream, requests, seconds) in [(0, 2, 1), (1, 3, 9), (2, 1, 2)] {
            let demand = Demand {
                waited: Duration::from_secs(seconds),
                needs_turns: needs_turns && upstream == 1,
                ..node.demand(requests)
            };
            node.places.record_demand(Some(upstream), demand, node.now);
        }
        for upstream in expected {
            assert_eq!(node.grants(1), [(upstream, 1)]);
            assert_eq!(node.send(upstream, 1, 1), 1);
        }
    }
}

#[test]
fn upstreams_take_turns_only_if_their_callers_differ() {
    for (other, expected) in [(Some(0), [0, 0, 1]), (Some(1), [0, 1, 0]), (None, [0, 1, 0])] {
        let mut node = Node::new(1);
        for (upstream, caller, seconds) in [(0, Some(0), 9), (1, other, 1)] {
            let demand = Demand {
                waited: Duration::from_secs(seconds),
                caller: caller.map(mosec_types::StageIndex),
                ..node.demand(2)
            };
            node.places.record_demand(Some(upstream), demand, node.now);
        }
        for upstream in expected {
            assert_eq!(node.grants(1), [(upstream, 1)], "{other:?}");
            node.send(upstream, 1, 1);
        }
    }
}

#[test]
fn an_upstream_has_a_turn_for_each_of_its_lanes() {
    let mut node = Node::new(1);
    for (upstream, lanes) in [(0, 1), (1, 4)] {
        let demand = Demand {
            lanes,
            needs_turns: true,
            ..node.demand(1000)
        };
        node.places.record_demand(Some(upstream), demand, node.now);
    }
    let mut places = [0; 2];
    for _ in 0..100 {
        let (upstream, _) = node.grants(1)[0];
        places[upstream] += node.send(upstream, 1, 1);
    }
    assert_eq!(places, [20, 80]);
}

#[test]
fn upstreams_with_the_same_keys_divide_their_turns_by_their_queues() {
    let mut node = Node::new(1);
    for (upstream, group, requests) in [(0, 1, 150_000), (1, 1, 10_000), (2, 2, 1000)] {
        let demand = Demand {
            group: std::num::NonZeroU32::new(group),
            needs_turns: true,
            ..node.demand(requests)
        };
        node.places.record_demand(Some(upstream), demand, node.now);
    }
    let mut places = [0usize; 3];
    for _ in 0..180 {
        let (upstream, _) = node.grants(1)[0];
        places[upstream] += node.send(upstream, 1, 1);
    }
    let is_close = |(found, expected): (&usize, usize)| found.abs_diff(expected) <= 1;
    assert!(places.iter().zip([80, 10, 90]).all(is_close), "{places:?}");
}

#[test]
fn another_key_does_not_wait_for_the_rare_turns_of_a_short_queue() {
    let mut node = Node::new(1);
    let ask = |node: &mut Node, upstream, group, requests| {
        let demand = Demand {
            group: std::num::NonZeroU32::new(group),
            needs_turns: true,
            ..node.demand(requests)
        };
        node.places.record_demand(Some(upstream), demand, node.now);
    };
    let serve = |node: &mut Node| {
        let (upstream, _) = node.grants(1)[0];
        node.send(upstream, 1, 1);
        upstream
    };
    ask(&mut node, 0, 1, 1000);
    ask(&mut node, 1, 1, 3);
    assert_eq!([(); 4].map(|()| serve(&mut node)), [1, 0, 0, 0]);
    ask(&mut node, 1, 2, 3);
    assert!([(); 2].map(|()| serve(&mut node)).contains(&1));
}

#[test]
fn jobs_get_a_place_if_no_client_waits_or_if_it_is_their_turn() {
    for (clients, is_turn_of_jobs, expected) in [(5, false, [0, 2]), (5, true, [1, 1]), (1, false, [1, 1])] {
        let mut node = Node::new(1);
        let jobs = Demand {
            has_only_jobs: true,
            ..node.demand(5)
        };
        node.places.record_demand(Some(0), jobs, node.now);
        node.ask(1, clients);
        let reported = node.share(2, is_turn_of_jobs);
        assert_eq!([reported[&0].requests, reported[&1].requests], expected.map(Some));
    }
}

#[test]
fn the_rest_of_a_batch_goes_to_the_next_upstream() {
    let mut node = Node::new(8);
    node.ask(0, 3);
    node.ask(1, 20);
    assert_eq!(node.grants(8), [(0, 8)]);
    assert_eq!(node.send(0, 3, 8), 3);
    assert!(node.places.expects_requests());
    assert_eq!(node.grants(5), [(1, 5)]);
}

#[test]
fn a_reserved_place_is_lost_if_it_is_not_used_in_time() {
    let mut node = Node::new(1);
    node.ask(0, 9);
    node.ask(1, 9);
    assert_eq!(node.grants(1), [(0, 1)]);
    assert_eq!(node.send(2, 1, 1), 0, "no other upstream may take it");
    node.places.expire(node.places.next_expiry().unwrap());
    let reported = node.share(1, false);
    assert_eq!(
        (reported[&0].requests, reported[&0].needs_answer),
        (Some(0), true)
    );
    assert_eq!(reported[&1].requests, Some(1));
}

#[test]
fn a_place_stays_reserved_for_a_large_batch_that_its_demand_has_overtaken() {
    let mut node = Node::new(1);
    node.ask(0, 1);
    node.ask(1, 1);
    assert_eq!(node.grants(1), [(0, 1)]);
    let last_batch = node.number();
    let demand = Demand {
        last_batch,
        ..node.demand(0)
    };
    node.places.record_demand(Some(0), demand, node.now);
    assert_eq!(node.grants(1), []);
    assert_eq!(node.places.record_batch(Some(0), last_batch, 1, 1), 1);
}

#[test]
fn a_reservation_is_reported_again_if_its_upstream_still_waits() {
    let mut node = Node::new(1);
    for _ in 0..2 {
        node.ask(0, 1);
        assert_eq!(node.grants(1), [(0, 1)]);
    }
}

#[test]
fn an_older_demand_does_not_replace_a_newer_one() {
    let mut node = Node::new(1);
    let older = node.demand(0);
    node.ask(0, 1);
    node.places.record_demand(Some(0), older, node.now);
    assert!(node.places.expects_requests());
}

#[test]
fn a_node_with_a_thousand_upstreams_tells_few_of_them_about_a_place() {
    let mut node = Node::new(1);
    for upstream in 0..1000 {
        node.send(upstream, 1, 1);
        let messages = node.share(0, false).len() + node.share(1, false).len();
        assert!(messages <= 2 * MAX_INFORMED + 1, "{messages}");
    }
    // The others are forgotten while one upstream sends.
    for _ in 0..MAX_SILENT_BATCHES {
        node.send(0, 1, 1);
        node.share(1, false);
    }
    node.send(0, 1, 1);
    assert_eq!(Vec::from_iter(node.share(1, false).into_keys()), [0]);
}

#[test]
fn an_upstream_that_knows_of_no_room_hears_only_of_a_place_that_none_waits_for() {
    let mut node = Node::new(1);
    node.ask(0, 0);
    assert_eq!(node.share(0, false)[&0].requests, Some(0));
    for _ in 0..2 * MAX_SILENT_BATCHES {
        node.ask(1, 1);
        assert_eq!(Vec::from_iter(node.share(1, false).into_keys()), [1]);
        node.send(1, 1, 1);
    }
    assert_eq!(node.share(1, false)[&0].requests, None);
}

#[test]
fn no_room_is_left_while_an_upstream_waits_and_no_report_has_too_many_places() {
    for seed in 0..200 {
        let mut random = SmallRng::seed_from_u64(seed);
        let batch_size = random.random_range(1..=4);
        let (mut node, mut free) = (Node::new(batch_size), 0);
        for _ in 0..200 {
            let upstream = random.random_range(0..24);
            match random.random_range(0..8) {
                0..3 => node.ask(upstream, random.random_range(0..6)),
                3..5 => free -= node.send(upstream, random.random_range(1..=batch_size), free),
                5 => node.places.expire(node.now + MIN_RESERVATION_TIME),
                6 => node.places.remove(Some(upstream)),
                _ => free += batch_size * random.random_range(1..4),
            }
            node.share(free, random.random());
            let unreserved = free.checked_sub(node.places.reserved()).unwrap();
            for upstream in &node.places.upstreams {
                let waits = upstream.demand.requests as usize > upstream.reserved;
                assert!(!waits || unreserved == 0, "seed {seed}");
                let (reported, most) = (upstream.reported.unwrap(), upstream.reserved + unreserved);
                assert!(
                    reported.div_ceil(batch_size) <= most.div_ceil(batch_size),
                    "seed {seed}"
                );
                assert_eq!(reported > 0, most > 0, "seed {seed}");
            }
        }
    }
}
