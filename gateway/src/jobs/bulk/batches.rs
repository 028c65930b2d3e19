//! Describes and cancels batches.

use mosec_jobs::bulk::{BulkBatch, Ending};
use serde_json::{Value, json};

use super::call::{BulkError, BulkRequest, BulkResult, respond};

pub(super) async fn retrieve(call: &BulkRequest<'_>, id: &str) -> BulkResult {
    let batch = call.store.batch(id, &call.owner).await?;
    Ok(respond(&describe(&batch.ok_or(BulkError::UnknownBatch)?)))
}

/// A finished batch is returned unchanged, so that a repeated or late request is no error.
pub(super) async fn cancel(call: &BulkRequest<'_>, id: &str) -> BulkResult {
    let batch = call.store.stop_batch(id, &call.owner, &Ending::Cancelled).await?;
    Ok(respond(&describe(&batch.ok_or(BulkError::UnknownBatch)?)))
}

pub(super) fn describe(batch: &BulkBatch) -> Value {
    let status = batch.status();
    let seconds = |time: Option<i64>| time.map(|ms| ms / 1000);
    let finished_as = |name| seconds(batch.finished.filter(|_| status == name));
    let [output_file, error_file] = batch.visible_files();
    let errors = match &batch.ending {
        Some(Ending::Failed(problems)) => json!({"object": "list", "data": problems}),
        _ => Value::Null,
    };
    json!({
        "id": batch.id,
        "object": "batch",
        "status": status,
        "endpoint": batch.request.endpoint,
        "completion_window": batch.request.completion_window,
        "metadata": batch.request.metadata,
        "input_file_id": batch.request.input_file,
        "output_file_id": output_file,
        "error_file_id": error_file,
        "errors": errors,
        "request_counts": {"total": batch.total(), "completed": batch.succeeded, "failed": batch.failed},
        "created_at": batch.created / 1000,
        "expires_at": batch.expires / 1000,
        "in_progress_at": seconds(batch.started),
        "finalizing_at": finished_as("completed"),
        "completed_at": finished_as("completed"),
        "failed_at": finished_as("failed"),
        "expired_at": finished_as("expired"),
        "cancelling_at": seconds(batch.stopped.filter(|_| batch.ending == Some(Ending::Cancelled))),
        "cancelled_at": finished_as("cancelled"),
    })
}
