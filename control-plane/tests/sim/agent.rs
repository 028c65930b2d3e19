//! A simulated agent for real members. All replicas that are placed on its node become ready immediately.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mosec_api::{ControlClient, Heartbeats, Registration};
use mosec_tests::TIMEOUT;
use mosec_types::{Incarnation, NodeId, Topology, WorkerStatus};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::ready::ready_workers;

pub struct Agent {
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Agent {
    /// Starts an agent and waits until its node is registered.
    pub async fn start(client: ControlClient, name: &str) -> Self {
        let agent = Self {
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
        };
        let id = NodeId::new(name).unwrap();
        let mut topology = client.watch_topology(Topology::default(), &agent.tasks, agent.stop.clone());
        let (workers, reported) = watch::channel(Vec::new());
        let heartbeats = Heartbeats {
            metrics_address: None,
            preparations: Default::default(),
            finished_runs: Default::default(),
            stopping_gpus: Default::default(),
            templates: Default::default(),
            peers: None,
            leaves_on_stop: false,
            load: Arc::new(Default::default),
            node: Registration {
                id: id.clone(),
                incarnation: Incarnation(1),
                ended: None,
                address: "host:7443".into(),
                labels: BTreeMap::new(),
                capacity: Default::default(),
            },
            workers: reported,
            interval: Duration::from_secs(1),
            linked: None,
            unreachable: Arc::new(Vec::new),
            log_requests: mpsc::channel(1).0,
            acknowledged: watch::Sender::new(None),
        };
        let stop = agent.stop.clone();
        agent
            .tasks
            .spawn(async move { client.run_heartbeats(heartbeats, stop).await.unwrap() });
        let registered = topology.wait_for(|topology| topology.node(&id).is_some());
        tokio::time::timeout(TIMEOUT, registered)
            .await
            .expect("the agent should be registered")
            .unwrap();
        let stop = agent.stop.clone();
        agent.tasks.spawn(async move {
            tokio::select! {
                () = report_replicas_as_ready(&id, topology, &workers) => {}
                () = stop.cancelled() => {}
            }
        });
        agent
    }

    pub async fn stop(self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

/// Reports all replicas on the node as ready until the topology watch ends.
async fn report_replicas_as_ready(
    id: &NodeId,
    mut topology: watch::Receiver<Arc<Topology>>,
    workers: &watch::Sender<Vec<WorkerStatus>>,
) {
    loop {
        let own_workers = ready_workers(&topology.borrow_and_update()).remove(id);
        workers.send_replace(own_workers.unwrap_or_default());
        if topology.changed().await.is_err() {
            return;
        }
    }
}
