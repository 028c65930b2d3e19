//! Requests whose worker has failed.

use std::fs::File;
use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mosec_dispatch::retry::{FailureCause, WorkerEnd};
use mosec_dispatch::{Outcome, ResponseSink};
use mosec_shm_ring::{Batch, now_micros};
use mosec_types::{ErrorCode, ReplicaId, SpanKind};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags,
};

use super::harness::{
    TestNode, TestUpstream, TestWorker, assert_response, request, request_with_sink, response_code,
    try_response, within,
};
use super::pool::{DEPTH, OK, pool_with_worker};
use crate::pool::worker::ring_reader::read_ring;

/// Returns a time in microseconds at which all running batches count as stuck.
fn stuck_time() -> u64 {
    now_micros() + 2_000_000
}

#[tokio::test]
async fn requests_of_a_killed_worker_run_again_one_at_a_time() {
    let (node, pool, killed, upstream) = pool_with_worker();
    let mut outcomes = upstream.send(&pool, 0, &["a", "b", "c"]);
    killed.respond_to_next(&[(1, OK, "B")]);
    let other = node.add_worker(&pool);
    killed.kill();
    assert_response(&mut outcomes[1], OK, "B");
    let in_flight = || node.gauge("mosec_agent_in_flight_batches", "A");
    assert_eq!(in_flight(), 2.0, "only those of the other worker");
    for (index, text) in [(0, "a"), (2, "c")] {
        assert_eq!(upstream.used_credits(), 1, "the whole batch uses one credit");
        let batch = other.next_batch().unwrap();
        assert_eq!((batch.items.len(), batch.items[0].to_vec()), (1, text.into()));
        other.respond(&batch, &[(0, OK, text)]);
        assert_response(&mut outcomes[index], OK, text);
    }
    assert_eq!((upstream.used_credits(), upstream.returned()), (0, vec![]));
    assert_eq!((killed.worker.used_places(), in_flight()), (0, 0.0));
    assert_eq!(pool.metrics.retries.get(), 2);
}

#[tokio::test(start_paused = true)]
async fn the_wait_behind_another_batch_in_the_ring_is_time_in_the_queue() {
    let (_node, pool, worker, upstream) = pool_with_worker();
    let _first = upstream.send(&pool, 0, &["a"]);
    let (mut request, mut outcome) = request(0, Bytes::from_static(b"b"));
    request.traced = true;
    upstream.send_requests(&pool, vec![request]);
    tokio::time::advance(Duration::from_secs(3)).await;
    for text in ["A", "B"] {
        worker.respond_to_next(&[(0, OK, text)]);
    }
    let spans = outcome.try_recv().unwrap().spans;
    let longest = spans.iter().max_by_key(|span| span.micros).unwrap();
    assert_eq!(longest.kind, SpanKind::Queue, "{spans:?}");
}

#[tokio::test(start_paused = true)]
async fn the_spans_of_a_retried_request_add_up() {
    let (node, pool, killed, upstream) = pool_with_worker();
    let (mut request, mut outcome) = request(0, Bytes::from_static(b"a"));
    request.traced = true;
    tokio::time::advance(Duration::from_secs(1)).await;
    upstream.send_requests(&pool, vec![request]);
    let other = node.add_worker(&pool);
    tokio::time::advance(Duration::from_secs(2)).await;
    killed.kill();
    other.respond_to_next(&[(0, OK, "A")]);
    let spans = outcome.try_recv().unwrap().spans.into_iter();
    let waits: Vec<_> = spans
        .filter(|span| span.kind == SpanKind::Queue)
        .map(|span| span.micros)
        .collect();
    assert_eq!(waits, [1_000_000, 2_000_000]);
}

