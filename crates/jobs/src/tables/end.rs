//! Ends attempts and jobs, and deletes jobs.

use std::collections::HashMap;

use super::{bodies, kept, space};
use crate::counters::{self, Counter};
use crate::error::Result;
use crate::hold::{Fence, Hold};
use crate::job::{JobOutcome, JobResponse, Retry, Status};
use crate::sql::{Row, SqlValue, Tx, params};

const SELECT: &str =
    "SELECT seq, token, id, route, owner, status, attempt, max_attempts, progress, created, expires,
    webhook, batch, (SELECT size FROM mosec_messages WHERE seq = mosec_jobs.seq),
    CASE lane WHEN 0 THEN custom_id END FROM mosec_jobs WHERE";

/// A job without its message.
#[derive(Clone)]
pub(crate) struct JobRow {
    pub(crate) fence: Fence,
    pub(crate) id: String,
    pub(crate) route: String,
    pub(crate) owner: String,
    pub(crate) status: Status,
    pub(crate) attempt: u32,
    pub(crate) max_attempts: u32,
    pub(crate) progress: Option<i64>,
    pub(crate) created: i64,
    pub(crate) expires: i64,
    pub(crate) webhook: Option<String>,
    pub(crate) batch: Option<String>,
    pub(crate) size: u64,
    /// The IDs of its [`bodies`]. Usually empty.
    pub(crate) files: String,
}

impl JobRow {
    fn read(row: &Row) -> Self {
        Self {
            fence: Fence {
                seq: row.int(0),
                token: row.int(1),
            },
            id: row.text(2),
            route: row.text(3),
            owner: row.text(4),
            status: Status::from_stored(&row.text(5)),
            attempt: row.count(6) as u32,
            max_attempts: row.count(7) as u32,
            progress: row.opt_int(8),
            created: row.int(9),
            expires: row.int(10),
            webhook: row.opt_text(11),
            batch: row.opt_text(12),
            size: row.count(13),
            files: row.text(14),
        }
    }
}

pub(crate) async fn select(tx: &mut Tx, condition: &str, params: Vec<SqlValue>) -> Result<Vec<JobRow>> {
    Ok(tx
        .query(&format!("{SELECT} {condition}"), params)
        .await?
        .iter()
        .map(JobRow::read)
        .collect())
}

/// Like [`select`], for a condition with `{list}`.
pub(crate) async fn select_list(tx: &mut Tx, condition: &str, list: &[SqlValue]) -> Result<Vec<JobRow>> {
    let rows = tx
        .query_list(&format!("{SELECT} {condition}"), params![], list)
        .await?;
    Ok(rows.iter().map(JobRow::read).collect())
}

pub(super) fn seqs<'a>(jobs: impl IntoIterator<Item = &'a JobRow>) -> Vec<SqlValue> {
    jobs.into_iter().map(|job| job.fence.seq.into()).collect()
}

/// How an attempt ended.
pub(crate) enum Release {
    Finish(JobResponse),
    Requeue(Retry),
}

/// Returns for each attempt whether it was the current one. A repeated result changes nothing, and also gets `true`.
pub(crate) async fn release(tx: &mut Tx, attempts: &[&(Hold, Release)]) -> Result<Vec<bool>> {
    let list: Vec<SqlValue> = attempts.iter().map(|(hold, _)| hold.fence().seq.into()).collect();
    let rows = tx
        .query_list(&format!("{SELECT} seq IN {{list}}"), params![], &list)
        .await?;
    let mut jobs: HashMap<_, _> = rows
        .iter()
        .map(JobRow::read)
        .map(|job| (job.fence, job))
        .collect();
    let answers = attempts
        .iter()
        .map(|(hold, _)| jobs.contains_key(&hold.fence()))
        .collect();
    let mut ended = Vec::new();
    let mut returned = Vec::new();
    for (hold, release) in attempts {
        if let Some(job) = jobs
            .remove(&hold.fence())
            .filter(|job| job.status == Status::Running)
        {
            match release {
                Release::Finish(response) if bodies::is_lost(tx, &response.message).await? => {
                    returned.push((job, Retry::Stopped))
                }
                Release::Finish(response) => ended.push((job, JobOutcome::Response(response.clone()))),
                Release::Requeue(retry) => returned.push((job, *retry)),
            }
        }
    }
    // A short job ends before its start is stored.
    store_outcomes(tx, &ended, "started = coalesce(started, $2)").await?;
    requeue(tx, returned).await?;
    Ok(answers)
}

