//! Tests of a channel with both sides in one process, on two threads.
#![cfg(not(loom))]

pub mod support;

use std::os::fd::BorrowedFd;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use mosec_shm_ring::{
    AgentChannel, Arena, BatchResponse, ChannelConfig, ItemPayload, Next, OnAgentExit, Payload, RequestItem,
    Response, ResponseItem, ShmBackend, Slice, SubmitError, WorkerChannel, WorkerEvent,
};
use mosec_types::{ErrorCode, Generation};
use rustix::event::{PollFd, PollFlags};

use crate::support::{arena_of, connect, item, next_batch, response};

const TIMEOUT: Duration = Duration::from_secs(20);

fn arena(initial_bytes: usize, max_bytes: usize) -> Arena {
    arena_of(ShmBackend::Posix, initial_bytes, max_bytes)
}

/// Returns an arena of `bytes` bytes, and both sides of a channel that uses it.
fn pair(bytes: usize, ring_slots: u32) -> (Arena, AgentChannel, WorkerChannel) {
    let arena = arena(bytes, bytes);
    let (agent, worker) = connect(&arena, &ChannelConfig { ring_slots });
    (arena, agent, worker)
}

fn wait_readable(fd: BorrowedFd<'_>) {
    let timeout = rustix::event::Timespec {
        tv_sec: TIMEOUT.as_secs() as i64,
        tv_nsec: 0,
    };
    let ready = rustix::event::poll(&mut [PollFd::new(&fd, PollFlags::IN)], Some(&timeout)).expect("poll");
    assert_eq!(ready, 1, "the file descriptor is not readable within {TIMEOUT:?}");
}

/// Waits for the next responses like an agent.
fn next_responses(agent: &AgentChannel) -> Vec<BatchResponse> {
    let mut out = Vec::new();
    loop {
        agent
            .poll_responses(&mut out)
            .expect("a worker that follows the protocol");
        if !out.is_empty() {
            return out;
        }
        if agent.announce_wait() {
            wait_readable(agent.doorbell_fd());
            // Unlike an agent, `poll` would report the same ring again.
            rustix::io::read(agent.doorbell_fd(), &mut [0; 8]).expect("the doorbell has rung");
        }
    }
}

/// Waits until a batch is finished, and returns all responses to it.
fn all_responses(agent: &AgentChannel, batch: u64) -> Vec<ResponseItem> {
    let mut items = Vec::new();
    loop {
        for response in next_responses(agent) {
            assert_eq!(response.batch, batch);
            items.extend(response.items);
            if response.done {
                return items;
            }
        }
    }
}

fn send(
    agent: &AgentChannel,
    batch: u64,
    payloads: &[Bytes],
    response_bytes: usize,
) -> Result<(), SubmitError> {
    let items: Vec<_> = payloads.iter().map(item).collect();
    agent.submit(batch, agent.prepare(&items, response_bytes)?)
}

/// Like [`send`] without memory for responses, for a batch that must be accepted.
fn submit(agent: &AgentChannel, batch: u64, payloads: &[Bytes]) {
    send(agent, batch, payloads, 0).expect("memory and a free slot");
}

fn slice_item(slice: &Slice) -> RequestItem<'_> {
    static EMPTY: Bytes = Bytes::new();
    RequestItem {
        payload: ItemPayload::Slice(slice),
        ..item(&EMPTY)
    }
}

/// Like [`send`], but tries again until the arena has grown.
fn send_after_growth(agent: &AgentChannel, batch: u64, payload: &Bytes) {
    while let Err(error) = send(agent, batch, std::slice::from_ref(payload), 0) {
        assert!(matches!(error, SubmitError::ArenaFull(_)), "{error}");
        thread::sleep(Duration::from_millis(1));
    }
}

/// Processes batches with `forward` until the agent stops the worker.
fn run_worker(worker: &WorkerChannel, forward: impl Fn(&[u8]) -> Vec<u8>) {
    loop {
        match worker
            .next(Some(TIMEOUT))
            .expect("an agent that follows the protocol")
        {
            Next::Stop => return,
            Next::Interrupted => {}
            Next::Timeout => panic!("no batch and no stop within {TIMEOUT:?}"),
            Next::Batch(batch) => {
                let results: Vec<_> = batch.items.iter().map(|item| forward(&item.to_vec())).collect();
                let responses: Vec<_> = (0..)
                    .zip(&results)
                    .map(|(item, result)| response(item, result))
                    .collect();
                worker.respond(batch.id, &responses, 5).expect("valid responses");
            }
        }
    }
}

