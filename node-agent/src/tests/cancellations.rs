//! Cancellations and deadlines that workers can read, and batches that workers do not accept.

use std::time::Duration;

use bytes::Bytes;
use mosec_shm_ring::{Watch, now_micros};
use mosec_types::ErrorCode;

use super::harness::{TestWorker, assert_response, request, try_response};
use super::pool::pool_with_worker;
use crate::pool::worker::batch::{BatchPlace, QueuedRequest};

fn watches<const N: usize>(worker: &TestWorker) -> [Watch; N] {
    let batch = worker.next_batch().unwrap();
    std::array::from_fn(|item| worker.channel.watch(batch.id, item as u32).unwrap())
}

#[tokio::test(start_paused = true)]
async fn cancelled_and_expired_requests_are_reported_to_the_worker() {
    let (_node, pool, worker, upstream) = pool_with_worker();
    let watcher = worker.spawn_watcher();
    let (mut requests, mut outcomes): (Vec<_>, Vec<_>) = (0..3).map(|_| request(0, Bytes::new())).unzip();
    requests[2].deadline = tokio::time::Instant::now() + Duration::from_secs(1);
    upstream.send_requests(&pool, requests);
    let watches: [_; 3] = watches(&worker);
    let reported = || watches.each_ref().map(Watch::is_cancelled);
    let interval = Duration::from_millis(60);
    tokio::time::sleep(interval).await;
    assert_eq!(reported(), [false; 3]);
    drop(outcomes.remove(0));
    tokio::time::sleep(interval).await;
    assert_eq!(reported(), [true, false, false]);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(reported(), [true, false, true]);
    watcher.abort();
}

#[tokio::test(start_paused = true)]
async fn a_result_after_the_deadline_is_a_timeout() {
    let (_node, pool, worker, upstream) = pool_with_worker();
    let (mut request, mut outcome) = request(0, Bytes::new());
    request.deadline = tokio::time::Instant::now() + Duration::from_secs(1);
    upstream.send_requests(&pool, vec![request]);
    let batch = worker.next_batch().unwrap();
    tokio::time::advance(Duration::from_secs(1)).await;
    // `forward` ended early, because it saw the deadline.
    worker.respond(&batch, &[(0, ErrorCode::Ok, "partial")]);
    let timeout = ErrorCode::DeadlineExceeded;
    assert_response(&mut outcome, timeout, timeout.text());
}

#[tokio::test(start_paused = true)]
async fn an_idle_worker_is_not_checked_until_it_has_a_batch() {
    let (_node, pool, worker, upstream) = pool_with_worker();
    let watcher = worker.spawn_watcher();
    for _ in 0..3 {
        let outcomes = upstream.send(&pool, 0, &["a"]);
        let batch = worker.next_batch().unwrap();
        let watch = worker.channel.watch(batch.id, 0).unwrap();
        drop(outcomes);
        tokio::time::sleep(Duration::from_millis(60)).await;
        assert!(watch.is_cancelled());
        worker.respond(&batch, &[(0, ErrorCode::Ok, "")]);
        // The next check finds no batch, and ends the checks.
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert!(!worker.worker.report_cancelled(tokio::time::Instant::now()));
    }
    watcher.abort();
}

#[tokio::test]
async fn events_extend_the_deadline_that_the_worker_reads() {
    let (_node, pool, worker, upstream) = pool_with_worker();
    let before = now_micros();
    let _outcomes = upstream.send(&pool, 0, &["a"]);
    let batch = worker.next_batch().unwrap();
    let watch = worker.channel.watch(batch.id, 0).unwrap();
    let first = watch.deadline_micros().unwrap();
    // Requests of these tests have 20 seconds.
    assert!(first >= before + 19_000_000 && first <= now_micros() + 20_000_000);
    tokio::time::sleep(Duration::from_millis(2)).await;
    worker.send_event(&batch, 0, "1");
    assert!(watch.deadline_micros().unwrap() > first);
}

#[tokio::test]
async fn a_worker_that_ends_while_a_batch_is_copied_returns_the_requests() {
    let (_node, pool, worker, upstream) = pool_with_worker();
    let (request, mut outcome) = request(0, Bytes::from_static(b"a"));
    let requests = vec![QueuedRequest {
        queued_at: tokio::time::Instant::now(),
        request,
        owner: upstream.new_owner(),
        runs_alone: false,
        ran_out_of_memory: false,
        collected: None,
        part: None,
    }];
    let place = BatchPlace::reserve(worker.worker.clone(), pool.clone(), false);
    let prepared = worker.worker.prepare(&requests, &pool).unwrap();
    worker.kill();
    let requests = worker.worker.submit(place, prepared, requests).err().unwrap();
    assert_eq!((requests.len(), upstream.used_credits()), (1, 1));
    assert_eq!(try_response(&mut outcome), None);
    for queued in requests {
        queued.request.fail(ErrorCode::NoReplica);
    }
    assert_eq!(upstream.used_credits(), 0);
}
