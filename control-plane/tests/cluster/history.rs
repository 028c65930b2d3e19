//! Test of accepting a new history after a control plane has lost its disks.

use std::sync::Arc;

use mosec_types::topology::{Deployment, Phase};
use mosec_types::{ClusterHistory, HistoryId, Revision, Topology};

use crate::harness::{Cluster, Watch, pipeline, wait_for};

/// Enough pipelines that the call is still in progress when the client disconnects. Each one needs a log entry.
const PIPELINES: u64 = 300;

#[tokio::test(flavor = "multi_thread")]
async fn a_new_history_is_accepted_even_if_the_client_disconnects() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client(&[1]);
    let running = (1..=PIPELINES).map(|number| {
        let spec = Arc::new(pipeline(&format!("p{number}"), 1));
        Deployment::new(Revision(number), spec, Phase::Serving, Vec::new())
    });
    let former = HistoryId::new(1).unwrap();
    let initial = Topology {
        version: 500,
        history: Some(ClusterHistory::new(former)),
        keys: Default::default(),
        trust: Default::default(),
        nodes: Vec::new(),
        deployments: running.collect(),
    };
    let mut watch = Watch::start(&client, initial);
    wait_for("the report of the running pipelines", || async {
        let status = client.status().await.ok()?;
        status
            .former
            .iter()
            .any(|former| !former.pipelines.is_empty())
            .then_some(())
    })
    .await;

    let started = wait_for("the first revision", || async {
        let status = client.status().await.ok()?;
        (!status.deployments.is_empty()).then_some(())
    });
    tokio::select! {
        accepted = client.accept_history(None) => drop(accepted.unwrap()),
        () = started => {}
    }
    let is_accepted = |topology: &Topology| {
        let history = topology.history.as_ref();
        history.is_some_and(|history| history.id != former)
    };
    let topology = watch.wait_for_topology("the accepted history", is_accepted).await;
    assert_eq!(topology.deployments.len() as u64, PIPELINES);
}