/// Runs `test` with a worker that processes batches with `forward`.
fn with_worker(arena: &Arena, forward: impl Fn(&[u8]) -> Vec<u8> + Send, test: impl FnOnce(&AgentChannel)) {
    let (agent, worker) = connect(arena, &ChannelConfig { ring_slots: 64 });
    thread::scope(|scope| {
        let thread = scope.spawn(move || run_worker(&worker, forward));
        test(&agent);
        agent.stop().expect("stop");
        thread.join().expect("no panic");
    });
    assert_eq!(agent.in_flight_batches(), 0);
}

fn payload(batch: u64, item: usize) -> Bytes {
    let text = format!("batch {batch} item {item} ");
    Bytes::from(text.repeat(1 + (batch as usize * 7 + item * 13) % 40))
}

#[test]
fn responses_of_ten_thousand_batches_arrive_complete_and_in_order() {
    let arena = arena(1 << 20, 1 << 20);
    with_worker(&arena, <[u8]>::to_vec, |agent| {
        let (mut sent, mut done) = (0_u64, 0_u64);
        while done < 10_000 {
            // Up to eight batches are in flight, with one to nine items each.
            while sent < 10_000 && sent - done < 8 {
                let items: Vec<_> = (0..1 + sent as usize % 9)
                    .map(|item| payload(sent, item))
                    .collect();
                send(agent, sent, &items, 64 * (sent as usize % 5)).expect("memory and a free slot");
                sent += 1;
            }
            for response in next_responses(agent) {
                assert!(response.done && response.worker_nanos == 5);
                assert_eq!(response.batch, done, "responses have the order of the batches");
                assert_eq!(response.items.len(), 1 + done as usize % 9);
                for (index, item) in response.items.iter().enumerate() {
                    assert_eq!((item.item as usize, item.code, item.last), (index, 0, true));
                    assert_eq!(item.payload.to_bytes(), payload(done, index));
                }
                done += 1;
            }
        }
    });
    assert_eq!(arena.stats().used_bytes, 0);
    assert_eq!(arena.stats().segments, 1);
}

#[test]
fn workers_receive_the_fields_of_each_item() {
    let (_arena, agent, worker) = pair(1 << 20, 64);
    let empty = Bytes::new();
    let items = [
        RequestItem {
            flags: 1,
            deadline_micros: 0,
            request_id: 7,
            headers: b"",
            payload: ItemPayload::Bytes(&empty),
        },
        RequestItem {
            flags: 2,
            deadline_micros: u64::MAX,
            request_id: u64::MAX,
            headers: b"",
            payload: ItemPayload::Bytes(&Bytes::from_static(b"x")),
        },
    ];
    let prepared = agent.prepare(&items, 0).expect("memory");
    agent.submit(1, prepared).expect("a free slot");
    let batch = next_batch(&worker);
    let seen: Vec<_> = batch
        .items
        .iter()
        .map(|i| (i.flags, i.deadline_micros, i.request_id, i.to_vec()))
        .collect();
    assert_eq!(seen, [(1, 0, 7, vec![]), (2, u64::MAX, u64::MAX, b"x".to_vec())]);
    assert!(
        batch.items[1].copy_to(&mut [0; 2]).is_err(),
        "the target has another length"
    );
    agent.reclaim();
}

#[test]
fn the_arena_grows_for_large_payloads_while_a_worker_runs() {
    let arena = arena(64 << 10, 64 << 20);
    let reverse = |bytes: &[u8]| bytes.iter().rev().copied().collect();
    with_worker(&arena, reverse, |agent| {
        for (batch, bytes) in [(0, 1000), (1, 200_000), (2, 3_000_000), (3, 9_000_000)] {
            let sent: Bytes = (0..bytes).map(|i| (i * 31 % 251) as u8).collect();
            send_after_growth(agent, batch, &sent);
            let back = all_responses(agent, batch);
            let expected: Vec<u8> = sent.iter().rev().copied().collect();
            assert!(back[0].payload.to_bytes() == expected, "{bytes} bytes");
        }
    });
    assert!(arena.stats().segments > 2);
    assert_eq!(arena.stats().used_bytes, 0);
}

