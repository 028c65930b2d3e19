use std::collections::HashMap;
use std::time::Duration;

use mosec_link::{Demand, Room};
use proptest::prelude::*;

use super::rooms::Need;
use super::*;
use crate::dispatcher::tests::window;

const A: TargetId = TargetId(1);
const B: TargetId = TargetId(2);
const C: TargetId = TargetId(3);

/// Random numbers for [`Targets::pick`], without and with a probe.
const DRAWS: [[u32; 3]; 4] = [[0, 0, 1], [1, 0, 1], [7, 9, 64], [u32::MAX, u32::MAX, 63]];

/// Creates targets from their replicas, limits and numbers of batches in flight.
fn targets<const N: usize>(loads: [(TargetId, u32, u32, usize); N]) -> Targets<()> {
    let mut targets = Targets::default();
    for (id, replicas, limit, in_flight) in loads {
        targets.set(
            id,
            (),
            false,
            Window {
                replicas,
                limit,
                offer: None,
                is_shared: false,
            },
        );
        (0..in_flight).for_each(|_| targets.start_batch(id, 1));
    }
    targets
}

#[test]
fn a_waiting_batch_competes_at_few_targets_unless_it_overtakes_jobs() {
    for (overtakes_jobs, expected) in [(false, 8), (true, 40)] {
        let mut targets = Targets::default();
        let shared = Window {
            is_shared: true,
            ..window(1, 1)
        };
        for id in (0..40).map(TargetId) {
            targets.set(id, id, false, shared);
        }
        targets.record_miss(A);
        let need = Need {
            requests: 1,
            overtakes_jobs,
            ..Need::default()
        };
        let no_room = Room {
            requests: Some(0),
            ..Room::default()
        };
        let mut demands = HashMap::new();
        for _ in 0..100 {
            let mut asked = Vec::new();
            let send = |&id: &TargetId, demand: Demand| asked.push((id, demand.requests));
            targets.report_need(need, Duration::from_secs(60), Instant::now(), || 7, send);
            for (id, requests) in asked {
                assert_eq!(demands.insert(id, requests), None);
                targets.set_room(id, no_room);
            }
        }
        assert_eq!(demands.values().sum::<u32>(), expected);
        // Each node has to report its next free place.
        assert!(targets.entries.values().all(TargetEntry::is_room_known));
    }
}

#[test]
fn a_target_is_idle_until_each_replica_has_a_batch_and_full_at_its_limit() {
    for (replicas, limit, in_flight, expected) in [
        (0, 0, 0, Availability::Full),
        (0, 4, 0, Availability::Full),
        (2, 4, 0, Availability::Idle),
        (2, 4, 1, Availability::Idle),
        (2, 4, 2, Availability::Busy),
        (2, 4, 4, Availability::Full),
        (2, 4, 9, Availability::Full),
    ] {
        let targets = targets([(A, replicas, limit, in_flight)]);
        assert_eq!(targets.availability(), expected, "{:?}", targets.load(A));
    }
}

#[test]
fn the_target_with_fewer_batches_per_replica_is_picked() {
    for loads in [
        [(A, 1, 9, 5), (B, 1, 9, 3)],
        [(A, 1, 9, 2), (B, 4, 9, 6)],
        [(A, 1, 9, 1), (B, 1, 9, 0)],
        [(A, 0, 9, 0), (B, 1, 9, 8)],
    ] {
        for draws in DRAWS {
            assert_eq!(targets(loads).pick(draws), Some(B), "{loads:?}");
        }
    }
}

#[test]
fn the_local_target_comes_before_others_with_the_same_availability() {
    for (local, other, expected) in [
        ((2, 9, 1), (2, 9, 0), A),
        ((1, 9, 8), (1, 9, 1), A),
        ((1, 9, 1), (1, 9, 0), B),
        ((1, 2, 2), (1, 9, 8), B),
    ] {
        let mut targets = targets([(A, local.0, local.1, local.2), (B, other.0, other.1, other.2)]);
        targets.set(A, (), true, window(local.0, local.1));
        for draws in DRAWS {
            assert_eq!(targets.pick(draws), Some(expected), "{local:?} {other:?}");
        }
    }
}

