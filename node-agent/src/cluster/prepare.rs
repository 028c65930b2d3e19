//! Gets the code, packages, image and model files of a stage while another pipeline still uses its resources (ADR 57).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use mosec_api::Preparations;
use mosec_provision::code;
use mosec_provision::code::PreparedCode;
use mosec_provision::model_files::{Access, View};
use mosec_types::worker::trim_error;
use mosec_types::{PipelineSpec, ReplicaId, StageKey, Topology};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::agent::Agent;
use crate::supervisor::image_to_provide;

/// Failures in a row after which the leader learns of the error, as for the start of a replica.
const MAX_FAILURES: u32 = 3;
/// Pauses between attempts, before and after that.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];

/// Prepares the stages that the leader asks for, until this future is dropped.
pub(super) async fn prepare_stages(
    agent: Agent,
    topology: watch::Receiver<Arc<Topology>>,
    preparations: Preparations,
) {
    let mut requests = preparations.wanted.subscribe();
    let mut tasks = HashMap::new();
    // Each heartbeat repeats the request, so a revision that this node does not know yet is not lost.
    while requests.changed().await.is_ok() {
        let wanted = requests.borrow_and_update().clone();
        tasks.retain(|key, _| wanted.contains(key));
        preparations
            .results
            .send_modify(|results| results.retain(|key, _| wanted.contains(key)));
        preparations
            .downloads
            .send_modify(|downloads| downloads.retain(|key, _| wanted.contains(key)));
        for key in wanted {
            if let Some(deployment) = topology.borrow().deployment(key.revision) {
                let task =
                    || keep_prepared(agent.clone(), deployment.spec.clone(), key, preparations.clone());
                tasks
                    .entry(key)
                    .or_insert_with(|| AbortOnDropHandle::new(mosec_tasks::spawn(task())));
            }
        }
    }
}

/// Prepares a stage, and keeps its files in the caches until this future is dropped.
async fn keep_prepared(agent: Agent, spec: Arc<PipelineSpec>, key: StageKey, preparations: Preparations) {
    let report = |result| {
        preparations
            .results
            .send_modify(|results| drop(results.insert(key, result)))
    };
    tracing::info!(pipeline = %spec.name, stage = %key, "preparing a stage that waits for resources");
    for attempt in 1.. {
        match prepare(&agent, &spec, key, &preparations).await {
            Ok(_files) => {
                report(Ok(()));
                return std::future::pending().await;
            }
            Err(error) if attempt >= MAX_FAILURES => report(Err(trim_error(&error.to_string()))),
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_PAUSES[usize::from(attempt >= MAX_FAILURES)]).await;
    }
}

async fn prepare(
    agent: &Agent,
    spec: &PipelineSpec,
    key: StageKey,
    preparations: &Preparations,
) -> anyhow::Result<(PreparedCode, Option<Arc<View>>)> {
    let stage = spec.stage(key.stage).context("the stage is unknown")?;
    let store = agent
        .secrets
        .as_ref()
        .context("this agent has no source for secrets")?;
    let secrets = store.fetch(spec, key).await?;
    let show = |progress| {
        preparations
            .downloads
            .send_modify(|downloads| drop(downloads.insert(key, progress)));
    };
    let code = match stage.image() {
        Some(image) => {
            let (user, progress) = ((&spec.name, key.revision), watch::Sender::default());
            show(progress.subscribe());
            agent
                .containers()?
                .provide(&image_to_provide(image, stage), user, &secrets, &progress)
                .await?;
            PreparedCode::without_source()
        }
        None => code::prepare(agent.code.as_ref(), spec, &agent.config.python, &secrets).await?,
    };
    let Some(models) = agent.models.as_ref().filter(|_| !stage.model_files.is_empty()) else {
        return Ok((code, None));
    };
    let access = Access::of(&spec.name, stage, ReplicaId(1), &secrets);
    let (download, progress) = models.prepare(&spec.name, key.revision, stage, access, false);
    show(progress);
    Ok((code, Some(download.await.map_err(anyhow::Error::msg)?)))
}