#[test]
fn workers_get_more_memory_for_large_responses() {
    let arena = arena(8 << 20, 8 << 20);
    let forward = |bytes: &[u8]| bytes.repeat(1000);
    with_worker(&arena, forward, |agent| {
        for batch in 0..50 {
            let items: Vec<_> = (0..3).map(|item| payload(batch, item)).collect();
            send(agent, batch, &items, 10).expect("memory and a free slot");
            let back = all_responses(agent, batch);
            for (item, sent) in back.iter().zip(&items) {
                assert!(item.payload.to_bytes() == sent.repeat(1000));
            }
        }
    });
    assert_eq!(arena.stats().used_bytes, 0);
}

#[test]
fn only_items_fail_whose_responses_do_not_fit() {
    let arena = arena(256 << 10, 256 << 10);
    // Each payload is one byte, which is the size of the response in KiB.
    let forward = |bytes: &[u8]| vec![bytes[0]; usize::from(bytes[0]) << 10];
    with_worker(&arena, forward, |agent| {
        let items: Vec<_> = [1_u8, 250, 3, 2]
            .iter()
            .map(|&kib| Bytes::copy_from_slice(&[kib]))
            .collect();
        submit(agent, 1, &items);
        let seen: Vec<_> = all_responses(agent, 1)
            .iter()
            .map(|i| (i.code, i.payload.len()))
            .collect();
        let full = ErrorCode::ArenaFull.to_wire();
        assert_eq!(seen, [(0, 1 << 10), (full, 0), (0, 3 << 10), (0, 2 << 10)]);
    });
    assert!(arena.stats().failed_allocations >= 1);
    assert_eq!(arena.stats().used_bytes, 0);
}

#[test]
fn items_fail_without_memory_for_a_response_table() {
    let (arena, agent, worker) = pair(8 << 10, 4);
    submit(&agent, 1, &[Bytes::from_static(b"a")]);
    let batch = next_batch(&worker);
    let _rest_of_arena: Vec<_> = std::iter::from_fn(|| arena.alloc(1024).ok()).collect();
    thread::scope(|scope| {
        let working = scope.spawn(|| {
            // 100 events of one item need a table of 1600 bytes, but the batch only has 1 KiB for responses.
            let event = |number| Response {
                last: number == 99,
                ..response(0, b"")
            };
            worker.respond(batch.id, &(0..100).map(event).collect::<Vec<_>>(), 0)
        });
        let items = all_responses(&agent, 1);
        assert_eq!(items.len(), 1);
        assert_eq!(
            (items[0].code, items[0].last),
            (ErrorCode::ArenaFull.to_wire(), true)
        );
        working.join().expect("no panic").expect("valid responses");
    });
}

/// After the events of a stream, user code returns a result for each item. It does not know whether an event has
/// failed, so sending these results must succeed.
#[test]
fn last_responses_are_accepted_after_an_event_did_not_fit() {
    let (arena, agent, worker) = pair(64 << 10, 64);
    let full = ErrorCode::ArenaFull.to_wire();
    for other_items in [0_u32, 1] {
        let id = u64::from(other_items);
        let payloads = vec![Bytes::from_static(b"a"); 1 + other_items as usize];
        submit(&agent, id, &payloads);
        next_batch(&worker);
        thread::scope(|scope| {
            let working = scope.spawn(|| {
                let huge = vec![7; 1 << 20];
                let event = Response {
                    last: false,
                    ..response(0, &huge)
                };
                worker.respond(id, &[event], 0).expect("an event");
                assert!(worker.is_finished_or_cancelled(id, 0), "the item has failed");
                worker.respond(id, &[event], 0).expect("the event is discarded");
                let responses: Vec<_> = (0..=other_items).map(|item| response(item, b"end")).collect();
                worker.respond(id, &responses, 0).expect("the last responses");
                assert!(
                    worker.respond(id, &responses, 0).is_err(),
                    "the batch is finished"
                );
            });
            let seen: Vec<_> = all_responses(&agent, id)
                .iter()
                .map(|i| (i.item, i.code, i.last, i.payload.len()))
                .collect();
            let expected = [(0, full, true, 0), (1, 0, true, 3)];
            assert_eq!(seen, expected[..=other_items as usize]);
            working.join().expect("no panic");
        });
    }
    assert_eq!((agent.in_flight_batches(), arena.stats().used_bytes), (0, 0));
}

