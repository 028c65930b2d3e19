//! Tests of the state of items that workers read: cancellations, deadlines and headers.
#![cfg(not(loom))]

pub mod support;

use std::thread;

use bytes::Bytes;
use mosec_shm_ring::{
    AgentChannel, PendingResponses, Progress, RequestItem, Response, SkippedItems, now_micros,
};
use mosec_types::ErrorCode;

use crate::support::{item, next_batch, pair, response};

fn send(agent: &AgentChannel, batch: u64, items: usize) {
    let payload = Bytes::from_static(b"payload");
    let item = RequestItem {
        deadline_micros: 1000,
        ..item(&payload)
    };
    let prepared = agent
        .prepare(&vec![item; items], 0)
        .expect("memory and a free slot");
    agent.submit(batch, prepared).expect("memory and a free slot");
}

#[test]
fn workers_read_the_current_state_of_each_item() {
    let (_arena, agent, worker) = pair(1 << 18);
    send(&agent, 1, 3);
    agent.cancel([(1, 2)]);
    let batch = next_batch(&worker);
    let cancelled = || [0, 1, 2, 3].map(|item| batch.is_cancelled(item));
    assert_eq!(cancelled(), [false, false, true, false]);
    let watches = [0, 1, 2].map(|item| worker.watch(1, item).unwrap());
    assert_eq!(watches[0].request_id(), 5);
    // These items do not exist.
    agent.cancel([(1, 3), (1, u32::MAX), (9, 0)]);
    agent.set_deadline(1, 7, 1);
    assert!(worker.watch(1, 3).is_none() && worker.watch(2, 0).is_none());
    agent.cancel([(1, 0)]);
    agent.set_deadline(1, 1, u64::MAX);
    assert_eq!(cancelled(), [true, false, true, false]);
    assert_eq!(
        watches.each_ref().map(|watch| watch.is_cancelled()),
        [true, false, true]
    );
    let deadlines = watches.each_ref().map(|watch| watch.deadline_micros());
    assert_eq!(deadlines, [Some(1000), Some(u64::MAX), Some(1000)]);
    assert_eq!(
        [0, 1, 2, 3].map(|item| worker.is_finished_or_cancelled(1, item)),
        [true, false, true, true]
    );
    agent.reclaim();
}

#[test]
fn the_state_of_a_finished_batch_is_not_read_from_reused_memory() {
    // The arena is only large enough for one batch, so the next one uses the same memory.
    let (arena, agent, worker) = pair(4 << 10);
    send(&agent, 1, 2);
    next_batch(&worker);
    let watch = worker.watch(1, 1).unwrap();
    worker.respond(1, &[response(1, b"")], 0).unwrap();
    assert_eq!(
        (watch.is_cancelled(), watch.deadline_micros()),
        (false, Some(1000))
    );
    assert!(
        worker.watch(1, 1).is_none() && worker.is_finished_or_cancelled(1, 1),
        "the item has its last response"
    );
    worker.respond(1, &[response(0, b"")], 0).unwrap();
    assert_eq!((watch.is_cancelled(), watch.deadline_micros()), (true, None));
    let mut responses = Vec::new();
    agent.poll_responses(&mut responses).unwrap();
    drop(responses);
    assert_eq!(arena.stats().used_bytes, 0);
    agent.cancel([(1, 0)]);
    send(&agent, 2, 2);
    assert_eq!((watch.is_cancelled(), watch.deadline_micros()), (true, None));
    assert!(!next_batch(&worker).is_cancelled(0));
    agent.reclaim();
}

#[test]
fn other_threads_can_read_the_state_while_the_batch_is_finished() {
    let (_arena, agent, worker) = pair(1 << 18);
    for batch in 0..200 {
        send(&agent, batch, 1);
        next_batch(&worker);
        let watch = worker.watch(batch, 0).unwrap();
        thread::scope(|scope| {
            let reader = scope.spawn(move || while !watch.is_cancelled() {});
            worker.respond(batch, &[response(0, b"")], 0).unwrap();
            reader.join().unwrap();
        });
        agent.poll_responses(&mut Vec::new()).unwrap();
    }
}

#[test]
fn a_prepared_batch_that_is_not_submitted_frees_its_memory() {
    let (arena, agent, _worker) = pair(1 << 18);
    let payload = Bytes::from_static(b"payload");
    let item = item(&payload);
    let prepared = agent.prepare(&[item], 0).unwrap();
    agent.reclaim();
    assert!(agent.submit(1, prepared).is_err());
    assert_eq!(arena.stats().used_bytes, 0);
}

