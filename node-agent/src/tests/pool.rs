//! The queue of a stage, and the workers that get its requests.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mosec_dispatch::Window;
use mosec_dispatch::retry::FailureCause;
use mosec_shm_ring::{ITEM_EGRESS, ITEM_INGRESS, ITEM_ROUTE_SHIFT, now_micros};
use mosec_types::ErrorCode;
use tokio::time::Instant;

use super::harness::{
    TestNode, TestUpstream, TestWorker, assert_response, key, request, response_code, try_response,
};
use crate::pool::Pool;
use crate::pool::credit_windows::Upstream;
use crate::pool::queue::MAX_QUEUED_BATCHES;

pub(super) const OK: ErrorCode = ErrorCode::Ok;

/// Batches that a new worker may have: the running one and the next one.
pub(super) const DEPTH: usize = 2;

/// `max_batch_size` of the stages.
const MAX_BATCH_SIZE: usize = 8;

/// Creates a node that has a pool with one worker, and an upstream.
pub(super) fn pool_with_worker() -> (TestNode, Arc<Pool>, TestWorker, Arc<TestUpstream>) {
    let node = TestNode::new();
    let pool = node.pool(1, 0);
    let worker = node.add_worker(&pool);
    (node, pool, worker, Arc::default())
}

/// Fills all places of a worker with batches of one request.
fn fill_worker(upstream: &Arc<TestUpstream>, pool: &Arc<Pool>) {
    for _ in 0..DEPTH {
        // The responses are not needed, but the requests are already in the ring.
        upstream.send(pool, 0, &["running"]);
    }
}

/// Finishes the batches of [`fill_worker`].
fn finish_running(worker: &TestWorker) {
    for _ in 0..DEPTH {
        let batch = worker.next_batch().unwrap();
        assert_eq!(batch.items[0].to_vec(), b"running");
        worker.respond(&batch, &[(0, OK, "")]);
    }
}

#[tokio::test]
async fn responses_reach_their_requests_and_the_last_one_returns_the_credit() {
    let (_node, pool, worker, upstream) = pool_with_worker();
    let mut outcomes = upstream.send(&pool, 0, &["a", "b", "c"]);
    let batch = worker.next_batch().unwrap();
    worker.respond(&batch, &[(2, OK, "C"), (0, ErrorCode::Validation, "no a")]);
    assert_response(&mut outcomes[2], OK, "C");
    assert_response(&mut outcomes[0], ErrorCode::Validation, "no a");
    assert_eq!(try_response(&mut outcomes[1]), None);
    assert_eq!(upstream.used_credits(), 1);
    worker.respond(&batch, &[(1, OK, "B")]);
    assert_response(&mut outcomes[1], OK, "B");
    assert_eq!(upstream.used_credits(), 0);
    assert_eq!((worker.worker.used_places(), upstream.returned()), (0, vec![]));
}

#[tokio::test]
async fn batches_are_counted_by_stage_and_worker() {
    let (node, pool, worker, upstream) = pool_with_worker();
    for responses in [
        [(0, OK, "a"), (1, ErrorCode::Validation, "no b")],
        // The duration of a batch without a successful response is not recorded.
        [(0, ErrorCode::Inference, "no"), (1, ErrorCode::Inference, "no")],
    ] {
        let _outcomes = upstream.send(&pool, 0, &["a", "b"]);
        worker.respond_to_next(&responses);
    }
    let text = mosec_telemetry::render(&[&node.metrics]);
    for (name, expected) in [
        ("process_duration_second_count", "1"),
        ("batch_size_count", "2"),
        ("batch_size_sum", "4.0"),
    ] {
        let line = format!("mosec_service_{name}{{connection=\"1\",stage=\"A\"}} {expected}\n");
        assert!(text.contains(&line), "{line}{text}");
    }
    // This upstream does not report how long it has waited for further requests.
    assert!(!text.contains("mosec_service_batch_duration_second"), "{text}");
}