#[test]
fn an_inviting_target_gets_one_batch_before_the_local_one() {
    let mut targets = Targets::default();
    targets.set(A, (), true, window(1, 2));
    // The end of a rest is no invitation, and a new rest withdraws one.
    for (windows, expected) in [
        (&[STARTING][..], A),
        (&[INVITATION], B),
        (&[INVITATION, STARTING], A),
    ] {
        windows.iter().for_each(|&it| targets.set(B, (), false, it));
        targets.set(B, (), false, window(1, 2));
        assert_eq!(targets.pick(DRAWS[0]), Some(expected), "{windows:?}");
    }
    for id in [B, C] {
        targets.set(id, (), false, INVITATION);
        targets.set(id, (), false, window(1, 2));
    }
    for expected in [B, C, A] {
        assert_eq!(targets.pick(DRAWS[0]), Some(expected));
        targets.start_batch(expected, 1);
        targets.finish_batch(expected, 1);
    }
}

#[test]
fn an_inviting_target_gets_one_part_before_the_local_one() {
    let mut targets = Targets::new(4);
    let offering = Window {
        offer: Some(mosec_link::Offer::Open),
        ..window(1, 2)
    };
    targets.set(A, (), true, offering);
    targets.set(B, (), false, INVITATION);
    // Without an offer, it gets a whole batch.
    targets.set(B, (), false, window(1, 2));
    assert!(targets.pick_for_part(false).is_none());
    targets.set(B, (), false, offering);
    for expected in [B, A] {
        assert_eq!(targets.pick_for_part(false).map(|it| it.id), Some(expected));
        targets.start_part(expected, 1);
    }
}

#[test]
fn a_throttled_upstream_completes_the_batch_of_another_but_begins_none() {
    let mut targets = Targets::new(4);
    let shared = Window {
        offer: Some(mosec_link::Offer::Open),
        is_shared: true,
        ..window(4, 4)
    };
    targets.set(A, (), false, shared);
    targets.update_offer(A, "a", crate::dispatcher::tests::KEY);
    targets.start_batch(A, 4);
    let rooms = [0, 3, 4, 7].map(|requests| {
        let room = Room {
            requests: Some(requests),
            ..Room::default()
        };
        targets.set_room(A, room);
        targets.pick_for_part(true).map(|it| it.room)
    });
    assert_eq!(rooms, [None, Some(3), None, Some(3)]);
}

#[test]
fn a_reported_idle_replica_is_preferred_until_the_next_batch() {
    let mut targets = targets([(A, 1, 9, 0), (B, 1, 9, 0), (C, 1, 9, 0)]);
    targets.report_idle(B);
    for draws in [[0, 0, 1], [1, 1, 2], [2, 5, 3]] {
        assert_eq!(targets.pick(draws), Some(B));
    }
    assert_ne!(
        targets.pick([0, 0, CHOICES_PER_PROBE]),
        Some(B),
        "other targets are tried sometimes"
    );
    targets.start_batch(B, 1);
    targets.finish_batch(B, 1);
    let picked: Vec<_> = (0..3).map(|draw| targets.pick([draw, 0, 1])).collect();
    assert!(
        [A, B, C].iter().all(|id| picked.contains(&Some(*id))),
        "{picked:?}"
    );
}

#[test]
fn a_paused_target_gets_no_batch_until_its_last_pause_ends() {
    let mut targets = targets([(A, 1, 9, 0)]);
    let start = Instant::now();
    let ms = |ms| start + Duration::from_millis(ms);
    let next = |targets: &Targets<()>| (targets.pick(DRAWS[0]), targets.next_resume());
    targets.pause(A, ms(20));
    targets.pause(A, ms(25));
    assert_eq!(next(&targets), (None, Some(ms(20))));
    targets.resume(ms(20));
    assert_eq!(next(&targets), (None, Some(ms(25))));
    targets.resume(ms(25));
    assert_eq!(next(&targets), (Some(A), None));
}