#[test]
fn batches_that_do_not_fit_into_the_arena_are_rejected() {
    let arena = arena(64 << 10, 64 << 10);
    with_worker(&arena, <[u8]>::to_vec, |agent| {
        let error = send(agent, 1, &[Bytes::from(vec![0; 100_000])], 0).expect_err("too large");
        assert!(matches!(error, SubmitError::ArenaFull(_)), "{error}");
        let error =
            send(agent, 1, &[Bytes::from_static(b"x")], usize::MAX).expect_err("too large a response");
        assert!(matches!(error, SubmitError::ArenaFull(_)), "{error}");
        assert_eq!(arena.stats().used_bytes, 0);
        submit(agent, 1, &[Bytes::from_static(b"fits")]);
        assert_eq!(all_responses(agent, 1)[0].payload.to_bytes(), "fits");
    });
}

#[test]
fn responses_become_inputs_of_other_workers_without_a_copy() {
    let arena = arena(1 << 20, 1 << 20);
    let (first, first_worker) = connect(&arena, &ChannelConfig { ring_slots: 64 });
    let (second, second_worker) = connect(&arena, &ChannelConfig { ring_slots: 64 });
    thread::scope(|scope| {
        scope.spawn(move || run_worker(&first_worker, |bytes| bytes.to_ascii_uppercase()));
        scope.spawn(move || run_worker(&second_worker, |bytes| bytes.iter().rev().copied().collect()));
        send(&first, 1, &[Bytes::from(vec![b'a'; 5000])], 5000).expect("memory and a free slot");
        let intermediate = all_responses(&first, 1).remove(0).payload;
        let used_bytes = arena.stats().used_bytes;
        let item = slice_item(&intermediate);
        let prepared = second.prepare(&[item], 5000).expect("memory");
        second.submit(9, prepared).expect("a free slot");
        drop(intermediate);
        assert_eq!(
            arena.stats().used_bytes,
            used_bytes + 1024 + 8192,
            "only the item table and the memory for the response are new"
        );
        assert!(all_responses(&second, 9)[0].payload.to_bytes() == vec![b'A'; 5000]);
        assert_eq!(
            arena.stats().used_bytes,
            0,
            "the payload was freed with the batch that used it"
        );
        first.stop().expect("stop");
        second.stop().expect("stop");
    });
}

#[test]
fn payloads_of_another_arena_are_copied() {
    let (ours, other) = (arena(64 << 10, 64 << 10), arena(64 << 10, 64 << 10));
    let mut extent = other.alloc(10).expect("memory");
    extent.write(0, b"elsewhere!").expect("inside");
    let slice = extent.into_slice(0, 10).expect("inside");
    with_worker(&ours, <[u8]>::to_vec, |agent| {
        let item = slice_item(&slice);
        let prepared = agent.prepare(&[item], 10).expect("memory");
        agent.submit(1, prepared).expect("a free slot");
        assert_eq!(all_responses(agent, 1)[0].payload.to_bytes(), "elsewhere!");
    });
}

#[test]
fn a_stream_waits_if_the_agent_is_slow() {
    let (arena, agent, worker) = pair(4 << 20, 4);
    submit(&agent, 1, &[Bytes::from_static(b"go")]);
    submit(&agent, 2, &[Bytes::from_static(b"prefetched")]);
    thread::scope(|scope| {
        scope.spawn(|| {
            let batch = next_batch(&worker);
            for event in 0..500_u32 {
                let bytes = event.to_le_bytes().repeat(50);
                let events = [Response {
                    last: event == 499,
                    ..response(0, &bytes)
                }];
                worker.respond(batch.id, &events, 0).expect("a free slot");
            }
            let batch = next_batch(&worker);
            assert_eq!(batch.items[0].to_vec(), b"prefetched");
            worker
                .respond(batch.id, &[response(0, b"end")], 0)
                .expect("memory and a free slot");
        });
        let mut events = 0_u32;
        loop {
            for response in next_responses(&agent) {
                for item in &response.items {
                    if response.batch == 2 {
                        assert_eq!(
                            (events, item.payload.to_bytes()),
                            (500, Bytes::from_static(b"end"))
                        );
                        return;
                    }
                    assert!(
                        item.payload.to_bytes() == events.to_le_bytes().repeat(50),
                        "in order"
                    );
                    events += 1;
                    assert_eq!((item.last, response.done), (events == 500, events == 500));
                }
            }
            assert!(
                arena.stats().used_bytes <= 64 << 10,
                "the memory of earlier events is reused"
            );
        }
    });
    assert_eq!(arena.stats().used_bytes, 0);
}