#[tokio::test]
async fn codecs_apply_at_the_first_and_the_last_stage_of_a_route() {
    let node = TestNode::new();
    let upstream = Arc::<TestUpstream>::default();
    for (stage, route, flags) in [
        (0, 0, ITEM_INGRESS | ITEM_EGRESS),
        (0, 1, ITEM_INGRESS),
        (1, 1, ITEM_EGRESS),
        (1, 2, ITEM_INGRESS | ITEM_EGRESS),
    ] {
        let pool = node.pool(1, stage);
        let worker = node.add_worker(&pool);
        let _outcomes = upstream.send(&pool, route, &["x"]);
        assert_eq!(
            worker.next_batch().unwrap().items[0].flags,
            flags | ((u32::from(route) + 1) << ITEM_ROUTE_SHIFT),
            "stage {stage}, route {route}"
        );
        worker.kill();
    }
}

#[tokio::test]
async fn the_worker_with_the_fewest_batches_gets_the_next_one() {
    let (node, pool, first, upstream) = pool_with_worker();
    let second = node.add_worker(&pool);
    let _outcomes: Vec<_> = ["1", "2", "3"]
        .iter()
        .map(|text| upstream.send(&pool, 0, &[text]))
        .collect();
    let used_places = || (first.worker.used_places(), second.worker.used_places());
    assert_eq!(used_places(), (2, 1));
    let batches = [first.next_batch().unwrap(), first.next_batch().unwrap()];
    for batch in batches {
        first.respond(&batch, &[(0, OK, "")]);
    }
    let _outcome = upstream.send(&pool, 0, &["4"]);
    assert_eq!(used_places(), (1, 1));
}

#[tokio::test]
async fn the_worker_that_has_been_idle_for_the_longest_time_gets_the_next_batch() {
    let node = TestNode::new();
    let pool = node.pool(1, 0);
    let workers = [(); 3].map(|()| node.add_worker(&pool));
    let upstream = Arc::<TestUpstream>::default();
    let mut order = Vec::new();
    for _ in 0..6 {
        let _outcome = upstream.send(&pool, 0, &["x"]);
        let taken = |(index, worker): (usize, &TestWorker)| Some((index, worker.next_batch()?));
        let (chosen, batch) = workers.iter().enumerate().find_map(taken).unwrap();
        workers[chosen].respond(&batch, &[(0, OK, "")]);
        order.push(chosen);
    }
    assert_eq!(order, [0, 1, 2, 0, 1, 2]);
}

#[tokio::test]
async fn a_batch_that_finds_an_idle_worker_starts_at_once_and_is_not_merged() {
    let (node, pool, first, upstream) = pool_with_worker();
    let second = node.add_worker(&pool);
    let other = Arc::<TestUpstream>::default();
    let _outcomes = [upstream.send(&pool, 0, &["a", "b"]), other.send(&pool, 0, &["c"])];
    assert_eq!(first.next_texts(), Some(vec!["a".into(), "b".into()]));
    assert_eq!(second.next_texts(), Some(vec!["c".into()]));
}

#[tokio::test]
async fn batches_of_several_upstreams_merge_while_all_workers_are_busy() {
    let (node, pool, worker, upstream) = pool_with_worker();
    let queued = || node.gauge("mosec_agent_queue_requests", "A");
    fill_worker(&upstream, &pool);
    assert_eq!(queued(), 0.0);
    let upstreams: [Arc<TestUpstream>; 3] = Default::default();
    let batches = [&["a", "b"][..], &["c"], &["d"]];
    let sent = upstreams.iter().zip(batches);
    let mut outcomes: Vec<_> = sent
        .flat_map(|(upstream, texts)| upstream.send(&pool, 0, texts))
        .collect();
    assert_eq!(queued(), 4.0);
    assert_eq!(pool.idle_for(), None);
    finish_running(&worker);
    assert_eq!(queued(), 0.0);
    let merged = worker.next_batch().unwrap();
    let texts: Vec<_> = merged.items.iter().map(|item| item.to_vec()).collect();
    assert_eq!(texts, [b"a", b"b", b"c", b"d"]);
    let credits = || upstreams.each_ref().map(|upstream| upstream.used_credits());
    worker.respond(&merged, &[(0, OK, "A"), (1, OK, "B"), (2, OK, "C")]);
    assert_eq!(credits(), [1; 3], "the worker has not finished the batch");
    worker.respond(&merged, &[(3, OK, "D")]);
    assert_eq!(credits(), [0; 3]);
    for (outcome, expected) in outcomes.iter_mut().zip(["A", "B", "C", "D"]) {
        assert_response(outcome, OK, expected);
    }
    assert!(pool.idle_for().is_some_and(|time| time < Duration::MAX));
}