#[derive(Debug, Clone)]
enum Change {
    Set(Window),
    Remove,
    Close,
    Start(usize),
    Finish,
    Idle,
    Pause,
    Resume,
}

fn change() -> impl Strategy<Value = Change> {
    prop_oneof![
        3 => (0u32..4, 0u32..6).prop_map(|(replicas, limit)| Change::Set(Window { replicas, limit, offer: None, is_shared: false })),
        1 => Just(Change::Remove),
        1 => Just(Change::Close),
        6 => (1usize..5).prop_map(Change::Start),
        4 => Just(Change::Finish),
        2 => Just(Change::Idle),
        1 => Just(Change::Pause),
        1 => Just(Change::Resume),
    ]
}

proptest! {
    #[test]
    fn the_total_and_the_ranks_follow_every_change(
        changes in prop::collection::vec((0u64..5, change()), 0..80),
        draws in any::<[u32; 3]>(),
    ) {
        let mut targets = Targets::default();
        let mut sizes: HashMap<TargetId, Vec<usize>> = HashMap::new();
        let now = Instant::now();
        let later = now + Duration::from_secs(1);
        for (id, change) in changes {
            let id = TargetId(id);
            let exists = targets.get(id).is_some();
            match change {
                Change::Set(window) => targets.set(id, (), id == A, window),
                Change::Remove => {
                    targets.remove(id);
                    sizes.remove(&id);
                }
                Change::Close => targets.close(id),
                Change::Start(size) => {
                    targets.start_batch(id, size);
                    if exists {
                        sizes.entry(id).or_default().push(size);
                    }
                }
                Change::Finish => {
                    if let Some(size) = sizes.get_mut(&id).and_then(Vec::pop) {
                        targets.finish_batch(id, size);
                    }
                }
                Change::Idle => targets.report_idle(id),
                Change::Pause => targets.pause(id, later),
                Change::Resume => targets.resume(later),
            }
            let loads: Vec<_> = targets.entries.values().map(TargetEntry::load).collect();
            let sum = |field: fn(&Load) -> usize| loads.iter().map(field).sum::<usize>();
            let expected = Load {
                replicas: sum(|load| load.replicas),
                in_flight: sum(|load| load.in_flight),
                limit: sum(|load| load.limit),
                credits: sum(|load| load.credits),
                sent_ahead: sum(|load| load.sent_ahead),
            };
            prop_assert_eq!(targets.total(), expected);
            for (&id, entry) in &targets.entries {
                prop_assert_eq!(entry.position.map(|(rank, _)| rank), entry.rank());
                if let Some((rank, index)) = entry.position {
                    prop_assert_eq!(targets.available[rank as usize][index], id);
                }
            }
            let available = targets.available.iter().map(Vec::len).sum::<usize>();
            prop_assert_eq!(available, loads.iter().filter(|load| load.credits > 0).count());
        }
        let picked = targets.pick(draws);
        prop_assert_eq!(picked.is_none(), targets.availability() == Availability::Full);
        if let Some(id) = picked {
            let load = targets.load(id);
            let is_idle = load.in_flight < load.replicas;
            prop_assert!(load.credits > 0);
            prop_assert_eq!(is_idle, targets.availability() == Availability::Idle);
        }
    }
}

#[test]
fn affinity_depends_on_names_and_skips_paused_targets() {
    let named = |names: [&'static str; 3]| {
        let mut targets = Targets::default();
        for (id, name) in [A, B, C].into_iter().zip(names) {
            targets.set(id, name, false, window(4, 8));
        }
        targets
    };
    for value in 0..20 {
        let pick = |targets: &Targets<&str>| {
            targets
                .pick_by_affinity(AffinityKey::of(&[value]), |name| name)
                .unwrap()
        };
        let (mut first, second) = (named(["a", "b", "c"]), named(["c", "a", "b"]));
        let picked = pick(&first);
        assert_eq!(first.get(picked), second.get(pick(&second)));
        first.pause(picked, Instant::now());
        assert_ne!(pick(&first), picked);
    }
}