#[test]
fn a_full_ring_rejects_batches_but_workers_still_get_memory() {
    let (arena, agent, worker) = pair(1 << 20, 4);
    let item = [Bytes::from_static(b"x")];
    for batch in [0, 1] {
        submit(&agent, batch, &item);
    }
    assert!(matches!(
        send(&agent, 1, &item, 0),
        Err(SubmitError::Duplicate(1))
    ));
    submit(&agent, 2, &item);
    assert!(matches!(send(&agent, 3, &item, 0), Err(SubmitError::RingFull)));
    assert!(matches!(send(&agent, 4, &[], 0), Err(SubmitError::Empty)));
    let batch = next_batch(&worker);
    assert_eq!(batch.id, 0);
    send(&agent, 3, &item, 0).expect("a free slot");
    thread::scope(|scope| {
        scope.spawn(|| {
            worker
                .respond(0, &[response(0, &[1; 100_000])], 0)
                .expect("more memory")
        });
        assert_eq!(all_responses(&agent, 0)[0].payload.len(), 100_000);
    });
    assert_eq!(agent.reclaim(), [1, 2, 3]);
    assert!(matches!(send(&agent, 5, &item, 0), Err(SubmitError::Reclaimed)));
    assert_eq!(arena.stats().used_bytes, 0);
}

