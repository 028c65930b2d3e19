//! The load that the simulated agents and the gateway report.

use std::sync::Arc;
use std::time::Duration;

use mosec_api::{ControlClient, GatewayReport};
use mosec_types::load::{LoadReport, PoolLoad, QueueLoad};
use mosec_types::recent::{Recent, ResponseRates, RevisionRates, StageWork};
use mosec_types::{Revision, StageIndex, StageKey, Topology, WorkerStatus};
use tokio::sync::watch;

/// Seconds for each request. A replica is enough for 7 requests per second.
const COST: f64 = 0.1;
/// Usual requests per second for each replica of the specification.
const RATE: f64 = 4.0;

fn queue(revision: Revision, stage: u16, arrivals: f64) -> QueueLoad {
    QueueLoad {
        stage: StageKey {
            revision,
            stage: StageIndex(stage),
        },
        arrivals,
        open: arrivals * COST,
        queued: 0,
    }
}

/// The work of one replica.
const WORK: StageWork = StageWork {
    requests: RATE,
    batches: RATE,
    busy: RATE * COST,
    work: RATE * COST,
    wait: 0.1,
    window: 0.0,
    queued: 0.1,
    watched: 0.0,
    blocked: 0.0,
    late: 0.0,
    expired: 0.0,
    sent: RATE,
    sent_wait: 0.1,
    jobs: 0.0,
    standing: 0.0,
};

fn rates(revision: Revision) -> RevisionRates {
    RevisionRates {
        revision,
        responses: ResponseRates {
            requests: RATE,
            ..ResponseRates::default()
        },
        latencies: (260..280).map(|bucket| (bucket, 0.2)).collect(),
    }
}

/// Returns a pool for each worker, and a queue for each that sends its results to the second stage.
pub(crate) fn of_agent(workers: &[WorkerStatus]) -> LoadReport {
    let pool = |worker: &WorkerStatus| PoolLoad {
        stage: worker.stage,
        ready: 1,
        cost: Some(COST),
        start_time: Duration::from_secs(5),
        idle_for: Some(Duration::ZERO),
    };
    let senders = workers
        .iter()
        .filter(|worker| worker.stage.stage == StageIndex(0));
    LoadReport {
        queues: senders
            .map(|worker| queue(worker.stage.revision, 1, RATE))
            .collect(),
        pools: workers.iter().map(pool).collect(),
        recent: Some(Recent {
            stages: workers.iter().map(|worker| (worker.stage, WORK)).collect(),
            ..Recent::default()
        }),
        ..LoadReport::default()
    }
}

/// Reports requests for all pipelines, and more for the first `busy` ones. Ends if the sender of `busy` is dropped.
pub(crate) async fn report_as_gateway(
    client: ControlClient,
    topology: watch::Receiver<Arc<Topology>>,
    busy: watch::Receiver<usize>,
) {
    while busy.has_changed().is_ok() {
        let (current, busy) = (topology.borrow().clone(), *busy.borrow());
        let deployments = current.deployments.iter().enumerate();
        let queues = deployments.map(|(number, it)| {
            let rate = if number < busy { 3.0 * RATE } else { RATE };
            queue(it.revision, 0, rate * f64::from(it.spec.stages[0].replicas))
        });
        let load = LoadReport {
            queues: queues.collect(),
            topology_version: current.version,
            recent: Some(Recent {
                revisions: current.deployments.iter().map(|it| rates(it.revision)).collect(),
                ..Recent::default()
            }),
            ..LoadReport::default()
        };
        let report = GatewayReport {
            run: "gateway",
            counts: &[],
            clients: &[],
            linked: None,
            unreachable: &[],
            ends: false,
            load: &load,
            key_uses: &Vec::new(),
            waiting_keys: &[],
            metrics_address: None,
            metrics_use_tls: false,
        };
        client.report_traffic(&report).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