#[tokio::test]
async fn requests_that_had_not_started_are_not_counted_as_retries() {
    let (node, pool, killed, upstream) = pool_with_worker();
    let _outcomes = [["a", "b"], ["c", "d"]].map(|texts| upstream.send(&pool, 0, &texts));
    let other = node.add_worker(&pool);
    killed.kill();
    for texts in [vec!["a"], vec!["b"], vec!["c", "d"]] {
        let batch = other.next_batch().unwrap();
        let found: Vec<_> = batch.items.iter().map(|item| item.to_vec()).collect();
        let expected: Vec<_> = texts.iter().map(|text| text.as_bytes()).collect();
        assert_eq!(found, expected);
        other.respond_to_all(&batch, "");
    }
    assert_eq!(pool.metrics.retries.get(), 2);
}

#[tokio::test]
async fn only_requests_that_a_broken_worker_has_started_lose_an_attempt() {
    let (_node, pool, broken, upstream) = pool_with_worker();
    let (mut requests, _outcomes): (Vec<_>, Vec<_>) = ["a", "b", "c"]
        .into_iter()
        .map(|text| request(0, text.into()))
        .unzip();
    requests[1].id.0 = 7;
    upstream.send_requests(&pool, requests);
    pool.remove_worker(&broken.worker);
    pool.requeue_unstarted(broken.worker.take_except(&[7]));
    broken.kill();
    let expected = [(FailureCause::Rejected, 2), (FailureCause::Worker, 1)];
    assert_eq!(upstream.returned(), expected);
}

#[tokio::test]
async fn retried_requests_run_before_those_that_wait() {
    let (node, pool, killed, upstream) = pool_with_worker();
    let other = node.add_worker(&pool);
    let texts = ["killed", "other", "killed too", "other too", "waiting"];
    let _outcomes = texts.map(|text| upstream.send(&pool, 0, &[text]));
    killed.kill();
    for expected in ["other", "other too", "killed"] {
        let batch = other.next_batch().unwrap();
        assert_eq!((batch.items.len(), batch.items[0].to_vec()), (1, expected.into()));
        other.respond(&batch, &[(0, OK, "")]);
    }
    // These requests had not started, so they may run together.
    let expected = ["killed too", "waiting"].map(str::to_owned);
    assert_eq!(other.next_texts(), Some(expected.into()));
}

#[tokio::test]
async fn attempts_limit_the_retries_of_a_request_whose_workers_are_killed() {
    let (node, pool, mut killed, upstream) = pool_with_worker();
    let mut outcomes = upstream.send(&pool, 0, &["a"]);
    // The stage has two attempts.
    for _ in 0..2 {
        assert_eq!(killed.next_texts(), Some(vec!["a".into()]));
        assert_eq!(try_response(&mut outcomes[0]), None);
        let other = node.add_worker(&pool);
        killed.kill();
        killed = other;
    }
    assert_eq!(response_code(&mut outcomes[0]), ErrorCode::WorkerCrashed);
    assert!(killed.next_batch().is_none());
    assert_eq!((upstream.used_credits(), upstream.returned()), (0, vec![]));
}

#[tokio::test]
async fn a_request_that_crashes_its_worker_alone_fails_and_is_not_retried() {
    let (node, pool, crashed, upstream) = pool_with_worker();
    let mut culprit = upstream.send(&pool, 0, &["exit"]);
    let mut next = upstream.send(&pool, 0, &["next"]);
    let other = node.add_worker(&pool);
    crashed.end(WorkerEnd::Crashed);
    assert_eq!(response_code(&mut culprit[0]), ErrorCode::WorkerCrashed);
    assert_eq!(other.next_texts(), Some(vec!["next".into()]));
    assert!(other.next_batch().is_none());
    assert_eq!((try_response(&mut next[0]), upstream.returned()), (None, vec![]));
}