#[tokio::test]
async fn merged_batches_have_at_most_the_maximum_size() {
    let (_node, pool, worker, upstream) = pool_with_worker();
    fill_worker(&upstream, &pool);
    let _outcomes = [(); MAX_BATCH_SIZE + 1].map(|()| upstream.send(&pool, 0, &["x"]));
    finish_running(&worker);
    for expected in [MAX_BATCH_SIZE, 1] {
        let batch = worker.next_batch().unwrap();
        assert_eq!(batch.items.len(), expected);
        worker.respond_to_all(&batch, "");
    }
}

#[tokio::test]
async fn a_request_that_an_upstream_retries_alone_is_not_merged() {
    let (_node, pool, worker, upstream) = pool_with_worker();
    fill_worker(&upstream, &pool);
    let _first = upstream.send(&pool, 0, &["first"]);
    let (mut retried, _outcome) = request(0, Bytes::from_static(b"retried"));
    retried.losses = 1;
    upstream.send_requests(&pool, vec![retried]);
    let _last = upstream.send(&pool, 0, &["last"]);
    finish_running(&worker);
    for expected in ["first", "retried"] {
        let batch = worker.next_batch().unwrap();
        assert_eq!((batch.items.len(), batch.items[0].to_vec()), (1, expected.into()));
        worker.respond(&batch, &[(0, OK, "")]);
    }
    assert_eq!(worker.next_texts(), Some(vec!["last".into()]));
}

