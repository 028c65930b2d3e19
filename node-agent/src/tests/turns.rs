//! Workers that switch between several batches.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use mosec_dispatch::Target as _;
use mosec_dispatch::retry::WorkerEnd;
use mosec_shm_ring::{Batch, ITEM_ALONE, TurnReport, now_micros};
use mosec_types::ErrorCode;
use tokio::time::Instant;

use super::harness::{TestNode, TestUpstream, TestWorker, key, response_code, topology, try_response};
use super::pool::{OK, pool_with_worker};
use crate::pool::credit_windows::{Upstream, UpstreamWindows};
use crate::pool::queue::PoolTarget;
use crate::pool::worker::turns::OpenLimits;

const SECOND: u64 = 1_000_000_000;

fn begin(items: u32, previous_nanos: u64) -> TurnReport {
    TurnReport::Begin {
        items,
        previous_nanos,
    }
}

/// Starts the next batch, and sets it aside.
fn take_list(worker: &TestWorker) -> Batch {
    let batch = worker.next_batch().unwrap();
    worker.report_turn(&batch, begin(1, 0));
    worker.report_turn(&batch, TurnReport::SetAside);
    batch
}

#[tokio::test]
async fn a_batch_that_is_set_aside_widens_only_the_window_of_its_upstream() {
    let (node, pool, worker, upstream) = pool_with_worker();
    let mut own = node.agent.windows.subscribe(Upstream::Local, None, None);
    let mut other = node.agent.windows.subscribe(Upstream::Gateway, Some(7), None);
    let change = |windows: &mut UpstreamWindows| {
        let window = windows.next().now_or_never()?.pop()?.1?;
        Some((window.replicas, window.limit))
    };
    assert_eq!([change(&mut own), change(&mut other)], [Some((1, 2)); 2]);
    let _outcomes = upstream.send(&pool, 0, &["list"]);
    let list = take_list(&worker);
    assert_eq!([change(&mut own), change(&mut other)], [Some((2, 3)), None]);
    assert_eq!((worker.worker.used_places(), upstream.used_credits()), (0, 1));
    assert!(worker.worker.is_busy(Instant::now()), "a drain waits for it");
    assert!(!PoolTarget(pool.clone()).is_local(), "other nodes get lists, too");
    worker.respond_to_all(&list, "");
    assert_eq!(change(&mut own), Some((1, 2)));
    assert_eq!(
        (worker.worker.used_places(), worker.worker.batches_aside()),
        (0, 0)
    );
    assert!(PoolTarget(pool).is_local());
}

#[tokio::test]
async fn an_idle_worker_comes_before_one_with_a_list() {
    let (node, pool, busy, upstream) = pool_with_worker();
    let _list = (upstream.send(&pool, 0, &["list"]), take_list(&busy));
    let idle = node.add_worker(&pool);
    for _ in 0..3 {
        let _outcomes = upstream.send(&pool, 0, &["query"]);
        idle.respond_to_next(&[(0, OK, "")]);
    }
}

#[tokio::test]
async fn lists_without_a_call_move_to_an_unused_worker_one_at_a_time() {
    let (node, pool, busy, upstream) = pool_with_worker();
    let mut lists = ["a", "b", "c", "d"].map(|text| (upstream.send(&pool, 0, &[text]), take_list(&busy)));
    busy.report_turn(&lists[1].1, begin(4, 0));
    busy.report_turn(&lists[0].1, begin(4, 0));
    let (other, later) = (node.add_worker(&pool), Instant::now() + Duration::from_secs(1));
    for list in &mut lists[2..] {
        pool.move_lists(&busy.worker, later);
        pool.move_lists(&busy.worker, later);
        assert_eq!(other.worker.used_places(), 1);
        other.respond_to_next(&[(0, OK, "")]);
        assert_eq!(response_code(&mut list.0[0]), OK);
    }
    pool.move_lists(&busy.worker, later);
    assert_eq!((other.worker.used_places(), pool.metrics.retries.get()), (0, 0));
}

#[tokio::test]
async fn a_queue_timeout_rejects_the_batches_for_which_forward_has_not_run() {
    const TIMEOUT: Duration = Duration::from_secs(1);
    let (node, mut topology) = (TestNode::new(), topology(1, 16));
    Arc::make_mut(&mut topology.deployments[0].spec).stages[0].queue_timeout = Some(TIMEOUT);
    let pool = node.pool_of(&topology, key(1, 0));
    let (worker, upstream) = (node.add_worker(&pool), Arc::<TestUpstream>::default());
    let before = Instant::now();
    let mut lists = ["a", "b", "c"].map(|text| (upstream.send(&pool, 0, &[text]), take_list(&worker)));
    let mut unread = upstream.send(&pool, 0, &["d"]);
    worker.report_turn(&lists[1].1, begin(4, 0));
    worker.report_turn(&lists[0].1, begin(4, 0));
    pool.reject_overdue_in(&worker.worker, before + TIMEOUT / 2);
    assert_eq!(try_response(&mut unread[0]), None);
    pool.reject_overdue_in(&worker.worker, Instant::now() + TIMEOUT);
    assert_eq!(response_code(&mut unread[0]), ErrorCode::QueueFull);
    let codes = lists
        .each_mut()
        .map(|list| try_response(&mut list.0[0]).map(|it| it.0));
    assert_eq!(codes, [None, None, Some(ErrorCode::QueueFull)]);
}

