//! Generates the worker states that simulated agents report.

use std::collections::BTreeMap;

use mosec_types::{NodeId, StageKey, Topology, WorkerState, WorkerStatus};

/// Returns the workers of each node as if all replicas in the topology were ready.
pub(crate) fn ready_workers(topology: &Topology) -> BTreeMap<NodeId, Vec<WorkerStatus>> {
    let mut workers: BTreeMap<NodeId, Vec<WorkerStatus>> = BTreeMap::new();
    for deployment in &topology.deployments {
        for placement in &deployment.placements {
            workers
                .entry(placement.node.clone())
                .or_default()
                .push(WorkerStatus {
                    stage: StageKey {
                        revision: deployment.revision,
                        stage: placement.stage,
                    },
                    replica: placement.replica,
                    state: WorkerState::Ready,
                    pid: Some(1),
                    restarts: 0,
                    failed_starts: 0,
                    failing: None,
                    flaky: false,
                    warnings: Vec::new(),
                    unused_gpus: Vec::new(),
                    last_error: None,
                    usage: None,
                    start: None,
                    rank: None,
                });
        }
    }
    workers
}