#[test]
fn streams_request_memory_for_several_events_if_the_arena_has_enough() {
    let (arena, agent, worker) = pair(16 << 10);
    send(&agent, 1, 1);
    next_batch(&worker);
    let other_use = arena.alloc(8 << 10).unwrap();
    let mut waits = 0;
    for event in 0..40 {
        let bytes = [b'e'; 200];
        let events = [Response {
            last: false,
            ..response(0, &bytes)
        }];
        let mut pending = PendingResponses::new(1, &events, 0);
        while worker.try_send(&mut pending).unwrap() == Progress::Wait {
            waits += 1;
            // The agent allocates the memory, or reports that the arena is full.
            agent.poll_responses(&mut Vec::new()).unwrap();
        }
        let mut responses = Vec::new();
        agent.poll_responses(&mut responses).unwrap();
        assert_eq!(
            (responses.len(), responses[0].items[0].last),
            (1, false),
            "event {event}"
        );
    }
    assert!(waits < 20, "{waits} of 40 events waited for memory");
    drop(other_use);
    agent.reclaim();
}

#[test]
fn skipped_items_are_the_expired_and_cancelled_ones() {
    let (_arena, agent, worker) = pair(1 << 18);
    let payload = Bytes::from_static(b"payload");
    // Zero means that there is no deadline. The time is 100, and item 4 is cancelled.
    let items = [0, 50, 101, 100, 0, 101].map(|deadline_micros| RequestItem {
        deadline_micros,
        ..item(&payload)
    });
    agent.submit(7, agent.prepare(&items, 0).unwrap()).unwrap();
    agent.cancel([(7, 4)]);
    let batch = next_batch(&worker);
    let skipped = SkippedItems::find(&batch, 100);
    assert!(!skipped.is_empty() && !skipped.includes_all(&batch));
    assert_eq!(
        [0, 1, 2, 3, 4, 5].map(|item| skipped.contains(item)),
        [false, true, false, true, true, false]
    );
    assert_eq!(
        [0, 1, 2].map(|index| skipped.position_in_batch(7, index)),
        [0, 2, 5]
    );
    assert_eq!(
        skipped.position_in_batch(8, 1),
        1,
        "no item of another batch is skipped"
    );
    let responses: Vec<_> = skipped
        .responses()
        .iter()
        .map(|response| (response.item, response.code))
        .collect();
    let (expired, cancelled) = (
        ErrorCode::DeadlineExceeded.to_wire(),
        ErrorCode::Cancelled.to_wire(),
    );
    assert_eq!(responses, [(1, expired), (3, expired), (4, cancelled)]);
    assert_eq!((skipped.batch(), skipped.is_empty()), (7, false));
    assert!(
        SkippedItems::find(&batch, 0).contains(4)
            && SkippedItems::find(&batch, u64::MAX).responses().len() == 5
    );
    agent.reclaim();
}

#[test]
fn each_item_has_the_headers_of_its_request() {
    let (_arena, agent, worker) = pair(1 << 18);
    let payload = Bytes::from_static(b"payload");
    let headers: [&[u8]; 3] = [b"x-user:a\n", b"", b"x-user:bc\nx-user:d\n"];
    let items = headers.map(|headers| RequestItem {
        headers,
        ..item(&payload)
    });
    agent.submit(1, agent.prepare(&items, 0).unwrap()).unwrap();
    let batch = next_batch(&worker);
    let watches = [0, 1, 2].map(|item| worker.watch(1, item).unwrap());
    assert!(batch.items.iter().all(|item| item.to_vec() == b"payload"));
    let responses = [0, 1, 2].map(|item| response(item, b""));
    worker.respond(1, &responses, 0).unwrap();
    // The headers can be read after the batch is finished.
    assert_eq!(watches.each_ref().map(|watch| watch.headers()), headers);
    agent.reclaim();
}

#[test]
fn python_reads_the_same_clock() {
    let before = now_micros();
    // On macOS, `python3` may be older than 3.10, whose clock starts with each process.
    let mut python = std::process::Command::new(std::env::var("PYTHON").unwrap_or_else(|_| "python3".into()));
    python.args(["-c", "import time; print(time.monotonic_ns() // 1000)"]);
    let output = String::from_utf8(python.output().unwrap().stdout).unwrap();
    assert!((before..=now_micros()).contains(&output.trim().parse::<u64>().unwrap()));
}

#[test]
#[cfg(target_os = "linux")]
fn the_clock_starts_at_boot_like_that_of_python() {
    let before = now_micros();
    let uptime = std::fs::read_to_string("/proc/uptime").unwrap();
    let uptime: f64 = uptime.split_whitespace().next().unwrap().parse().unwrap();
    let after = now_micros();
    assert!(before <= after);
    // Unlike the uptime, the clock stops while the machine is suspended.
    assert!((before as f64) < (uptime + 1.0) * 1e6);
}
