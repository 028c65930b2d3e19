//! Tests of the ring in shared memory, including impossible positions of the other side.

use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::channel::layout::{SharedRing, channel_bytes};
use crate::segment::{Segment, ShmBackend, ShmConfig};

fn ring(capacity: u32) -> (Producer<SharedRing>, Consumer<SharedRing>, SharedRing) {
    let config = ShmConfig {
        backend: ShmBackend::Memfd,
        ..ShmConfig::default()
    };
    let segment = Arc::new(Segment::create(&config, channel_bytes(capacity)).expect("memory"));
    let shared_ring = || {
        SharedRing::pair(&segment, capacity)
            .expect("a segment for both rings")
            .0
    };
    (
        Producer::new(shared_ring(), capacity),
        Consumer::new(shared_ring(), capacity),
        shared_ring(),
    )
}

#[test]
fn push_fails_on_a_full_ring_and_pop_on_an_empty_one() {
    let (mut producer, mut consumer, _) = ring(4);
    for number in 0..4 {
        assert_eq!(producer.push(&[number; 8]), Ok(Some(PeerState::Awake)));
    }
    assert_eq!(producer.push(&[9; 8]), Ok(None));
    assert_eq!(consumer.pop(), Ok(Some(([0; 8], PeerState::Awake))));
    assert_eq!(producer.push(&[4; 8]), Ok(Some(PeerState::Awake)));
    for number in 1..5 {
        assert_eq!(consumer.pop(), Ok(Some(([number; 8], PeerState::Awake))));
    }
    assert_eq!(consumer.pop(), Ok(None));
}

#[test]
fn a_waiting_peer_is_reported_once() {
    let (mut producer, mut consumer, _) = ring(4);
    assert!(consumer.announce_wait());
    assert_eq!(producer.push(&[1; 8]), Ok(Some(PeerState::Asleep)));
    assert_eq!(producer.push(&[2; 8]), Ok(Some(PeerState::Awake)));
    assert!(!consumer.announce_wait(), "the ring has a descriptor");
    assert_eq!(producer.push(&[3; 8]), Ok(Some(PeerState::Awake)));
    assert_eq!(producer.push(&[4; 8]), Ok(Some(PeerState::Awake)));
    assert_eq!(producer.announce_wait(), Ok(true));
    assert_eq!(consumer.pop(), Ok(Some(([1; 8], PeerState::Asleep))));
    assert_eq!(producer.announce_wait(), Ok(false));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn positions_are_accepted_only_if_they_are_possible(tail: u32, head: u32, pushes in 1_u32..20) {
        let (mut producer, mut consumer, memory) = ring(8);
        for _ in 0..pushes {
            let _ = producer.push(&[1; 8]);
        }
        memory.tail().store(tail, Ordering::Relaxed);
        memory.head().store(head, Ordering::Relaxed);
        prop_assert_eq!(consumer.pending().is_ok(), tail <= 8);
        let distance = pushes.min(8).wrapping_sub(head);
        prop_assert_eq!(producer.free_slots(8).is_ok(), distance <= 8);
        // A consumer never gets more descriptors than the ring has slots, so its loop ends.
        let removed = std::iter::from_fn(|| consumer.pop().ok().flatten()).take(100).count();
        prop_assert!(removed <= 8);
    }
}

#[test]
fn positions_may_overflow() {
    let (mut producer, mut consumer, memory) = ring(4);
    let start = u32::MAX - 1;
    memory.tail().store(start, Ordering::Relaxed);
    memory.head().store(start, Ordering::Relaxed);
    (
        producer.tail,
        producer.known_head,
        consumer.head,
        consumer.known_tail,
    ) = (start, start, start, start);
    for number in 0..12 {
        assert_eq!(producer.push(&[number; 8]), Ok(Some(PeerState::Awake)));
        assert_eq!(consumer.pop(), Ok(Some(([number; 8], PeerState::Awake))));
    }
    assert_eq!(memory.tail().load(Ordering::Relaxed), 10);
}
