//! Checks the settings of a new batch, and creates it.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::http::request::Parts;
use mosec_jobs::bulk::{BatchRequest, Routes};
use mosec_types::units;
use serde::Deserialize;
use serde_json::Value;

use super::call::{BulkError, BulkRequest, BulkResult, respond};
use super::{batches, files};
use crate::http::hint;
use crate::jobs::{template, webhooks};
use crate::request::host;
use crate::request::inbound::Inbound;
use crate::request::receive::read_early;

/// Room for the largest `metadata` of OpenAI's API.
const MAX_BODY_BYTES: usize = 64 << 10;
const MAX_ENDPOINT_BYTES: usize = 1024;
const MAX_WINDOW: Duration = Duration::from_secs(7 * 86_400);
const NO_CALL: &str =
    "the webhook will not be called: use a URL of the server's --webhooks, or a path below it";

#[derive(Deserialize)]
#[serde(expecting = "an object with input_file_id and endpoint")]
struct BulkSettings {
    input_file_id: String,
    endpoint: String,
    completion_window: Option<String>,
    metadata: Option<BTreeMap<String, String>>,
    output_expires_after: Option<Value>,
}

pub(super) async fn create(call: &BulkRequest<'_>, request: &mut Inbound) -> BulkResult {
    let _permit = call.caller.admit(call.shared).await?;
    let body = read_early(call.shared, request, MAX_BODY_BYTES).await?;
    let settings: BulkSettings = serde_json::from_str(&mosec_files::text::decode_lossy(&body))
        .map_err(|error| BulkError::Invalid(format!("cannot read the JSON of the batch: {error}")))?;
    host::mark(call.shared, &call.shared.router.routes.load(), request);
    let routes = find_routes(call, &settings.endpoint, &request.head)?;
    let completion_window = settings.completion_window.unwrap_or_else(|| "24h".into());
    let seconds = settings
        .output_expires_after
        .map(|after| after["seconds"].to_string());
    let idempotency_key = request.head.headers.get("idempotency-key").map(hex::encode);
    let webhook = webhooks::allowed_url(call.shared, &request.head.headers);
    // Release 0.3.0 accepts a batch with any value of this header.
    let ignores_webhook = webhook.is_err();
    let batch = BatchRequest {
        input_file: settings.input_file_id,
        endpoint: settings.endpoint,
        window_ms: parse_window(&completion_window)?.as_millis() as i64,
        completion_window,
        keep_ms: files::keep("output_expires_after", seconds)?.as_millis() as i64,
        metadata: settings.metadata,
        heads: idempotency_key.is_none().then(|| routes.hash_of_heads()),
        idempotency_key,
        retry_of: None,
        webhook: webhook.unwrap_or_default(),
    };
    let batch = call.store.create_batch(&call.owner, &batch, &routes).await?;
    let mut response = respond(&batches::describe(&batch.ok_or(BulkError::UnknownFile)?));
    if ignores_webhook {
        let problem = "the webhook of a batch is not allowed";
        call.shared
            .failure_log
            .write_hint(problem, request.head.uri.path(), NO_CALL);
        hint::add(&mut response, NO_CALL);
    }
    Ok(response)
}

fn find_routes(call: &BulkRequest<'_>, endpoint: &str, head: &Parts) -> Result<Routes, BulkError> {
    let routes = template::for_batch(call.shared, &call.caller, endpoint, head)
        .filter(|_| endpoint.len() <= MAX_ENDPOINT_BYTES);
    if routes.is_none() && template::needs_key(call.shared, endpoint) {
        call.caller.require_key()?;
    }
    routes.ok_or_else(|| {
        let remedy = "check the path, that its route has `jobs`, and that your API key may use it";
        BulkError::Invalid(format!("the endpoint {endpoint:?} takes no batches: {remedy}"))
    })
}

fn parse_window(text: &str) -> Result<Duration, BulkError> {
    let window = units::parse_duration(text)
        .ok()
        .filter(|window| !window.is_zero() && *window <= MAX_WINDOW);
    window.ok_or_else(|| {
        BulkError::Invalid(format!(
            "completion_window is {text:?}: use a time such as 24h, up to 168h"
        ))
    })
}