#[tokio::test]
async fn a_request_that_uses_all_memory_is_retried_once() {
    let (node, pool, first, upstream) = pool_with_worker();
    let mut outcomes = upstream.send(&pool, 0, &["large"]);
    let second = node.add_worker(&pool);
    first.end(WorkerEnd::OutOfMemory);
    assert_eq!(second.next_texts(), Some(vec!["large".into()]));
    let third = node.add_worker(&pool);
    second.end(WorkerEnd::OutOfMemory);
    let (code, text) = try_response(&mut outcomes[0]).unwrap();
    assert_eq!(code, ErrorCode::WorkerCrashed);
    assert!(text.contains("ran out of memory"), "{text}");
    assert!(third.next_batch().is_none());
}

#[tokio::test]
async fn requests_behind_a_stuck_batch_move_to_another_worker() {
    let (node, pool, stuck, upstream) = pool_with_worker();
    let _replica = pool.register_replica(ReplicaId(1));
    let mut outcomes = ["stuck", "next"].map(|text| upstream.send(&pool, 0, &[text]).remove(0));
    let running = stuck.next_batch().unwrap();
    pool.move_waiting(&stuck.worker, stuck_time());
    assert_eq!(stuck.worker.used_places(), 2, "there is no other worker");
    let other = node.add_worker(&pool);
    pool.move_waiting(&stuck.worker, now_micros());
    assert!(other.next_batch().is_none(), "the batch is not stuck yet");
    pool.move_waiting(&stuck.worker, stuck_time());
    let moved = other.next_batch().unwrap();
    assert_eq!(moved.items[0].to_vec(), b"next");
    other.respond(&moved, &[(0, OK, "NEXT")]);
    assert_response(&mut outcomes[1], OK, "NEXT");
    // The first worker finishes its batch later, and skips the request that has moved.
    stuck.respond(&running, &[(0, OK, "STUCK")]);
    assert_response(&mut outcomes[0], OK, "STUCK");
    let skipped = stuck.next_batch().unwrap();
    assert!(stuck.channel.watch(skipped.id, 0).unwrap().is_cancelled());
    stuck.respond(&skipped, &[(0, ErrorCode::Cancelled, "")]);
    assert_eq!((stuck.worker.used_places(), upstream.used_credits()), (0, 0));
    assert_eq!(upstream.returned(), []);
}

#[tokio::test]
async fn requests_behind_a_stuck_batch_return_if_another_node_has_replicas() {
    let (_node, pool, stuck, upstream) = pool_with_worker();
    let _outcomes = ["stuck", "next"].map(|text| upstream.send(&pool, 0, &[text]).remove(0));
    stuck.next_batch().unwrap();
    pool.move_waiting(&stuck.worker, stuck_time());
    assert_eq!(upstream.returned(), vec![(FailureCause::Rejected, 1)]);
    assert_eq!(upstream.used_credits(), 0);
}

#[tokio::test]
async fn queued_requests_return_if_all_workers_are_stuck_and_another_node_has_replicas() {
    let (node, pool, stuck, upstream) = pool_with_worker();
    let credits = || node.gauge("mosec_agent_credits", "A");
    let mut outcomes = ["stuck", "next", "queued"].map(|text| upstream.send(&pool, 0, &[text]).remove(0));
    let running = stuck.next_batch().unwrap();
    pool.move_waiting(&stuck.worker, stuck_time());
    assert_eq!(upstream.returned(), [(FailureCause::Rejected, 1); 2]);
    assert_eq!(credits(), 0.0, "upstreams use other nodes");
    stuck.respond(&running, &[(0, OK, "STUCK")]);
    assert_response(&mut outcomes[0], OK, "STUCK");
    assert!(credits() > 0.0);
}

#[tokio::test]
async fn a_worker_whose_batches_usually_take_long_is_not_stuck() {
    let (_node, pool, worker, upstream) = pool_with_worker();
    let _outcomes = ["slow", "next", "queued"].map(|text| upstream.send(&pool, 0, &[text]).remove(0));
    let batch = worker.next_batch().unwrap();
    worker.respond_after(&batch, &[(0, OK, "")], 1_000_000_000);
    pool.move_waiting(&worker.worker, stuck_time());
    assert_eq!(upstream.returned(), []);
}

