//! Tests of the agent with a faulty worker, which writes arbitrary data to shared memory.

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::arena::ArenaConfig;
use crate::descriptor::Region;
use crate::ring::RingMemory;
use crate::segment::{ShmBackend, ShmConfig};

const SLOTS: u32 = 8;
const ITEMS: u32 = 3;

/// A channel with batches 1 and 2 in flight, and the memory that a worker can write to.
struct FaultyWorker {
    arena: Arena,
    agent: AgentChannel,
    responses: SharedRing,
    _worker_end: OwnedFd,
}

impl FaultyWorker {
    fn new() -> Self {
        let shm = ShmConfig {
            backend: ShmBackend::Memfd,
            ..ShmConfig::default()
        };
        let config = ArenaConfig {
            initial_bytes: 32 << 10,
            max_bytes: 64 << 10,
            shm,
        };
        let arena = Arena::new(config).expect("memory");
        let config = ChannelConfig { ring_slots: SLOTS };
        let (agent, worker_end) = AgentChannel::create(&arena, Generation(7), &config).expect("a channel");
        agent.send_hello("{}").expect("hello");
        let item = RequestItem {
            flags: 0,
            deadline_micros: 0,
            request_id: 5,
            headers: b"",
            payload: ItemPayload::Bytes(&Bytes::from_static(b"payload")),
        };
        for batch in 1..=2 {
            let prepared = agent.prepare(&[item; ITEMS as usize], 500).expect("memory");
            agent.submit(batch, prepared).expect("a free slot");
        }
        let (_, responses) = SharedRing::pair(&agent.rings, SLOTS).expect("both rings");
        Self {
            arena,
            agent,
            responses,
            _worker_end: worker_end,
        }
    }

    /// Overwrites the arena with repetitions of `bytes`.
    fn overwrite_arena(&self, bytes: &[u8]) {
        let segment = self.arena.segment(0).expect("a segment");
        let pattern = bytes
            .iter()
            .copied()
            .cycle()
            .take(segment.len())
            .collect::<Vec<_>>();
        // SAFETY: only this thread uses the arena.
        unsafe { segment.write(0, &pattern) }.expect("inside");
    }

    /// Writes descriptors into the response ring, and sets its tail.
    fn publish(&self, slots: &[Words], tail: u32) {
        for (slot, words) in (0..SLOTS).zip(slots) {
            self.responses.write(slot, words);
        }
        self.responses
            .tail()
            .store(tail, crate::ring::sync::Ordering::Release);
    }

    /// Publishes `count` copies of a descriptor. Returns the violation that the agent reports.
    fn violate(&self, generation: u32, batch: u64, body: Body, count: u32) -> ProtocolViolation {
        let descriptor = Descriptor {
            generation,
            batch,
            body,
        };
        self.publish(&vec![descriptor.encode(); count as usize], count);
        let result = self.agent.poll_responses(&mut Vec::new());
        self.agent.reclaim();
        match result {
            Err(ChannelError::Violation(violation)) => violation,
            other => panic!("expected a violation, found {other:?}"),
        }
    }

    /// Checks all responses that the agent accepts, and that all memory can be freed.
    fn check_agent(self) -> Result<(), TestCaseError> {
        let mut out = Vec::new();
        let _ = self.agent.poll_responses(&mut out);
        let _ = self.agent.poll_responses(&mut out);
        let mut finished = std::collections::HashSet::new();
        for response in &out {
            prop_assert!((1..=2).contains(&response.batch));
            for item in &response.items {
                prop_assert!(item.item < ITEMS);
                prop_assert!(
                    !finished.contains(&(response.batch, item.item)),
                    "a response after the last one of its item"
                );
                if item.last {
                    finished.insert((response.batch, item.item));
                }
                prop_assert_eq!(item.payload.to_bytes().len(), item.payload.len());
            }
            let finished_items = finished
                .iter()
                .filter(|(batch, _)| *batch == response.batch)
                .count();
            prop_assert!(!response.done || finished_items == ITEMS as usize);
        }
        self.agent.reclaim();
        out.clear();
        prop_assert_eq!(self.arena.stats().used_bytes, 0);
        Ok(())
    }
}