#[test]
fn only_open_items_accept_responses() {
    let (_arena, agent, worker) = pair(1 << 20, 64);
    submit(&agent, 1, &[Bytes::new(), Bytes::new()]);
    next_batch(&worker);
    let respond = |batch, responses: &[Response<'_>]| worker.respond(batch, responses, 0);
    assert!(respond(2, &[response(0, b"")]).is_err(), "no such batch");
    assert!(respond(1, &[response(2, b"")]).is_err(), "no such item");
    assert!(respond(1, &[]).is_err(), "no responses");
    respond(1, &[response(1, b"b")]).expect("the second item");
    assert!(respond(1, &[response(1, b"b")]).is_err(), "the item is finished");
    assert!(
        respond(1, &[response(0, b"a"), response(0, b"a")]).is_err(),
        "two last responses to one item"
    );
    respond(1, &[response(0, b"a")]).expect("the first item");
    assert!(respond(1, &[response(0, b"a")]).is_err(), "the batch is finished");
    let items = all_responses(&agent, 1);
    assert_eq!(items.iter().map(|i| i.item).collect::<Vec<_>>(), [1, 0]);
}

#[test]
fn an_item_fails_if_its_payload_cannot_be_copied() {
    let (_arena, agent, worker) = pair(1 << 20, 64);
    submit(&agent, 1, &[Bytes::new(), Bytes::new()]);
    next_batch(&worker);
    let good = |target: &mut [u8]| {
        target.fill(7);
        true
    };
    let bad = |_: &mut [u8]| false;
    let fill = |item, fill| Response {
        item,
        code: 0,
        last: true,
        payload: Payload::Fill { len: 100, fill },
    };
    worker
        .respond(1, &[fill(0, &bad), fill(1, &good)], 0)
        .expect("valid responses");
    let items = all_responses(&agent, 1);
    assert_eq!(
        (items[0].code, items[0].payload.len()),
        (ErrorCode::Internal.to_wire(), 0)
    );
    assert_eq!(items[1].payload.to_bytes(), vec![7; 100]);
}

#[test]
fn the_agent_receives_the_events_of_a_worker() {
    let (_arena, agent, worker) = pair(1 << 20, 64);
    assert_eq!(agent.poll_event().expect("open"), None);
    worker.report_ready().expect("open");
    worker
        .report_failed_start(&format!("{}the end", "\u{1}ü".repeat(100_000)))
        .expect("open");
    wait_readable(agent.control_fd());
    assert_eq!(agent.poll_event().expect("open"), Some(WorkerEvent::Ready));
    let Some(WorkerEvent::Failed { traceback }) = agent.poll_event().expect("open") else {
        panic!()
    };
    assert!(traceback.ends_with("üthe end"));
    drop(worker);
    wait_readable(agent.control_fd());
    for _ in 0..2 {
        assert_eq!(agent.poll_event().expect("open"), Some(WorkerEvent::Disconnected));
    }
}

#[test]
fn a_worker_receives_all_batches_before_it_stops() {
    let (_arena, agent, worker) = pair(1 << 20, 64);
    for batch in 0..3 {
        submit(&agent, batch, &[Bytes::new()]);
    }
    agent.stop().expect("open");
    for batch in 0..3 {
        let next = worker.next(Some(TIMEOUT)).expect("a valid ring");
        assert!(matches!(next, Next::Batch(b) if b.id == batch));
    }
    assert!(matches!(worker.next(Some(TIMEOUT)), Ok(Next::Stop)));
    agent.reclaim();
}

#[test]
fn waiting_ends_with_the_timeout_or_the_next_batch() {
    let (_arena, agent, worker) = pair(1 << 20, 64);
    assert!(matches!(
        worker.next(Some(Duration::from_millis(1))),
        Ok(Next::Timeout)
    ));
    thread::scope(|scope| {
        let waiting = scope.spawn(|| worker.next(None));
        submit(&agent, 1, &[Bytes::new()]);
        assert!(matches!(waiting.join().expect("no panic"), Ok(Next::Batch(_))));
    });
    agent.reclaim();
}

#[test]
fn workers_stop_when_the_agent_has_ended() {
    let (_arena, agent, worker) = pair(1 << 20, 64);
    submit(&agent, 1, &[Bytes::new()]);
    next_batch(&worker);
    thread::scope(|scope| {
        let waiting = scope.spawn(|| worker.next(None));
        agent.reclaim();
        drop(agent);
        assert!(matches!(waiting.join().expect("no panic"), Ok(Next::Stop)));
    });
    assert!(worker.respond(1, &[response(0, b"")], 0).is_err());
}

#[test]
fn memory_is_not_reused_if_the_worker_may_still_run() {
    let (arena, agent, worker) = pair(1 << 20, 64);
    submit(&agent, 1, &[Bytes::new()]);
    drop(agent); // without `reclaim`, so the worker may still be running
    assert_ne!(arena.stats().used_bytes, 0);
    drop(worker);
}

#[test]
fn workers_receive_long_specifications_and_reject_other_protocol_versions() {
    let arena = arena(1 << 20, 1 << 20);
    let (agent, fd) =
        AgentChannel::create(&arena, Generation(1), &ChannelConfig::default()).expect("a channel");
    assert!(
        matches!(send(&agent, 1, &[Bytes::new()], 0), Err(SubmitError::Control(_))),
        "before `Hello`"
    );
    let long = "ä".repeat(300_000);
    agent.send_hello(&long).expect("hello");
    let (_worker, spec) = WorkerChannel::attach(fd, OnAgentExit::Report).expect("attach");
    assert!(spec == long);

    let (ours, theirs) = std::os::unix::net::UnixDatagram::pair().expect("a pair");
    assert!(
        WorkerChannel::attach(theirs.into(), OnAgentExit::Report).is_err(),
        "another type of socket"
    );
    drop(ours);
    let (agent, theirs) =
        AgentChannel::create(&arena, Generation(1), &ChannelConfig::default()).expect("a channel");
    let hello = br#"{"type":"hello","version":999,"news":[]}"#;
    let ours = agent.control_fd();
    if mosec_os::is_portable() {
        rustix::io::write(ours, &(hello.len() as u32).to_le_bytes()).expect("written");
    } else {
        // Workers of earlier releases accept no other type.
        let kind = rustix::net::sockopt::socket_type(ours);
        assert_eq!(kind, Ok(rustix::net::SocketType::SEQPACKET));
    }
    rustix::io::write(ours, hello).expect("written");
    let error = WorkerChannel::attach(theirs, OnAgentExit::Report)
        .expect_err("another protocol version")
        .to_string();
    assert!(error.contains("version 999"), "{error}");
    let mut text = [0; 1000];
    let read = rustix::io::read(ours, &mut text).expect("the error of the worker");
    assert!(String::from_utf8_lossy(&text[..read]).contains("version 999"));
}

#[tokio::test]
async fn the_doorbell_wakes_the_agent_more_often_than_a_pipe_has_room() {
    let (_arena, agent, worker) = pair(1 << 20, 64);
    let doorbell = mosec_shm_ring::Readable::new(agent.doorbell_fd()).expect("registered");
    for batch in 0..10_000 {
        send(&agent, batch, &[Bytes::new()], 0).expect("a free slot");
        assert!(agent.announce_wait());
        next_batch(&worker);
        worker.respond(batch, &[response(0, b"")], 0).expect("sent");
        let woken = tokio::time::timeout(TIMEOUT, doorbell.wait()).await;
        woken.expect("a ring").expect("a runtime");
        agent.poll_responses(&mut Vec::new()).expect("a valid ring");
    }
}