#[tokio::test]
async fn unused_workers_share_a_batch_of_lists() {
    let (node, pool, first, upstream) = pool_with_worker();
    let second = node.add_worker(&pool);
    pool.expect_lists();
    let _outcomes = upstream.send(&pool, 0, &["a", "b", "c"]);
    let mut batches = [&first, &second].map(|worker| worker.next_texts().unwrap().concat());
    batches.sort();
    assert_eq!(batches, ["ab", "c"]);
}

#[tokio::test]
async fn a_node_does_not_gather_lists_that_other_nodes_could_run() {
    for has_lists in [false, true] {
        let (node, mut topology) = (TestNode::new(), topology(1, 16));
        Arc::make_mut(&mut topology.deployments[0].spec).stages[0].replicas = 2;
        let pool = node.pool_of(&topology, key(1, 0));
        if has_lists {
            pool.expect_lists();
        }
        let _worker = node.add_worker(&pool);
        let [mut gateway, _other] =
            [Upstream::Gateway; 2].map(|kind| node.agent.windows.subscribe(kind, None, None));
        let window = gateway.next().await.remove(0).1.unwrap();
        assert_eq!(window.offer.is_none(), has_lists);
    }
}

#[tokio::test]
async fn a_worker_leaves_lists_for_other_replicas() {
    for (batch_size, max_replicas, expected) in [(4, None, 256), (4, Some(2), 32), (64, Some(2), 128)] {
        let mut topology = topology(1, 1024);
        let stage = &mut Arc::make_mut(&mut topology.deployments[0].spec).stages[0];
        (stage.replicas, stage.max_replicas, stage.max_batch_size) = (1, max_replicas, batch_size);
        let pool = TestNode::new().pool_of(&topology, key(1, 0));
        assert_eq!(OpenLimits::of(&pool, 1 << 30).unwrap().requests, expected);
    }
}

#[tokio::test]
async fn only_the_batches_of_the_last_turn_are_blamed() {
    for (end, code) in [
        (WorkerEnd::Crashed, ErrorCode::WorkerCrashed),
        (WorkerEnd::Hung, ErrorCode::ForwardTimeout),
    ] {
        for is_shared in [false, true] {
            let (node, pool, worker, upstream) = pool_with_worker();
            let (mut lists, list) = (upstream.send(&pool, 0, &["list"]), take_list(&worker));
            let mut queries = upstream.send(&pool, 0, &["query"]);
            worker.report_turn(&worker.next_batch().unwrap(), begin(1, 0));
            if is_shared {
                worker.report_turn(&list, TurnReport::Join { items: 7 });
            }
            let other = node.add_worker(&pool);
            worker.end(end);
            assert_eq!(try_response(&mut lists[0]), None);
            let again = &other.next_batch().unwrap().items[0];
            assert_eq!(
                (again.to_vec(), again.flags & ITEM_ALONE != 0),
                ("list".into(), is_shared)
            );
            assert_eq!(pool.metrics.retries.get(), if is_shared { 2 } else { 0 });
            if !is_shared {
                assert_eq!(response_code(&mut queries[0]), code);
            }
        }
    }
}

#[tokio::test]
async fn a_stuck_worker_keeps_its_started_batches_and_opens_with_its_next_turn() {
    let (node, pool, stuck, upstream) = pool_with_worker();
    let lists = ["a", "b"].map(|text| (upstream.send(&pool, 0, &[text]), take_list(&stuck)));
    let _outcomes = upstream.send(&pool, 0, &["query"]);
    let other = node.add_worker(&pool);
    pool.move_waiting(&stuck.worker, now_micros() + 2_000_000);
    assert_eq!(other.next_texts().unwrap(), ["query"]);
    assert_eq!(stuck.worker.depth(), 0);
    let before = now_micros();
    stuck.report_turn(&lists[0].1, begin(1, 0));
    assert!(stuck.worker.depth() > 0);
    assert!(stuck.worker.running_batch().unwrap().since_micros >= before);
}

#[tokio::test]
async fn the_cost_of_requests_counts_each_turn_once() {
    let (node, mut topology) = (TestNode::new(), topology(1, 16));
    Arc::make_mut(&mut topology.deployments[0].spec).stages[0].max_replicas = Some(2);
    let pool = node.pool_of(&topology, key(1, 0));
    let (worker, upstream) = (node.add_worker(&pool), Arc::<TestUpstream>::default());
    let _warm_up = upstream.send(&pool, 0, &["warm-up"]);
    worker.respond_after(&worker.next_batch().unwrap(), &[(0, OK, "")], 0);
    let (_lists, list) = (upstream.send(&pool, 0, &["list"]), take_list(&worker));
    let (_queries, query) = (upstream.send(&pool, 0, &["query"]), worker.next_batch().unwrap());
    worker.report_turn(&query, begin(1, SECOND));
    worker.report_turn(&list, TurnReport::Join { items: 3 });
    worker.respond_after(&query, &[(0, OK, "")], SECOND);
    assert_eq!(pool.load().unwrap().cost, Some(0.25));
    worker.report_turn(&list, begin(4, SECOND));
    worker.respond_after(&list, &[(0, OK, "")], SECOND);
    assert_eq!(format!("{:.1}", pool.load().unwrap().cost.unwrap()), "1.5");
    assert_eq!(pool.metrics.worker_time.get_sample_sum(), 3.0);
}