#[tokio::test]
async fn requests_behind_stuck_batches_of_all_workers_wait_for_the_first_free_one() {
    let (node, pool, first, upstream) = pool_with_worker();
    let workers = [&first, &node.add_worker(&pool)];
    let _replicas = [1, 2].map(|replica| pool.register_replica(ReplicaId(replica)));
    let mut outcomes: Vec<_> = (0..2 * DEPTH)
        .map(|_| upstream.send(&pool, 0, &["a"]).remove(0))
        .collect();
    let running = workers.map(|worker| worker.next_batch().unwrap());
    for worker in workers {
        pool.move_waiting(&worker.worker, stuck_time());
    }
    assert_eq!(
        upstream.used_credits(),
        0,
        "batches of stuck workers use no credits"
    );
    for (worker, batch) in workers.iter().zip(&running) {
        worker.respond_after(batch, &[(0, OK, "A")], 2_000_000_000);
    }
    while let Some((worker, batch)) = workers
        .iter()
        .find_map(|worker| Some((worker, worker.next_batch()?)))
    {
        let is_skipped = worker.channel.watch(batch.id, 0).unwrap().is_cancelled();
        let code = if is_skipped { ErrorCode::Cancelled } else { OK };
        let responses: Vec<_> = (0..batch.items.len() as u32)
            .map(|item| (item, code, "A"))
            .collect();
        worker.respond_after(&batch, &responses, 2_000_000_000);
    }
    for outcome in &mut outcomes {
        assert_response(outcome, OK, "A");
    }
    let used_places = workers.map(|worker| worker.worker.used_places());
    assert_eq!((used_places, upstream.used_credits()), ([0, 0], 0));
}

/// Takes the only batch in the rings of these workers. Returns the index of its worker, too.
fn take_only(workers: &[TestWorker]) -> (usize, Batch) {
    let mut taken = Vec::new();
    for (index, worker) in workers.iter().enumerate() {
        while let Some(batch) = worker.next_batch() {
            taken.push((index, batch));
        }
    }
    assert_eq!(taken.len(), 1);
    taken.remove(0)
}

#[tokio::test]
async fn suspects_run_one_at_a_time_and_never_on_the_last_worker() {
    let (node, pool, first, upstream) = pool_with_worker();
    let _replicas = [1, 2, 3].map(|replica| pool.register_replica(ReplicaId(replica)));
    // The second request crashes its worker.
    let mut outcomes = upstream.send(&pool, 0, &["a", "exit", "b"]);
    let workers = [node.add_worker(&pool), node.add_worker(&pool)];
    first.end(WorkerEnd::Crashed);
    assert_eq!(upstream.used_credits(), 0, "the upstream can send other requests");
    let (index, batch) = take_only(&workers);
    assert_eq!(batch.items[0].to_vec(), b"a");
    workers[index].respond(&batch, &[(0, OK, "A")]);
    assert_response(&mut outcomes[0], OK, "A");

    let (index, batch) = take_only(&workers);
    assert_eq!(batch.items[0].to_vec(), b"exit");
    workers[index].end(WorkerEnd::Crashed);
    assert_eq!(response_code(&mut outcomes[1]), ErrorCode::WorkerCrashed);

    let last = &workers[1 - index];
    assert!(last.next_batch().is_none(), "the other two workers restart");
    let _other = upstream.send(&pool, 0, &["other"]);
    assert_eq!(last.next_texts(), Some(vec!["other".into()]));
    let restarted = node.add_worker(&pool);
    assert_eq!(restarted.next_texts(), Some(vec!["b".into()]));
    assert_eq!(upstream.returned(), []);
}

