//! Results that go to the next stage of their route.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mosec_dispatch::{DispatchedBatch, StageConfig, Target, TargetId, Window};
use mosec_types::{ErrorCode, StageIndex};
use parking_lot::Mutex;

use super::harness::{
    TIMEOUT, TestNode, TestWorker, assert_response, key, request, response_code, topology, try_response,
};
use super::pool::{DEPTH, OK, pool_with_worker};
use crate::pool::queue::PoolTarget;

/// A later stage on another node. Stores the batches that it receives.
#[derive(Default)]
pub(super) struct RecordingTarget(pub(super) Mutex<Vec<DispatchedBatch>>);

impl Target for RecordingTarget {
    fn send(&self, batch: DispatchedBatch) {
        self.0.lock().push(batch);
    }
}

/// Adds a target to a stage. `depth`: credits for each of its replicas.
fn add_target(node: &TestNode, stage: u16, target: Arc<dyn Target>, replicas: u32, depth: usize) {
    let limit = replicas * depth as u32;
    let (stage, window) = (
        key(1, stage),
        Window {
            replicas,
            limit,
            offer: None,
            is_shared: false,
        },
    );
    node.registry.set_window(stage, TargetId::new(), &target, window);
}

/// Adds stage `B` to the agent's dispatchers. Returns its only target.
pub(super) fn add_next_stage(node: &TestNode, capacity: u32, replicas: u32) -> Arc<RecordingTarget> {
    let topology = topology(1, capacity);
    let stage = StageConfig::of(&topology.deployments[0].spec, key(1, 1), Duration::from_secs(60)).unwrap();
    node.registry.ensure(stage);
    let next = Arc::<RecordingTarget>::default();
    add_target(node, 1, next.clone(), replicas, 1);
    next
}

#[tokio::test]
async fn results_go_to_the_next_stage_and_errors_to_the_client() {
    let (node, pool, worker, upstream) = pool_with_worker();
    let next = add_next_stage(&node, 16, 4);
    let mut outcomes = upstream.send(&pool, 1, &["a", "b"]);
    worker.respond_to_next(&[(0, OK, "A"), (1, ErrorCode::BadRequest, "bad request: b")]);
    assert_response(&mut outcomes[1], ErrorCode::BadRequest, "bad request: b");
    assert_eq!(try_response(&mut outcomes[0]), None);
    assert_eq!(upstream.used_credits(), 0);
    let mut sent = next.0.lock().pop().unwrap();
    let request = sent.requests.remove(0);
    assert_eq!(request.payload.to_bytes(), Bytes::from_static(b"A"));
    assert_eq!(request.losses, 0);
    request.respond(OK, mosec_dispatch::Payload::Bytes(Bytes::from_static(b"done")));
    assert_response(&mut outcomes[0], OK, "done");
}

#[tokio::test]
async fn a_full_next_stage_keeps_the_place_and_the_credit_of_the_batch() {
    let (node, pool, worker, upstream) = pool_with_worker();
    let next = add_next_stage(&node, 1, 1);
    let mut outcomes = Vec::new();
    // At the next stage, one request runs, one waits within the capacity, and one is beyond it.
    for (text, credits) in [("1", 0), ("2", 0), ("3", 1)] {
        outcomes.extend(upstream.send(&pool, 1, &[text]));
        worker.respond_to_next(&[(0, OK, text)]);
        assert_eq!(upstream.used_credits(), credits, "after {text}");
    }
    assert_eq!(worker.worker.used_places(), 1);
    assert_eq!(
        node.gauge("mosec_agent_in_flight_batches", "A"),
        0.0,
        "the worker has finished all batches"
    );
    let first = next.0.lock().pop().unwrap();
    first.owner.return_credit();
    assert_eq!(
        (upstream.used_credits(), worker.worker.used_places()),
        (0, 0),
        "all requests are within the capacity"
    );
}

