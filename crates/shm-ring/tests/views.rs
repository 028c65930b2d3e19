//! Tests of views: payloads that a worker uses in shared memory.
#![cfg(not(loom))]

pub mod support;

use bytes::Bytes;
use mosec_shm_ring::{AgentChannel, Batch, Next, View, WorkerChannel};

use crate::support::{item, next_batch, pair, response};

const PAYLOAD_BYTES: usize = 1 << 20;

/// Sends a batch with an item for each byte of `fills`, whose payload consists of this byte. Returns the batch as
/// received by the worker.
fn send_batch(agent: &AgentChannel, worker: &WorkerChannel, batch: u64, fills: &[u8]) -> Batch {
    let payloads: Vec<_> = fills
        .iter()
        .map(|&fill| Bytes::from(vec![fill; PAYLOAD_BYTES]))
        .collect();
    let items: Vec<_> = payloads.iter().map(item).collect();
    let prepared = agent.prepare(&items, 0).expect("memory");
    agent.submit(batch, prepared).expect("a free slot");
    next_batch(worker)
}

/// Sends the last responses of a batch. The agent reads them before this returns.
fn finish_batch(agent: &AgentChannel, worker: &WorkerChannel, batch: u64, items: u32) {
    let responses: Vec<_> = (0..items).map(|item| response(item, b"done")).collect();
    worker.respond(batch, &responses, 0).expect("an agent");
    let mut responses = Vec::new();
    agent.poll_responses(&mut responses).expect("a worker");
    assert!(
        responses
            .iter()
            .any(|response| response.batch == batch && response.done)
    );
}

/// The worker sends `Release` messages, and the agent reads them.
fn release(agent: &AgentChannel, worker: &WorkerChannel) {
    assert!(worker.try_next().expect("an agent").is_none());
    let mut responses = Vec::new();
    agent.poll_responses(&mut responses).expect("a worker");
    assert!(responses.is_empty());
}

#[expect(unsafe_code, reason = "a view only provides a pointer")]
fn bytes(view: &View) -> Vec<u8> {
    // SAFETY: the payload is mapped while the view exists, and the agent of this test never changes a payload.
    unsafe { std::slice::from_raw_parts(view.as_ptr(), view.len()) }.to_vec()
}

#[test]
fn payloads_without_views_are_freed_with_the_last_response() {
    let (arena, agent, worker) = pair(8 << 20);
    let batch = send_batch(&agent, &worker, 1, b"ab");
    let views = [0, 1].map(|item| worker.view(&batch, item).unwrap());
    assert_eq!(
        views.each_ref().map(bytes),
        [vec![b'a'; PAYLOAD_BYTES], vec![b'b'; PAYLOAD_BYTES]]
    );
    drop(views);
    finish_batch(&agent, &worker, 1, 2);
    assert_eq!(arena.stats().used_bytes, 0);
    assert!(worker.view(&batch, 0).is_none(), "the batch is finished");
    release(&agent, &worker);
}

#[test]
fn a_view_keeps_the_payloads_after_the_last_response() {
    let (arena, agent, worker) = pair(8 << 20);
    let batch = send_batch(&agent, &worker, 1, b"ab");
    let [kept, dropped] = [0, 1].map(|item| worker.view(&batch, item).unwrap());
    drop(dropped);
    finish_batch(&agent, &worker, 1, 2);
    assert_eq!(agent.in_flight_batches(), 0);
    assert!(
        arena.stats().used_bytes >= 2 * PAYLOAD_BYTES,
        "one view keeps all payloads of its batch"
    );
    // Further batches must not use this memory.
    for number in 2..6 {
        send_batch(&agent, &worker, number, b"x");
        finish_batch(&agent, &worker, number, 1);
    }
    assert_eq!(bytes(&kept), vec![b'a'; PAYLOAD_BYTES]);
    drop(kept);
    release(&agent, &worker);
    assert_eq!(arena.stats().used_bytes, 0);
}

#[test]
fn dropping_the_last_view_wakes_a_waiting_worker() {
    let (arena, agent, worker) = pair(8 << 20);
    let batch = send_batch(&agent, &worker, 1, b"a");
    let view = worker.view(&batch, 0).unwrap();
    finish_batch(&agent, &worker, 1, 1);
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| worker.next(None).unwrap());
        drop(view);
        // The memory is only freed when the worker sends `Release`.
        let mut responses = Vec::new();
        while arena.stats().used_bytes > 0 {
            agent.poll_responses(&mut responses).unwrap();
            std::thread::yield_now();
        }
        agent.stop().unwrap();
        assert!(matches!(waiting.join().unwrap(), Next::Stop));
    });
}

#[test]
fn views_are_rejected_if_the_worker_holds_too_much_memory() {
    let (arena, agent, worker) = pair(256 << 20);
    let mut views = Vec::new();
    let mut batch = 0;
    loop {
        batch += 1;
        let taken = send_batch(&agent, &worker, batch, b"a");
        let view = worker.view(&taken, 0);
        finish_batch(&agent, &worker, batch, 1);
        let Some(view) = view else { break };
        views.push(view);
    }
    assert_eq!(views.len(), 64, "the limit is 64 MiB");
    views.pop();
    release(&agent, &worker);
    let taken = send_batch(&agent, &worker, batch + 1, b"a");
    assert!(
        worker.view(&taken, 0).is_some(),
        "the worker holds less than the limit again"
    );
    finish_batch(&agent, &worker, batch + 1, 1);
    drop(views);
    release(&agent, &worker);
    assert_eq!(arena.stats().used_bytes, 0);
}

#[test]
fn payloads_held_by_an_ended_worker_are_freed() {
    let (arena, agent, worker) = pair(8 << 20);
    let batch = send_batch(&agent, &worker, 1, b"a");
    let view = worker.view(&batch, 0).unwrap();
    finish_batch(&agent, &worker, 1, 1);
    std::mem::forget(view);
    drop(worker);
    assert!(agent.reclaim().is_empty(), "the batch is finished");
    assert_eq!(arena.stats().used_bytes, 0);
}