#[tokio::test]
async fn suspects_do_not_wait_for_replicas_that_cannot_start() {
    let (node, pool, crashed, upstream) = pool_with_worker();
    let replicas = [1, 2].map(|replica| pool.register_replica(ReplicaId(replica)));
    let _outcomes = upstream.send(&pool, 0, &["a", "b"]);
    let last = node.add_worker(&pool);
    crashed.end(WorkerEnd::Crashed);
    assert!(last.next_batch().is_none(), "the other worker restarts");
    replicas[1].record_failed_start();
    assert_eq!(last.next_texts(), Some(vec!["a".into()]));
    last.end(WorkerEnd::Killed);
    replicas[0].record_failed_start();
    assert_eq!(
        upstream.returned(),
        [(FailureCause::Rejected, 1)],
        "another node may have a worker"
    );
}

#[tokio::test]
async fn suspects_wait_for_the_restart_of_the_only_worker() {
    let (node, pool, crashed, upstream) = pool_with_worker();
    let replica = pool.register_replica(ReplicaId(1));
    let mut outcomes = upstream.send(&pool, 0, &["a", "b", "c"]);
    crashed.end(WorkerEnd::Crashed);
    assert_eq!((upstream.returned(), upstream.used_credits()), (vec![], 0));
    let restarted = node.add_worker(&pool);
    let batch = restarted.next_batch().unwrap();
    assert!(restarted.next_batch().is_none(), "one suspect runs at a time");
    restarted.respond(&batch, &[(0, OK, "A")]);
    assert_response(&mut outcomes[0], OK, "A");
    restarted.end(WorkerEnd::Killed);
    assert_eq!(
        response_code(&mut outcomes[1]),
        ErrorCode::WorkerCrashed,
        "there are two attempts"
    );
    assert_eq!(upstream.returned(), []);
    // The last suspect returns to its upstream if the replica is removed.
    drop(replica);
    assert_eq!(upstream.returned(), [(FailureCause::Rejected, 1)]);
    assert_eq!(node.gauge("mosec_agent_queue_requests", "A"), 0.0);
}

#[tokio::test]
async fn requests_return_to_their_upstream_when_the_last_worker_is_killed() {
    use FailureCause::{Rejected, Worker};
    let (_node, pool, worker, upstream) = pool_with_worker();
    let _outcomes = [["1", "2"], ["3", "4"], ["5", "6"]].map(|texts| upstream.send(&pool, 0, &texts));
    worker.kill();
    // The queue returns first, and then the batches of the worker. Only the oldest of them can have started.
    assert_eq!(upstream.returned(), [(Rejected, 2), (Worker, 2), (Rejected, 2)]);
    assert_eq!((upstream.used_credits(), worker.worker.used_places()), (0, 0));
}

#[tokio::test]
async fn cancelled_requests_are_not_retried() {
    let (node, pool, killed, upstream) = pool_with_worker();
    let outcomes = upstream.send(&pool, 0, &["a"]);
    assert!(killed.next_batch().is_some());
    let other = node.add_worker(&pool);
    drop(outcomes);
    killed.kill();
    assert!(other.next_batch().is_none());
    assert_eq!(upstream.used_credits(), 0);
}

#[tokio::test]
async fn a_worker_whose_supervisor_fails_gets_no_further_requests() {
    use FailureCause::{Rejected, Worker};
    let (_node, pool, worker, upstream) = pool_with_worker();
    let _outcomes = [["1", "2"], ["3", "4"]].map(|texts| upstream.send(&pool, 0, &texts));
    let guard = worker.guard();
    let supervisor = tokio::spawn(async move {
        let _guard = guard;
        std::future::pending::<()>().await;
    });
    supervisor.abort();
    assert!(supervisor.await.is_err());
    // The process may still run, so both batches may have started.
    assert_eq!(upstream.returned(), [(Worker, 2), (Worker, 2)]);
    assert_eq!(upstream.used_credits(), 0);
    let _outcome = upstream.send(&pool, 0, &["5"]);
    assert_eq!(upstream.returned().last(), Some(&(Rejected, 1)));
    worker.worker.channel.reclaim();
}

