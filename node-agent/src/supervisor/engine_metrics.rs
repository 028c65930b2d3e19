//! Reads the metrics of an engine regularly, so that the metrics page of this process never waits for it.

use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::StatusCode;
use mosec_provision::secrets::Mask;
use mosec_telemetry::{MetricsRegistry, ReplicaMetrics, Source};

use crate::pool::worker::engine::Engine;

const READ_INTERVAL: Duration = Duration::from_secs(5);
const READ_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const MAX_PAGE_BYTES: usize = 2 << 20;

/// Names and values of the labels that identify a replica.
pub(super) type ReplicaLabels = [(&'static str, String); 4];

/// Keeps the current metrics of an engine in `registry` until the future is dropped. Returns if the engine has none.
pub(super) async fn publish_metrics(
    engine: Engine,
    labels: ReplicaLabels,
    registry: MetricsRegistry,
    mask: Mask,
) {
    let mut published = None;
    let mut has_warned = false;
    loop {
        published = match read_metrics(&engine, labels.clone(), mask.clone()).await {
            Ok(Some(metrics)) => Some(registry.include(metrics, published.as_ref())),
            // Further requests would only fill the engine's log.
            Ok(None) => return,
            Err(error) => {
                if !std::mem::replace(&mut has_warned, true) {
                    let [pipeline, revision, stage, replica] = labels.each_ref().map(|(_, value)| value);
                    let error = format!("{error:#}");
                    tracing::warn!(
                        pipeline,
                        revision,
                        stage,
                        replica,
                        error,
                        "cannot read the metrics of an engine"
                    );
                }
                None
            }
        };
        tokio::time::sleep(READ_INTERVAL).await;
    }
}

/// Returns `None` if the engine provides no metrics.
async fn read_metrics(
    engine: &Engine,
    labels: ReplicaLabels,
    mask: Mask,
) -> anyhow::Result<Option<ReplicaMetrics>> {
    let read = async {
        match get(engine, "/metrics").await? {
            // ASGI apps redirect to this path if they mount the app of the Prometheus client.
            (status, _) if status.is_redirection() => get(engine, "/metrics/").await,
            response => Ok(response),
        }
    };
    let response = tokio::time::timeout(READ_TIMEOUT, read).await;
    let (status, page) = response.with_context(|| format!("/metrics took more than {READ_TIMEOUT:?}"))??;
    match status {
        StatusCode::OK => {
            let parse = move || {
                ReplicaMetrics::parse(
                    &String::from_utf8_lossy(&mask.bytes(&page)),
                    Source::Engine,
                    &labels,
                )
            };
            Ok(Some(mosec_tasks::spawn_blocking(parse).await?))
        }
        // llama.cpp responds with 501 unless it was started with `--metrics`.
        StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED | StatusCode::NOT_IMPLEMENTED => Ok(None),
        _ => anyhow::bail!("/metrics responded with status {status}"),
    }
}

async fn get(engine: &Engine, path: &str) -> anyhow::Result<(StatusCode, Bytes)> {
    let (response, _connection) = engine.get(path).await?;
    let status = response.status();
    match Limited::new(response.into_body(), MAX_PAGE_BYTES).collect().await {
        Ok(body) => Ok((status, body.to_bytes())),
        Err(error) => anyhow::bail!("{path} is incomplete or larger than {MAX_PAGE_BYTES} bytes: {error}"),
    }
}