#[tokio::test]
async fn a_finished_batch_reaches_the_next_stage_as_one_batch() {
    let (node, pool, worker, upstream) = pool_with_worker();
    let next = add_next_stage(&node, 16, 4);
    let _outcomes = upstream.send(&pool, 1, &["a", "b", "c"]);
    worker.respond_to_next(&[(0, OK, "A"), (1, OK, "B"), (2, OK, "C")]);
    let sizes: Vec<_> = next.0.lock().iter().map(|batch| batch.requests.len()).collect();
    assert_eq!(sizes, [3]);
}

#[tokio::test]
async fn results_go_to_an_idle_worker_of_this_node_before_other_nodes() {
    let (node, pool, worker, upstream) = pool_with_worker();
    let other_node = add_next_stage(&node, 16, 1);
    let next_pool = node.pool(1, 1);
    let next_worker = node.add_worker(&next_pool);
    add_target(&node, 1, Arc::new(PoolTarget(next_pool)), 1, 1);
    let mut outcomes = Vec::new();
    for text in ["1", "2"] {
        outcomes.extend(upstream.send(&pool, 1, &[text]));
        worker.respond_to_next(&[(0, OK, text)]);
    }
    assert_eq!(next_worker.next_texts(), Some(vec!["1".into()]));
    assert_eq!(other_node.0.lock().len(), 1, "the local worker is busy");
}

/// Responds to all batches in the rings. Returns false if there are none.
fn respond_to_all(workers: &[TestWorker]) -> bool {
    let mut worked = false;
    for worker in workers {
        while let Some(batch) = worker.next_batch() {
            worker.respond_to_all(&batch, "x");
            worked = true;
        }
    }
    worked
}

#[tokio::test]
async fn stages_of_crossing_routes_do_not_block_each_other() {
    let node = TestNode::new();
    let mut topology = topology(1, 4);
    let spec = Arc::make_mut(&mut topology.deployments[0].spec);
    // Route 0 is `A` and `B`, route 1 `B` and `A`.
    spec.routes.truncate(2);
    for (route, stages) in [[0, 1], [1, 0]].into_iter().enumerate() {
        spec.routes[route].stages = stages.map(StageIndex).into();
    }
    let mut workers = Vec::new();
    for stage in [0, 1] {
        let pool = node.pool_of(&topology, key(1, stage));
        workers.push(node.add_worker(&pool));
        let config = StageConfig::of(&topology.deployments[0].spec, key(1, stage), TIMEOUT).unwrap();
        node.registry.ensure(config);
        add_target(&node, stage, Arc::new(PoolTarget(pool)), 1, DEPTH);
    }
    let mut outcomes = Vec::new();
    for _ in 0..20 {
        // These requests exceed the capacity of both stages.
        for (route, dispatcher) in [0, 1].map(|stage| (stage, node.registry.dispatcher(key(1, stage)))) {
            for _ in 0..8 {
                let (request, outcome) = request(route, Bytes::from_static(b"x"));
                dispatcher.as_ref().unwrap().submit(request);
                outcomes.push(outcome);
            }
        }
        respond_to_all(&workers);
    }
    while respond_to_all(&workers) {}
    let codes: Vec<_> = outcomes
        .iter_mut()
        .filter_map(try_response)
        .map(|(code, _)| code)
        .collect();
    assert_eq!(codes.len(), outcomes.len(), "each request has a response");
    assert!(codes.iter().all(|code| [OK, ErrorCode::QueueFull].contains(code)));
    assert!(codes.contains(&OK));
}

#[tokio::test]
async fn an_unknown_next_stage_is_an_error() {
    let (_node, pool, worker, upstream) = pool_with_worker();
    let mut outcomes = upstream.send(&pool, 1, &["a"]);
    worker.respond_to_next(&[(0, OK, "A")]);
    assert_eq!(response_code(&mut outcomes[0]), ErrorCode::UnknownStage);
    assert_eq!(upstream.used_credits(), 0);
}
