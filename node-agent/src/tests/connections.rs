//! Suspects of workers with connections. The tests never yield, so no connection is opened.

use std::num::NonZeroU32;
use std::sync::Arc;

use mosec_dispatch::retry::WorkerEnd;
use mosec_dispatch::{AffinityKey, Window};
use mosec_types::{ErrorCode, ReplicaId};

use super::harness::{TestNode, TestUpstream, TestWorker, key, request, response_code, topology};
use crate::pool::Pool;
use crate::pool::credit_windows::Upstream;
use crate::pool::worker::engine::{Address, Engine};

fn add_engine(node: &TestNode, pool: &Arc<Pool>) -> TestWorker {
    let worker = node.create_worker(pool, |socket| socket);
    worker.worker.use_engine(Engine {
        address: Arc::new(Address::new(String::new(), None).unwrap()),
        max_concurrency: 8,
        activity: None,
    });
    pool.add_worker(worker.worker.clone());
    worker
}

#[tokio::test]
async fn after_memory_has_run_out_each_suspect_has_a_worker_for_itself() {
    let (node, mut topology) = (TestNode::new(), topology(1, 16));
    Arc::make_mut(&mut topology.deployments[0].spec).stages[0].attempts = 5;
    let (pool, upstream) = (node.pool_of(&topology, key(1, 0)), Arc::<TestUpstream>::default());
    let _replica = pool.register_replica(ReplicaId(1));
    let first = add_engine(&node, &pool);
    let mut outcomes = ["large", "small"].map(|text| upstream.send(&pool, 0, &[text]));
    first.end(WorkerEnd::OutOfMemory);

    let second = add_engine(&node, &pool);
    let (mut related, _outcome) = request(0, "related".into());
    related.affinity = Some(AffinityKey(NonZeroU32::MIN));
    upstream.send_requests(&pool, vec![related]);
    assert_eq!(second.worker.used_places(), 1);
    let windows = node
        .agent
        .windows
        .subscribe(Upstream::Local, None, None)
        .next()
        .await;
    assert_eq!(
        windows[0].1,
        Some(Window {
            replicas: 1,
            limit: 0,
            offer: None,
            is_shared: false
        })
    );
    second.end(WorkerEnd::OutOfMemory);
    assert_eq!(response_code(&mut outcomes[0][0]), ErrorCode::WorkerCrashed);
    assert_eq!(add_engine(&node, &pool).worker.used_places(), 1);
}
