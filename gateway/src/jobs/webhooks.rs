//! Calls the webhooks of finished jobs and batches. Each entry of `--webhooks` has its own connections, so it cannot
//! delay another.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use hyper::header::{CONTENT_TYPE, HeaderValue, USER_AGENT};
use hyper::{HeaderMap, Request, StatusCode};
use mosec_jobs::{Store, Webhook};
use mosec_telemetry::{Throttle, now_unix_ms};
use mosec_tls::http::{Client, SendError, Trust};
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::failure;
use crate::http::errors::ErrorFormat;
use crate::http::response::HttpResponse;
use crate::options::webhooks::find_receiver;
use crate::shared::Shared;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
pub(super) const HEADER: &str = "mosec-webhook";
const PAGE: usize = 256;
/// Limit for the wait for a connection, and again for the call. The store repeats a webhook after 30 s.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Limits for each receiver. Further calls return to the store.
const MAX_CONNECTIONS: usize = 32;
const MAX_CALLS: usize = 4096;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A client that names a webhook wants a job, even without the preference.
pub(super) fn named_in(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers.get(HEADER).filter(|url| !url.is_empty())
}

pub(super) fn allowed_url(shared: &Shared, headers: &HeaderMap) -> Result<Option<String>, NotAllowed> {
    match named_in(headers).map(|url| String::from_utf8_lossy(url.as_bytes()).into_owned()) {
        Some(url) if find_receiver(&shared.config.http.jobs.webhooks, &url).is_none() => Err(NotAllowed(url)),
        url => Ok(url),
    }
}

pub(super) struct NotAllowed(String);

impl NotAllowed {
    pub(super) fn to_response(&self, format: ErrorFormat) -> HttpResponse {
        let url = &self.0;
        let text = format!(
            "the webhook {url:?} is not allowed: use a URL of the server's --webhooks, or a path below it"
        );
        failure::respond(StatusCode::BAD_REQUEST, "webhook_not_allowed", text, format)
    }
}

pub(super) async fn run(shared: Arc<Shared>, store: Store) {
    let allowed = &shared.config.http.jobs.webhooks;
    if allowed.iter().all(|list| list.is_empty()) {
        return;
    }
    let client = match create_client().await {
        Ok(client) => client,
        Err(error) => return tracing::error!(error = format!("{error:#}"), "cannot call webhooks"),
    };
    let mut senders = HashMap::new();
    let mut calls = JoinSet::new();
    loop {
        store.wait_while_idle().await;
        let due = store.due_webhooks(PAGE).await;
        let due = due
            .inspect_err(|error| failure::log(&shared, error))
            .unwrap_or_default();
        let has_more = due.len() == PAGE;
        for webhook in due {
            // The list may have changed since the submission.
            let receiver = find_receiver(allowed, &webhook.url);
            let new = || Arc::new(Sender::new(client.clone(), receiver.map(|it| it.origin.clone())));
            let sender = senders.entry(receiver).or_insert_with(new).clone();
            calls.spawn(sender.deliver(shared.clone(), store.clone(), webhook));
        }
        if !has_more {
            mosec_tasks::tick(POLL_INTERVAL).await;
        }
        while calls.try_join_next().is_some() {}
    }
}

async fn create_client() -> anyhow::Result<Client> {
    Ok(mosec_tasks::spawn_blocking(|| Client::new(&Trust::System)).await??)
}

/// Calls the webhooks of one receiver.
struct Sender {
    client: Client,
    /// `None` for URLs that are not allowed. Logs omit the rest of a URL, because it may have a token.
    origin: Option<String>,
    calls: Semaphore,
    connections: Semaphore,
    warnings: Throttle,
}

impl Sender {
    fn new(client: Client, origin: Option<String>) -> Self {
        Self {
            client,
            origin,
            calls: Semaphore::new(MAX_CALLS),
            connections: Semaphore::new(MAX_CONNECTIONS),
            warnings: Throttle::new(WARNING_INTERVAL),
        }
    }

    async fn deliver(self: Arc<Self>, shared: Arc<Shared>, store: Store, webhook: Webhook) {
        let result = self.post(&shared, &webhook).await;
        if let Err(error) = &result
            && self.warnings.is_due(Instant::now())
        {
            let error = format!("{error:#}");
            tracing::warn!(
                job_id = webhook.job,
                receiver = self.origin,
                error,
                "a webhook failed"
            );
        }
        let label = if result.is_ok() { "delivered" } else { "failed" };
        shared.metrics.jobs.webhooks.with_label_values(&[label]).inc();
        if let Err(error) = store.webhook_done(&webhook, result.is_ok()).await {
            failure::log(&shared, &error);
        }
    }

    async fn post(&self, shared: &Shared, webhook: &Webhook) -> anyhow::Result<()> {
        const BUSY: &str = "the receiver has not responded to earlier calls";
        ensure!(
            self.origin.is_some(),
            "--webhooks of this gateway does not allow its URL"
        );
        let _call = self.calls.try_acquire().ok().context(BUSY)?;
        let _connection = timeout(TIMEOUT, self.connections.acquire())
            .await
            .ok()
            .context(BUSY)??;
        let body = payload(webhook);
        let id = format!("{}_{}", webhook.job, webhook.created);
        let time = now_unix_ms() / 1000;
        let mut request = Request::post(&webhook.url)
            .header(CONTENT_TYPE, "application/json")
            .header(USER_AGENT, concat!("mosec/", env!("CARGO_PKG_VERSION")))
            .header("webhook-id", &id)
            .header("webhook-timestamp", time);
        if let Some(store) = &shared.job_store
            && let Some(signatures) = store
                .webhook_secrets
                .sign(&webhook.url, &format!("{id}.{time}.{body}"))
        {
            request = request.header("webhook-signature", signatures);
        }
        let request = request.body(body.into())?;
        let response = timeout(TIMEOUT, self.client.send(request)).await.ok();
        let status = response
            .with_context(|| format!("no response within {TIMEOUT:?}"))?
            .map_err(explain)?
            .status();
        ensure!(status.is_success(), "the receiver responded with {status}");
        Ok(())
    }
}

fn payload(webhook: &Webhook) -> String {
    let Webhook { job, status, .. } = webhook;
    let mut body = json!({"id": job, "status": status});
    // Receivers that were written for OpenAI's batches read these fields.
    if webhook.is_batch {
        body["object"] = "event".into();
        body["type"] = format!("batch.{status}").into();
        body["created_at"] = (webhook.created / 1000).into();
        body["data"] = json!({"id": job});
    }
    body.to_string()
}

fn explain(error: SendError) -> anyhow::Error {
    let error = anyhow::Error::from(error);
    // The type of this cause is hidden in two layers of `io::Error`.
    if error.root_cause().to_string().contains("UnknownIssuer") {
        return error
            .context("its certificate is not trusted: add its authority to the gateway's SSL_CERT_FILE");
    }
    error
}
