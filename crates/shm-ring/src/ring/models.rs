//! Tests of the ring with `loom`, which tries the possible orders in which two threads can run.
//!
//! In the larger tests, `make test-loom` limits the number of preemptions: switches away from a thread that could
//! continue. `FULL=1` adds a test without this limit.

use loom::cell::UnsafeCell;
use loom::sync::{Arc, Condvar, Mutex};
use loom::thread;

use super::{Consumer, PeerState, Producer, RingMemory};
use crate::descriptor::Words;
use crate::ring::sync::AtomicU32;

const CAPACITY: u32 = 2;

/// A ring in ordinary memory. Its cells report each access to `loom`, which fails the test if two threads access a slot
/// at the same time.
struct Model {
    tail: AtomicU32,
    head: AtomicU32,
    consumer_waiting: AtomicU32,
    producer_waiting: AtomicU32,
    slots: [UnsafeCell<Words>; CAPACITY as usize],
    /// The doorbells of the consumer and of the producer.
    doorbells: [(Mutex<bool>, Condvar); 2],
}

// SAFETY: only the cells are accessed without atomics or a lock. `loom` checks each access to them and reports data
// races.
unsafe impl Sync for Model {}
// SAFETY: all fields can be moved to another thread: atomics, locks, and cells with plain numbers.
unsafe impl Send for Model {}

impl Model {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            tail: AtomicU32::new(0),
            head: AtomicU32::new(0),
            consumer_waiting: AtomicU32::new(0),
            producer_waiting: AtomicU32::new(0),
            slots: std::array::from_fn(|_| UnsafeCell::new([0; 8])),
            doorbells: std::array::from_fn(|_| (Mutex::new(false), Condvar::new())),
        })
    }

    fn ring_if_asleep(&self, doorbell: usize, peer: PeerState) {
        if peer == PeerState::Asleep {
            let (rung, condvar) = &self.doorbells[doorbell];
            *rung.lock().unwrap() = true;
            condvar.notify_one();
        }
    }

    fn wait_for_doorbell(&self, doorbell: usize) {
        let (rung, condvar) = &self.doorbells[doorbell];
        let mut rung = rung.lock().unwrap();
        while !*rung {
            rung = condvar.wait(rung).unwrap();
        }
        *rung = false;
    }
}

impl RingMemory for Arc<Model> {
    fn tail(&self) -> &AtomicU32 {
        &self.tail
    }

    fn head(&self) -> &AtomicU32 {
        &self.head
    }

    fn consumer_waiting(&self) -> &AtomicU32 {
        &self.consumer_waiting
    }

    fn producer_waiting(&self) -> &AtomicU32 {
        &self.producer_waiting
    }

    fn read(&self, slot: u32) -> Words {
        // SAFETY: the pointer is valid inside of the closure, and `loom` fails the test if another thread writes to the
        // cell.
        self.slots[slot as usize].with(|words| unsafe { *words })
    }

    fn write(&self, slot: u32, words: &Words) {
        // SAFETY: the pointer is valid inside of the closure, and `loom` fails the test if another thread uses the
        // cell.
        self.slots[slot as usize].with_mut(|target| unsafe { *target = *words });
    }
}

/// Removes `count` descriptors. Waits while the ring is empty.
fn consume(model: &Arc<Model>, count: u64) {
    let mut consumer = Consumer::new(Arc::clone(model), CAPACITY);
    let mut next = 1;
    while next <= count {
        match consumer.pop().unwrap() {
            Some((words, peer)) => {
                model.ring_if_asleep(1, peer);
                assert_eq!(words, [next; 8], "descriptors arrive complete and in order");
                next += 1;
            }
            None if consumer.announce_wait() => {
                model.wait_for_doorbell(0);
                consumer.end_wait();
            }
            None => {}
        }
    }
    assert_eq!(consumer.pop().unwrap(), None);
}

/// Adds `count` descriptors. Waits while the ring is full.
fn produce(model: &Arc<Model>, count: u64) {
    let mut producer = Producer::new(Arc::clone(model), CAPACITY);
    let mut next = 1;
    while next <= count {
        match producer.push(&[next; 8]).unwrap() {
            Some(peer) => {
                model.ring_if_asleep(0, peer);
                next += 1;
            }
            None if producer.announce_wait().unwrap() => model.wait_for_doorbell(1),
            None => {}
        }
    }
}

/// Sends `count` descriptors through the ring, once for each order in which the two threads can run. `loom` reports a
/// lost wake-up as a deadlock.
///
/// `max_preemptions`: skips orders with more preemptions. If `None`, tries all orders.
fn transfer(count: u64, max_preemptions: impl Into<Option<usize>>) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = max_preemptions.into();
    builder.check(move || {
        let model = Model::new();
        let producer = thread::spawn({
            let model = Arc::clone(&model);
            move || produce(&model, count)
        });
        consume(&model, count);
        producer.join().unwrap();
    });
}

#[test]
fn loom_descriptors_arrive_complete_and_all_waits_end() {
    transfer(1, None);
    // Three preemptions reveal a missing fence, and five reveal a flag that is set with a store instead of a swap. The
    // limit is one higher. It permits 40 000 orders, which take two seconds.
    transfer(2, 6);
}

mod long {
    use super::*;

    #[test]
    fn loom_descriptors_arrive_complete_in_all_possible_orders() {
        transfer(2, None);
    }
}

#[test]
fn loom_the_producer_wakes_when_a_full_ring_has_a_free_slot() {
    transfer(4, 3); // 65 000 orders. Without the limit, the test does not end within minutes.
}

#[test]
fn loom_a_slot_is_not_visible_if_the_producer_dies_while_it_writes() {
    loom::model(|| {
        let model = Model::new();
        let producer = thread::spawn({
            let model = Arc::clone(&model);
            move || {
                produce(&model, 1);
                model.write(1, &[9; 8]); // the producer dies before it publishes this slot
            }
        });
        let mut consumer = Consumer::new(Arc::clone(&model), CAPACITY);
        for _ in 0..2 {
            if let Some((words, _)) = consumer.pop().unwrap() {
                assert_eq!(words, [1; 8]);
            }
        }
        producer.join().unwrap();
        let pending = consumer.pending().unwrap();
        assert!(pending <= 1);
    });
}

#[test]
fn loom_the_ring_stays_valid_if_the_consumer_dies() {
    loom::model(|| {
        let model = Model::new();
        let consumer = thread::spawn({
            let model = Arc::clone(&model);
            move || {
                let mut consumer = Consumer::new(model, CAPACITY);
                let _ = consumer.pop().unwrap(); // the consumer dies
            }
        });
        let mut producer = Producer::new(Arc::clone(&model), CAPACITY);
        let pushed = (0..3)
            .filter(|_| producer.push(&[7; 8]).unwrap().is_some())
            .count();
        consumer.join().unwrap();
        assert!((2..=3).contains(&pushed));
        assert!(producer.free_slots(CAPACITY).unwrap() <= 1);
    });
}