/// Panics when it receives a response.
struct Panicking;

impl ResponseSink for Panicking {
    fn respond(self: Box<Self>, _: Outcome) {
        panic!("cannot receive a response");
    }

    fn is_wanted(&self) -> bool {
        true
    }
}

#[tokio::test]
async fn a_worker_is_ended_if_reading_its_ring_fails() {
    let (_node, pool, worker, upstream) = pool_with_worker();
    upstream.send_requests(&pool, vec![request_with_sink(0, Bytes::new(), Panicking)]);
    let batch = worker.next_batch().unwrap();
    worker.write_responses(&batch, &[(0, OK, "")]);
    let reader = tokio::spawn(read_ring(worker.worker.clone(), pool.clone()));
    within("end", worker.worker.ring_failed.cancelled()).await;
    assert!(reader.await.unwrap_err().is_panic());
}

/// Forwards the agent's messages to the worker. Returns the file with the rings, which the first message contains.
fn forward_messages(agent: &OwnedFd, worker: &OwnedFd) -> File {
    let mut rings = None;
    let mut bytes = vec![0; 64 << 10];
    loop {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(6))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut buffers = [IoSliceMut::new(&mut bytes)];
        let Ok(message) = rustix::net::recvmsg(agent, &mut buffers, &mut control, RecvFlags::DONTWAIT) else {
            return File::from(rings.expect("the first message contains the rings"));
        };
        let mut fds = Vec::new();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(received) = message {
                fds.extend(received);
            }
        }
        let borrowed: Vec<_> = fds.iter().map(AsFd::as_fd).collect();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(6))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        assert!(control.push(SendAncillaryMessage::ScmRights(&borrowed)));
        let bytes = [IoSlice::new(&bytes[..message.bytes])];
        rustix::net::sendmsg(worker, &bytes, &mut control, SendFlags::empty()).unwrap();
        rings.get_or_insert(fds.swap_remove(0));
    }
}

#[tokio::test]
async fn responses_before_an_invalid_one_are_valid() {
    let node = TestNode::new();
    let pool = node.pool(1, 0);
    let mut sockets = None;
    let worker = node.add_worker_with_socket(&pool, |socket| {
        let (forwarder, replacement) = rustix::net::socketpair(
            AddressFamily::UNIX,
            rustix::net::sockopt::socket_type(&socket).unwrap(),
            SocketFlags::empty(),
            None,
        )
        .unwrap();
        for end in [&forwarder, &replacement] {
            rustix::io::fcntl_setfd(end, rustix::io::FdFlags::CLOEXEC).unwrap();
        }
        let rings = forward_messages(&socket, &forwarder);
        sockets = Some((rings, socket, forwarder));
        replacement
    });
    let (rings, ..) = sockets.as_ref().unwrap();
    let upstream = Arc::<TestUpstream>::default();
    let mut outcomes = upstream.send(&pool, 0, &["a", "b"]);
    let batch = worker.next_batch().unwrap();
    worker.write_responses(&batch, &[(0, OK, "A")]);
    worker.write_responses(&batch, &[(1, OK, "B")]);
    // The ring of responses is the second half of the file: 256 bytes of positions, and then slots of 64 bytes. This
    // overwrites the second response.
    let half = rings.metadata().unwrap().len() / 2;
    rings.write_all_at(&[0xff; 64], half + 256 + 64).unwrap();
    let reader = tokio::spawn(read_ring(worker.worker.clone(), pool.clone()));
    within("end", worker.worker.ring_failed.cancelled()).await;
    reader.await.unwrap();
    assert_response(&mut outcomes[0], OK, "A");
    assert_eq!(try_response(&mut outcomes[1]), None);
    worker.kill();
    assert_eq!(upstream.returned(), [(FailureCause::Worker, 1)]);
}
