//! Joins the store when it is first needed, and then owns the tasks that use it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mosec_jobs::Error;
use mosec_types::Topology;
use mosec_types::text::with_causes;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::{bulk, runner, webhooks};
use crate::job_store::{JobStore, script_name};
use crate::shared::Shared;

/// Interval of the check whether another task has applied the first topology.
const TOPOLOGY_CHECK_INTERVAL: Duration = Duration::from_millis(10);
const JOIN_PAUSE: Duration = Duration::from_millis(250);

/// Does the background work from the first use of the store. After `stop`, returns when no job runs here.
pub(crate) async fn run(
    shared: Arc<Shared>,
    mut topology: watch::Receiver<Arc<Topology>>,
    stop: CancellationToken,
) {
    let Some(job_store) = &shared.job_store else {
        return;
    };
    let first_use = async {
        let has_jobs = |topology: &Arc<Topology>| topology.deployments.iter().any(|it| it.spec.has_jobs());
        tokio::select! {
            true = async { topology.wait_for(has_jobs).await.is_ok() } => {}
            () = job_store.opened.notified() => {}
        }
        while !shared.router.has_topology.load(Ordering::Relaxed) {
            sleep(TOPOLOGY_CHECK_INTERVAL).await;
        }
        join(&shared, job_store, &topology).await;
    };
    if stop.run_until_cancelled(first_use).await.is_none() {
        return;
    }
    let store = job_store.open();
    let _tasks = [
        mosec_tasks::spawn(bulk::run(shared.clone(), store.clone())),
        mosec_tasks::spawn(webhooks::run(shared.clone(), store.clone())),
    ]
    .map(AbortOnDropHandle::new);
    tokio::select! {
        () = runner::run(&shared, job_store, topology.clone(), stop) => {}
        never = store.stay_joined(|| service_name(&shared, &topology)) => match never {},
    }
}

async fn join(shared: &Shared, job_store: &JobStore, topology: &watch::Receiver<Arc<Topology>>) {
    let mut refused = None;
    loop {
        let name = service_name(shared, topology);
        // A refusal lasts, because this gateway must not take the jobs while the other service restarts.
        if refused.as_ref() != Some(&name) {
            let Err(error) = job_store.join(&name).await else {
                return;
            };
            job_store.log(&error);
            job_store.report.lock().problem = Some(with_causes(&error));
            shared.metrics.jobs.store_down.set(1);
            refused = matches!(error, Error::OtherService).then_some(name);
        }
        sleep(JOIN_PAUSE).await;
    }
}

fn service_name(shared: &Shared, topology: &watch::Receiver<Arc<Topology>>) -> String {
    let topology = topology.borrow();
    match topology.deployments.first().filter(|_| shared.config.is_script) {
        Some(script) => script_name(&shared.config, &script.spec),
        None => topology
            .history
            .as_ref()
            .map(|history| history.id.into())
            .unwrap_or_default(),
    }
}