/// Returns running jobs to their places in the queue, or ends those that may not start again.
pub(crate) async fn requeue(tx: &mut Tx, jobs: Vec<(JobRow, Retry)>) -> Result<()> {
    let mut counted = Vec::new();
    let mut refunded = Vec::new();
    let mut exhausted = Vec::new();
    for (job, retry) in jobs {
        match retry {
            _ if !retry.is_allowed(job.attempt, job.max_attempts) => exhausted.push(job),
            Retry::Failed => counted.push(job),
            Retry::NotStarted | Retry::Stopped => refunded.push(job),
        }
    }
    let sql = "UPDATE mosec_jobs SET status = 'queued', attempt = attempt - $1, runner = NULL, token = NULL,
        progress = NULL, started = NULL WHERE seq IN {list}";
    tx.query_list(sql, params![0_i64], &seqs(&counted)).await?;
    tx.query_list(sql, params![1_i64], &seqs(&refunded)).await?;
    end(tx, exhausted, &JobOutcome::Interrupted).await.map(drop)
}

/// Ends unfinished jobs regardless of their attempts, and returns their number.
pub(crate) async fn end(tx: &mut Tx, jobs: Vec<JobRow>, outcome: &JobOutcome) -> Result<usize> {
    let ended: Vec<_> = jobs.into_iter().map(|job| (job, outcome.clone())).collect();
    store_outcomes(tx, &ended, "token = NULL").await?;
    Ok(ended.len())
}

/// `change` is the SQL for a further column, in which `$2` is the time.
async fn store_outcomes(tx: &mut Tx, ended: &[(JobRow, JobOutcome)], change: &str) -> Result<()> {
    let mut messages = Vec::new();
    let mut webhooks = Vec::new();
    let mut by_status: HashMap<Status, Vec<SqlValue>> = HashMap::new();
    for (job, outcome) in ended {
        let (code, message) = outcome.to_stored();
        counters::add(tx, Counter::Unfinished, &job.route, -1);
        counters::add_bytes(tx, &job.owner, message.size() as i64 - job.size as i64);
        if let Some(batch) = &job.batch {
            let counter = match outcome.status() {
                Status::Succeeded => Counter::Succeeded,
                _ => Counter::Failed,
            };
            counters::add(tx, counter, batch, 1);
        }
        if let Some(url) = &job.webhook {
            webhooks.push(params![&job.id, url, outcome.status(), tx.now(), tx.now()]);
        }
        messages.push(params![
            job.fence.seq,
            code,
            message.size(),
            message.head,
            message.body
        ]);
        by_status
            .entry(outcome.status())
            .or_default()
            .push(job.fence.seq.into());
    }
    for (status, list) in by_status {
        let sql = format!(
            "UPDATE mosec_jobs SET status = $1, finished = $2, expires = $2 + keep, runner = NULL, {change}
            WHERE seq IN {{list}}"
        );
        tx.query_list(&sql, params![status, tx.now()], &list).await?;
    }
    for (job, outcome) in ended {
        let result = match outcome {
            JobOutcome::Response(response) => response.message.file_id(),
            _ => None,
        };
        if result.is_some() || !job.files.is_empty() {
            bodies::end(
                tx,
                job.fence.seq,
                &job.files,
                outcome.status(),
                result.unwrap_or_default(),
            )
            .await?;
        }
    }
    let failed = ended
        .iter()
        .filter(|(job, outcome)| job.batch.is_none() && outcome.status() == Status::Failed);
    let mut failed = Vec::from_iter(failed.map(|(job, _)| job));
    if !failed.is_empty() {
        // A job must be able to end even if the disk cannot take a copy of its request.
        let mut room = space::room_for_copies(tx).await?;
        failed.retain(|job| {
            let rest = room.checked_sub(job.size);
            room = rest.unwrap_or(room);
            rest.is_some()
        });
        kept::keep(tx, &seqs(failed)).await?;
    }
    let replace = "INSERT INTO mosec_messages (seq, code, size, head, body) VALUES {rows} ON CONFLICT (seq)
        DO UPDATE SET code = excluded.code, size = excluded.size, head = excluded.head, body = excluded.body";
    tx.query_rows(replace, messages).await?;
    let notify = "INSERT INTO mosec_webhooks (job, url, status, created, due) VALUES {rows}";
    tx.query_rows(notify, webhooks).await.map(drop)
}

/// Deletes finished jobs.
pub(crate) async fn delete(tx: &mut Tx, jobs: &[JobRow]) -> Result<()> {
    for job in jobs {
        counters::add_bytes(tx, &job.owner, -(job.size as i64));
        for id in job.files.split_whitespace() {
            bodies::discard(tx, id).await?;
        }
    }
    let failed = jobs
        .iter()
        .filter(|job| job.batch.is_none() && job.status == Status::Failed);
    let failed = Vec::from_iter(failed.map(|job| SqlValue::from(&job.id)));
    kept::discard(tx, &failed).await?;
    let list = seqs(jobs);
    tx.query_list("DELETE FROM mosec_messages WHERE seq IN {list}", params![], &list)
        .await?;
    tx.query_list("DELETE FROM mosec_jobs WHERE seq IN {list}", params![], &list)
        .await
        .map(drop)
}
