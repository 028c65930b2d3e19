//! The hidden files with the large requests and results of single jobs (ADR 87).
//!
//! The column `custom_id`, which only lines need, has the ID of the job's request, a space, and that of its result. Each file
//! expires soon after its job, because gateways of 0.3.0 end and delete jobs without their files.

use super::FILE_ROW_BYTES;
use crate::counters;
use crate::error::Result;
use crate::job::{Message, Status};
use crate::sql::{Row, Tx, params};

pub(crate) const PREFIX: &str = "body-";
/// Time by which a file outlasts its job, because jobs are deleted in pages, and files one by one.
pub(super) const MARGIN_MS: i64 = 600_000;

/// Returns whether the file of a message has been deleted, because the store was unavailable before a job got it.
pub(super) async fn is_lost(tx: &mut Tx, message: &Message) -> Result<bool> {
    match message.file_id() {
        Some(id) => Ok(!exists(tx, id).await?),
        None => Ok(false),
    }
}

/// Lets a file last as long as the job `seq` can.
pub(super) async fn attach(tx: &mut Tx, id: &str, seq: i64, purpose: &str) -> Result<()> {
    let sql = "UPDATE mosec_files SET purpose = $3, expires = $4 + (SELECT coalesce(job.finished, job.expires) + keep
        FROM mosec_jobs AS job WHERE seq = $2) WHERE id = $1 AND expires > 0";
    tx.query(sql, params![id, seq, purpose, MARGIN_MS])
        .await
        .map(drop)
}

/// Gives a job that has just ended its result. Only a failed job keeps its request.
pub(super) async fn end(tx: &mut Tx, seq: i64, files: &str, status: Status, result: &str) -> Result<()> {
    let (request, _) = split(files);
    match status {
        Status::Failed => attach(tx, request, seq, "spare").await?,
        _ => discard(tx, request).await?,
    }
    attach(tx, result, seq, "job").await?;
    let sql = "UPDATE mosec_jobs SET custom_id = $2 WHERE seq = $1";
    tx.query(sql, params![seq, format!("{request} {result}")])
        .await
        .map(drop)
}

/// Returns false if the request of a failed job has made room for new work.
pub(crate) async fn can_retry(tx: &mut Tx, files: &str) -> Result<bool> {
    let (request, _) = split(files);
    Ok(request.is_empty() || exists(tx, request).await?)
}

/// Updates the files of a failed job that has returned to its queue.
pub(crate) async fn retry(tx: &mut Tx, seq: i64, files: &str) -> Result<()> {
    let (request, result) = split(files);
    attach(tx, request, seq, "job").await?;
    discard(tx, result).await
}

/// The size of the files of a job, whose IDs have 48 characters.
pub(crate) const BYTES_OF_JOB: &str =
    "CASE WHEN custom_id IS NOT NULL THEN (SELECT CAST(sum(bytes) AS BIGINT)
    FROM mosec_files WHERE id IN (substr(custom_id, 1, 48), substr(custom_id, length(custom_id) - 47))) END";

/// Returns the ID and size of the oldest requests of failed jobs of `owner`, or of all if it is empty.
pub(super) async fn spare(tx: &mut Tx, owner: &str) -> Result<Vec<Row>> {
    let sql =
        "SELECT id, bytes FROM mosec_files WHERE id > 'b' AND id < 'c' AND purpose = 'spare' AND expires <> 0
        AND $1 IN (owner, '') ORDER BY id LIMIT 500";
    tx.query(sql, params![owner]).await
}

/// Hides any file and frees its quota. The cleanup removes its rows.
pub(crate) async fn discard(tx: &mut Tx, id: &str) -> Result<()> {
    let sql = "SELECT owner, bytes FROM mosec_files WHERE id = $1 AND expires > 0";
    if let Some(row) = tx.query(sql, params![id]).await?.pop() {
        counters::add_bytes(tx, &row.text(0), -row.int(1) - FILE_ROW_BYTES);
        let sql = "UPDATE mosec_files SET is_visible = 0, bytes = 0, expires = 0 WHERE id = $1";
        tx.query(sql, params![id]).await?;
    }
    Ok(())
}

async fn exists(tx: &mut Tx, id: &str) -> Result<bool> {
    let sql = "SELECT id FROM mosec_files WHERE id = $1 AND expires > 0";
    Ok(!tx.query(sql, params![id]).await?.is_empty())
}

fn split(files: &str) -> (&str, &str) {
    files.split_once(' ').unwrap_or((files, ""))
}