/// Returns regions inside and near the response memory of the batches, which are 1 KiB blocks of segment 0.
fn region() -> impl Strategy<Value = Region> {
    let number = prop_oneof![0_u32..20_000, any::<u32>()];
    let offset = prop_oneof![(0_u32..20).prop_map(|block| block * 1024), number.clone()];
    (0_u32..2, offset, prop_oneof![0_u32..1100, number]).prop_map(|(segment, offset, len)| Region {
        segment,
        offset,
        len,
    })
}

fn body() -> impl Strategy<Value = Body> {
    prop_oneof![
        8 => (0_u32..5, region(), any::<u64>())
            .prop_map(|(count, region, nanos)| Body::Responses { count, region, nanos }),
        1 => (any::<u32>(), region(), any::<u64>())
            .prop_map(|(count, region, nanos)| Body::Responses { count, region, nanos }),
        2 => prop_oneof![0_u64..40_000, any::<u64>()].prop_map(|bytes| Body::Alloc { bytes }),
        4 => (0..ITEMS + 1, any::<u16>()).prop_map(|(item, code)| Body::Fail { item, code, nanos: 0 }),
        1 => any::<u64>().prop_map(|bytes| Body::AllocFailed { bytes }),
        2 => prop_oneof![Just(Body::Hold), Just(Body::Release)],
    ]
}

/// Returns descriptors that are often valid.
fn descriptor() -> impl Strategy<Value = Words> {
    (
        prop_oneof![9 => Just(7_u32), 1 => any::<u32>()],
        prop_oneof![9 => 1_u64..3, 1 => any::<u64>()],
        body(),
    )
        .prop_map(|(generation, batch, body)| {
            Descriptor {
                generation,
                batch,
                body,
            }
            .encode()
        })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn the_agent_handles_any_descriptors(
        slots in prop::collection::vec(descriptor(), 0..=SLOTS as usize),
        // With small numbers, rows of a response table pass the first checks.
        bytes in prop::collection::vec(prop_oneof![3 => Just(0_u8), 2 => 0_u8..4, 1 => any::<u8>()], 1..64),
    ) {
        let worker = FaultyWorker::new();
        worker.overwrite_arena(&bytes);
        worker.publish(&slots, u32::try_from(slots.len()).expect("few"));
        worker.check_agent()?;
    }

    #[test]
    fn the_agent_handles_arbitrary_memory(
        slots in prop::collection::vec(any::<Words>(), SLOTS as usize),
        bytes in prop::collection::vec(any::<u8>(), 1..64),
        tail: u32,
    ) {
        let worker = FaultyWorker::new();
        worker.overwrite_arena(&bytes);
        worker.publish(&slots, tail);
        worker.check_agent()?;
    }
}

#[test]
fn descriptors_of_another_generation_are_rejected() {
    let body = Body::Fail {
        item: 0,
        code: 4,
        nanos: 0,
    };
    let found = FaultyWorker::new().violate(6, 1, body, 1);
    assert!(matches!(found, ProtocolViolation::WrongGeneration(6)), "{found}");
}

#[test]
fn repeated_requests_for_memory_are_rejected() {
    let worker = FaultyWorker::new();
    let found = worker.violate(7, 1, Body::Alloc { bytes: 2000 }, SLOTS);
    assert!(matches!(found, ProtocolViolation::RepeatedAlloc), "{found}");
    assert_eq!(worker.arena.stats().used_bytes, 0);
}

#[test]
fn releasing_an_unknown_batch_is_rejected() {
    let found = FaultyWorker::new().violate(7, 9, Body::Release, 1);
    assert!(matches!(found, ProtocolViolation::NothingToRelease(9)), "{found}");
}
