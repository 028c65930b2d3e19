use proptest::prelude::*;

use super::*;
use crate::descriptor::Region;
use crate::segment::ShmBackend;

fn arena(initial_bytes: usize, max_bytes: usize) -> Arena {
    let shm = ShmConfig {
        backend: ShmBackend::Memfd,
        ..ShmConfig::default()
    };
    Arena::new(ArenaConfig {
        initial_bytes,
        max_bytes,
        shm,
    })
    .unwrap()
}

#[test]
fn a_burst_of_smaller_requests_leaves_segments_for_the_largest() {
    let arena = arena(64 << 10, 64 << 10);
    arena.allow_large(8 << 30);
    let burst = Vec::from_iter(std::iter::from_fn(|| arena.alloc_large_request(9 << 20)));
    assert!(arena.alloc_large_request(1 << 30).is_none());
    drop(burst);
    let deadline = Instant::now() + Duration::from_secs(60);
    while arena.alloc_large_request(1 << 30).is_none() {
        assert!(Instant::now() < deadline, "no free segment is large enough");
        thread::yield_now();
    }
}

#[test]
fn a_payload_stays_until_its_last_clone_is_dropped() {
    let arena = arena(64 << 10, 64 << 10);
    let mut extent = arena.alloc(3000).unwrap();
    extent.write(100, b"payload").unwrap();
    let slice = extent.into_slice(100, 7).unwrap();
    let clone = slice.clone();
    drop(slice);
    assert_eq!(clone.to_bytes(), "payload");
    assert_eq!(arena.stats().used_bytes, 4096);
    drop(clone);
    assert_eq!(arena.stats().used_bytes, 0);
}

/// Waits until no thread adds a segment.
fn finish_growth(arena: &Arena) {
    while arena.0.state.lock().is_growing {
        thread::yield_now();
    }
}

#[test]
fn the_arena_doubles_its_size_up_to_the_limit() {
    let arena = arena(4 << 10, 32 << 10);
    let size = || {
        finish_growth(&arena);
        (arena.stats().segments, arena.stats().bytes)
    };
    let first = arena.alloc(4 << 10).unwrap();
    assert_eq!(size(), (2, 12 << 10));
    let second = arena.alloc(1).unwrap();
    assert_eq!(size(), (2, 12 << 10), "more than half is free");
    let third = arena.alloc(4 << 10).unwrap();
    assert_eq!(size(), (3, 28 << 10));
    let fourth = arena.alloc(16 << 10).unwrap();
    assert_eq!(size(), (4, 32 << 10));
    let error = arena.alloc(8 << 10).unwrap_err();
    assert_eq!(
        error,
        ArenaFull {
            requested_bytes: 8 << 10,
            used_bytes: 25 << 10,
            max_bytes: 32 << 10
        }
    );
    assert_eq!(arena.stats().failed_allocations, 1);
    drop((first, second, third, fourth));
    assert!(arena.alloc(16 << 10).is_ok());
    assert!(arena.alloc(usize::MAX).is_err());
    assert_eq!(size(), (4, 32 << 10));
}

/// An event loop allocates memory, so it must not wait until a segment has been created.
#[test]
fn allocations_do_not_wait_for_a_new_segment() {
    let arena = arena(4 << 10, 1 << 20);
    let doorbell = Arc::new(Doorbell::new().unwrap());
    assert!(arena.alloc(64 << 10).is_err());
    finish_growth(&arena);
    let _first = arena.alloc(64 << 10).expect("the arena has grown");
    finish_growth(&arena);
    let large = || arena.alloc_or_wait(256 << 10, &doorbell).unwrap();
    assert!(large().is_none());
    doorbell.wait(None).unwrap();
    assert!(large().is_some());
    finish_growth(&arena);
    let too_large = arena.alloc_or_wait(1 << 20, &doorbell);
    assert!(too_large.is_err(), "the arena cannot grow enough");
}

#[test]
fn data_that_can_be_elsewhere_uses_at_most_half_of_the_arena() {
    let arena = arena(8 << 10, 32 << 10);
    assert!(
        arena.alloc_if_half_free(9 << 10).is_none(),
        "the arena must grow first"
    );
    finish_growth(&arena);
    let half = arena.alloc_if_half_free(9 << 10).unwrap();
    assert_eq!(half.capacity(), 16 << 10);
    assert!(arena.alloc_if_half_free(1).is_none());
    let _other = arena.alloc(8 << 10).unwrap();
    drop(half);
    assert!(arena.alloc_if_half_free(8 << 10).is_some());
    assert!(arena.alloc_if_half_free(usize::MAX).is_none());
}

#[test]
fn accesses_outside_of_a_block_are_rejected() {
    let arena = arena(64 << 10, 64 << 10);
    let mut extent = arena.alloc(1024).unwrap();
    assert!(extent.write(1020, b"12345").is_err());
    assert!(extent.write(usize::MAX, b"1").is_err());
    assert!(extent.into_slice(1000, 25).is_err());
}

#[test]
fn only_regions_inside_of_the_block_are_located() {
    let arena = arena(64 << 10, 64 << 10);
    let (_first, second) = (arena.alloc(1024).unwrap(), arena.alloc(1024).unwrap());
    assert_eq!(second.locate(second.region_at(64, 960)), Some(64));
    for (offset, len) in [(1023, 1), (1024, 1025), (2048, 1), (u32::MAX, u32::MAX)] {
        assert_eq!(
            second.locate(Region {
                segment: 0,
                offset,
                len
            }),
            None,
            "{offset} {len}"
        );
    }
    assert_eq!(
        second.locate(Region {
            segment: 1,
            offset: 1024,
            len: 1
        }),
        None
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn payloads_do_not_overlap_and_all_memory_is_freed(
        steps in prop::collection::vec((any::<bool>(), 0_usize..6000, any::<u8>()), 1..60),
    ) {
        let arena = arena(8 << 10, 128 << 10);
        let mut payloads: Vec<(Slice, Vec<u8>)> = Vec::new();
        for (alloc, len, byte) in steps {
            if alloc {
                let Ok(mut extent) = arena.alloc(len) else { continue };
                let bytes = vec![byte; len];
                extent.write(0, &bytes).unwrap();
                payloads.push((extent.into_slice(0, len).unwrap(), bytes));
            } else if !payloads.is_empty() {
                payloads.swap_remove(len % payloads.len());
            }
            for (slice, bytes) in &payloads {
                prop_assert_eq!(&slice.to_bytes()[..], &bytes[..]);
            }
        }
        payloads.clear();
        let stats = arena.stats();
        prop_assert_eq!(stats.used_bytes, 0);
        prop_assert!(stats.bytes <= 128 << 10);
    }
}