#[tokio::test]
async fn requests_wait_for_the_worker_that_is_free_first_if_all_run_slow_batches() {
    let (node, pool, first, upstream) = pool_with_worker();
    let second = node.add_worker(&pool);
    // After these batches, short durations are expected.
    let mut outcomes = Vec::new();
    for text in ["1", "2"] {
        outcomes.extend(upstream.send(&pool, 0, &[text]));
    }
    for worker in [&first, &second] {
        worker.respond_to_next(&[(0, OK, "")]);
    }
    for text in ["slow", "slow too"] {
        outcomes.extend(upstream.send(&pool, 0, &[text]));
    }
    let batches = [first.next_batch().unwrap(), second.next_batch().unwrap()];
    while ![&first, &second]
        .iter()
        .all(|worker| worker.worker.is_slow(now_micros()))
    {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    for text in ["3", "4"] {
        outcomes.extend(upstream.send(&pool, 0, &[text]));
    }
    let used_places = || (first.worker.used_places(), second.worker.used_places());
    assert_eq!(used_places(), (1, 1), "no request waits behind the slow batches");
    second.respond(&batches[1], &[(0, OK, "")]);
    second.respond_to_next(&[(0, OK, "3"), (1, OK, "4")]);
    for (outcome, expected) in outcomes[4..].iter_mut().zip(["3", "4"]) {
        assert_response(outcome, OK, expected);
    }
    assert_eq!(used_places(), (1, 0));
}

#[tokio::test]
async fn a_late_worker_gets_no_further_batches_and_returns_its_credits() {
    let (node, pool, late, upstream) = pool_with_worker();
    let other = node.add_worker(&pool);
    let mut outcomes = upstream.send(&pool, 0, &["slow"]);
    let _next = upstream.send(&pool, 0, &["next"]);
    let slow = late.next_batch().unwrap();
    assert_eq!(upstream.used_credits(), 2);
    pool.pause_worker(&late.worker);
    assert_eq!(
        upstream.used_credits(),
        1,
        "only the other worker's batch uses a credit"
    );
    let _outcomes = ["third", "fourth"].map(|text| upstream.send(&pool, 0, &[text]));
    assert_eq!(late.next_texts(), None);
    assert_eq!(other.next_texts(), Some(vec!["next".into()]));
    late.respond(&slow, &[(0, OK, "done")]);
    assert_response(&mut outcomes[0], OK, "done");
    assert_eq!((late.worker.used_places(), upstream.used_credits()), (0, 3));
}

#[tokio::test]
async fn without_a_worker_requests_return_to_their_upstream() {
    let node = TestNode::new();
    let pool = node.pool(1, 0);
    let upstream = Arc::<TestUpstream>::default();
    let _outcomes = upstream.send(&pool, 0, &["a", "b"]);
    assert_eq!(upstream.returned(), vec![(FailureCause::Rejected, 2)]);
    assert_eq!(upstream.used_credits(), 0);
}

#[tokio::test]
async fn a_full_queue_returns_further_requests() {
    let (_node, pool, _worker, upstream) = pool_with_worker();
    fill_worker(&upstream, &pool);
    let batch = || vec![Bytes::new(); MAX_BATCH_SIZE];
    for _ in 0..MAX_QUEUED_BATCHES {
        upstream.send_bytes(&pool, 0, batch());
    }
    assert_eq!(upstream.returned(), []);
    upstream.send_bytes(&pool, 0, batch());
    assert_eq!(upstream.returned(), [(FailureCause::Rejected, MAX_BATCH_SIZE)]);
}

#[tokio::test]
async fn queued_requests_return_when_the_last_worker_leaves() {
    let (node, pool, first, upstream) = pool_with_worker();
    let second = node.add_worker(&pool);
    let _outcomes: Vec<_> = (0..2 * DEPTH + 2)
        .map(|_| upstream.send(&pool, 0, &["x"]))
        .collect();
    pool.remove_worker(&first.worker);
    assert_eq!(upstream.returned(), [], "another worker is ready");
    pool.remove_worker(&second.worker);
    assert_eq!(upstream.returned(), [(FailureCause::Rejected, 1); 2]);
    assert_eq!(
        upstream.used_credits() as usize,
        2 * DEPTH,
        "the workers finish the batches that they have"
    );
    assert_eq!(node.gauge("mosec_agent_queue_requests", "A"), 0.0);
    first.respond_to_next(&[(0, OK, "")]);
    assert_eq!(upstream.used_credits() as usize, 2 * DEPTH - 1);
}

#[tokio::test]
async fn expired_and_cancelled_requests_never_start() {
    let (_node, pool, worker, upstream) = pool_with_worker();
    let (mut expired, mut expired_outcome) = request(0, Bytes::from_static(b"expired"));
    let (cancelled, cancelled_outcome) = request(0, Bytes::from_static(b"cancelled"));
    let (live, _outcome) = request(0, Bytes::from_static(b"live"));
    drop(cancelled_outcome);
    expired.deadline = Instant::now();
    upstream.send_requests(&pool, vec![expired, cancelled, live]);
    assert_eq!(worker.next_texts(), Some(vec!["live".into()]));
    assert_eq!(response_code(&mut expired_outcome), ErrorCode::DeadlineExceeded);
    assert_eq!(upstream.used_credits(), 1);
}

#[tokio::test]
async fn requests_that_were_cancelled_in_the_queue_use_no_place() {
    let (_node, pool, worker, upstream) = pool_with_worker();
    fill_worker(&upstream, &pool);
    drop(upstream.send(&pool, 0, &["cancelled"]));
    let _waiting = upstream.send(&pool, 0, &["waiting"]);
    assert_eq!(upstream.used_credits() as usize, DEPTH + 2);
    finish_running(&worker);
    assert_eq!(worker.next_texts(), Some(vec!["waiting".into()]));
    assert_eq!((worker.worker.used_places(), upstream.used_credits()), (1, 1));
}

#[tokio::test]
async fn cancelled_requests_are_removed_while_all_workers_are_busy() {
    let (node, pool, _worker, upstream) = pool_with_worker();
    fill_worker(&upstream, &pool);
    drop(upstream.send(&pool, 0, &["cancelled"]));
    let _waiting = upstream.send(&pool, 0, &["waiting"]);
    pool.remove_expired(Instant::now());
    assert_eq!(node.gauge("mosec_agent_queue_requests", "A"), 1.0);
    assert_eq!(upstream.used_credits() as usize, DEPTH + 1);
}

#[tokio::test]
async fn a_batch_that_does_not_fit_into_shared_memory_returns_to_its_upstream() {
    let (_node, pool, worker, upstream) = pool_with_worker();
    let huge = Bytes::from(vec![0; 1 << 20]);
    let _outcomes = upstream.send_bytes(&pool, 0, vec![huge]);
    assert_eq!(upstream.returned(), vec![(FailureCause::Rejected, 1)]);
    assert_eq!(upstream.used_credits(), 0);
    assert_eq!(worker.worker.used_places(), 0);
    let _outcome = upstream.send(&pool, 0, &["small"]);
    assert_eq!(worker.next_texts(), Some(vec!["small".into()]));
}

#[tokio::test(start_paused = true)]
async fn requests_wait_while_shared_memory_is_full() {
    let (node, pool, worker, upstream) = pool_with_worker();
    fill_worker(&upstream, &pool);
    let batch = || vec![Bytes::from(vec![0; 1 << 10]); MAX_BATCH_SIZE];
    let outcomes = [(); 4].map(|()| upstream.send_bytes(&pool, 0, batch()));
    let used: Vec<_> = std::iter::from_fn(|| node.arena().alloc(1).ok()).collect();
    finish_running(&worker);
    let one = (FailureCause::Rejected, MAX_BATCH_SIZE);
    // A pause of this thread makes the second running batch slow, and the first end then causes no attempt.
    let returned = upstream.returned();
    assert!(
        returned == [one; DEPTH] || returned == [one],
        "one for each attempt: {returned:?}"
    );
    assert!(worker.next_batch().is_none());
    drop(used);
    let watched = worker.worker.watch_batches(&pool);
    assert!(
        tokio::time::timeout(Duration::from_millis(60), watched)
            .await
            .is_err()
    );
    for _ in returned.len()..outcomes.len() {
        let batch = worker.next_batch().unwrap();
        assert_eq!(batch.items.len(), MAX_BATCH_SIZE);
        worker.respond_to_all(&batch, "");
    }
    assert_eq!(upstream.returned(), returned);
}

#[tokio::test]
async fn a_long_queue_continues_after_batches_that_do_not_fit() {
    const HUGE: usize = 125 * MAX_BATCH_SIZE;
    let (_node, pool, worker, upstream) = pool_with_worker();
    fill_worker(&upstream, &pool);
    let huge = Bytes::from(vec![0; 1 << 20]);
    let _waiting: Vec<_> = (0..HUGE)
        .map(|_| upstream.send_bytes(&pool, 0, vec![huge.clone()]))
        .collect();
    let _last = upstream.send(&pool, 0, &["last"]);
    assert_eq!(upstream.returned(), []);
    finish_running(&worker);
    assert_eq!(upstream.returned().len(), HUGE);
    assert_eq!(worker.next_texts(), Some(vec!["last".into()]));
}

#[tokio::test]
async fn ready_workers_are_counted_across_revisions() {
    let node = TestNode::new();
    let ready = || node.gauge("mosec_agent_ready_workers", "A");
    let (old, new) = (node.pool(1, 0), node.pool(2, 0));
    let leaving = node.add_worker(&old);
    let _staying = [node.add_worker(&new), node.add_worker(&new)];
    assert_eq!(ready(), 3.0);
    old.remove_worker(&leaving.worker);
    leaving.kill();
    assert_eq!(ready(), 2.0);
}

#[tokio::test]
async fn a_worker_that_reports_twice_that_it_is_ready_is_counted_once() {
    let (node, pool, worker, _) = pool_with_worker();
    pool.add_worker(worker.worker.clone());
    let window = Window {
        replicas: 1,
        limit: DEPTH as u32,
        offer: None,
        is_shared: false,
    };
    let windows = node
        .agent
        .windows
        .subscribe(Upstream::Local, None, None)
        .next()
        .await;
    assert_eq!(windows, [(key(1, 0), Some(window))]);
    assert_eq!(node.gauge("mosec_agent_ready_workers", "A"), 1.0);
    worker.kill();
    assert_eq!(node.gauge("mosec_agent_ready_workers", "A"), 0.0);
}
