//! Clients and jobs share the batches of a pool, in virtual time.

use std::sync::Arc;
use std::time::Duration;

use mosec_dispatch::{Outcome, QueueClass};
use mosec_types::ErrorCode;
use mosec_types::spec::JobSpec;
use tokio::sync::oneshot;

use super::harness::{TestNode, TestUpstream, TestWorker, key, request, topology};
use crate::pool::Pool;

/// A pool with batches of 8, whose worker has run a batch of one client, and now runs one of jobs.
struct Shared {
    _node: TestNode,
    pool: Arc<Pool>,
    worker: TestWorker,
    outcomes: Vec<oneshot::Receiver<Outcome>>,
}

impl Shared {
    fn new(client_millis: u64) -> Self {
        let (node, mut topology) = (TestNode::new(), topology(1, 64));
        Arc::make_mut(&mut topology.deployments[0].spec).routes[0].jobs = Some(JobSpec::default());
        let pool = node.pool_of(&topology, key(1, 0));
        let mut shared = Self {
            worker: node.add_worker(&pool),
            _node: node,
            pool,
            outcomes: Vec::new(),
        };
        // The first batch only warms the worker up.
        for _ in 0..2 {
            shared.send("c");
            assert_eq!(shared.run(client_millis), "c");
        }
        shared.send("jjjjjjjj");
        shared
    }

    /// Sends a batch in which `j` is a job, and `c` the request of a client.
    fn send(&mut self, kinds: &str) {
        let requests = kinds.chars().map(|kind| {
            let (mut request, outcome) = request(0, kind.to_string().into());
            if kind == 'j' {
                request.class = QueueClass::JOB;
            }
            self.outcomes.push(outcome);
            request
        });
        Arc::<TestUpstream>::default().send_requests(&self.pool, requests.collect());
    }

    /// Finishes the worker's batch, and returns its requests. The text is empty if it has none.
    fn run(&self, millis: u64) -> String {
        let Some(batch) = self.worker.next_batch() else {
            return String::new();
        };
        let kinds = batch
            .items
            .iter()
            .map(|item| char::from(item.to_vec()[0]))
            .collect();
        let items: Vec<_> = (0..batch.items.len() as u32)
            .map(|item| (item, ErrorCode::Ok, ""))
            .collect();
        self.worker.respond_after(&batch, &items, millis * 1_000_000);
        kinds
    }
}

#[tokio::test(start_paused = true)]
async fn the_batch_of_a_client_waits_briefly_for_jobs_if_its_room_is_free() {
    let mut shared = Shared::new(100);
    shared.send("c");
    assert_eq!([shared.run(100), shared.run(100)], ["jjjjjjjj", ""]);
    shared.send("jjjjjjjj");
    assert_eq!([shared.run(100), shared.run(100)], ["cjjjjjjj", ""]);
    tokio::time::sleep(Duration::from_millis(26)).await;
    assert_eq!(shared.run(100), "j");
}

#[tokio::test(start_paused = true)]
async fn quick_clients_overtake_jobs_but_only_once() {
    let mut shared = Shared::new(60);
    shared.send("jjjjjjjj");
    shared.send("cc");
    assert_eq!(shared.run(200), "jjjjjjjj");
    shared.send("c");
    assert_eq!(
        [60, 200, 60].map(|millis| shared.run(millis)),
        ["cc", "jjjjjjjj", "c"]
    );
}
