//! Operations on single jobs.

use super::errors::{self, ErrorGroup};
use super::ids::{IdKind, request_id};
use super::messages::{Action, Answer, ListedItem};
use super::selection::{Selection, parse_queue};
use crate::counters::{self, Counter};
use crate::hold::FULL_PROGRESS;
use crate::sql::{Db, Row, SqlValue, Tx, first_int, millis, params};
use crate::tables::bodies::{self, BYTES_OF_JOB};
use crate::tables::end::{self, JobRow};
use crate::tables::find::SHOWN_STATUS;
use crate::tables::{PAGE_BYTES, PAGE_ROWS, kept};
use crate::{EXPIRY, JobOutcome, Result, Status, Store};

/// The most rows that one operation looks at. No index has finished jobs by state, because it would slow down each job.
const WINDOW: i64 = if cfg!(test) { 16 } else { 100_000 };
const NO_REQUEST: &str =
    "its request was not kept, because the store was full or its gateway was older than 0.4";

pub(super) async fn run(store: &Store, selection: &Selection<'_>) -> Result<Answer> {
    let (rows, mut next) = match selection.filter.id {
        Some(_) => {
            let (low, high) = selection.id_range();
            let sql = select("batch IS NULL AND id > $1 AND id < $2");
            (store.db().read(&sql, params![low, high]).await?, None)
        }
        None => scan(store.db(), selection).await?,
    };
    let mut answer = Answer::default();
    let mut bytes = 0;
    for row in &rows {
        if answer.items.len() == selection.limit || (selection.action.is_change() && bytes >= PAGE_BYTES) {
            next = Some(row.int(0) + 1);
            break;
        }
        let item = read(row);
        if selection.contains(&item) {
            bytes += item.bytes;
            answer.items.push(item);
        }
    }
    answer.next = next.map(|seq| seq.to_string());
    if selection.action == Action::Errors {
        answer.errors = answer.items.iter().filter_map(error_of).collect();
    } else if selection.action.is_change() && !answer.items.is_empty() {
        let mut tx = store.db().write().await?;
        tx.expect_bytes(bytes);
        change(&mut tx, selection, &mut answer).await?;
        tx.commit().await?;
        store.wake();
    }
    Ok(answer)
}

/// Returns the next rows that may be selected, and the `seq` below which the search continues.
async fn scan(db: &Db, selection: &Selection<'_>) -> Result<(Vec<Row>, Option<i64>)> {
    let needs_error = selection.action == Action::Errors || selection.filter.error.is_some();
    let states = Status::ALL
        .into_iter()
        .filter(|&state| selection.has_state(state) && (!needs_error || state == Status::Failed));
    let states = Vec::from_iter(states.map(Status::as_str)).join("', '");
    let mut condition =
        format!("seq >= $1 AND seq <= $2 AND {SHOWN_STATUS} IN ('{states}') AND lane = 0 AND created <= $3");
    let below = selection.after.map_or(i64::MAX, |seq| seq.parse().unwrap_or(0));
    let newest = "SELECT seq FROM mosec_jobs WHERE seq < $1 ORDER BY seq DESC LIMIT 1";
    let high = first_int(&db.read(newest, params![below]).await?);
    // The text of an error is compared later, so most rows may be in vain.
    let limit = if selection.filter.error.is_some() {
        PAGE_ROWS
    } else {
        selection.limit
    };
    let mut values = params![high - WINDOW, high, selection.created_until, limit];
    if !selection.has_route(&[], None) {
        let mut places = Vec::new();
        for row in db
            .read(
                "SELECT name FROM mosec_counters WHERE kind = 'tickets'",
                params![],
            )
            .await?
        {
            if parse_queue(&row.text(0))
                .is_some_and(|(pipeline, path)| selection.has_route(&[pipeline], Some(&path)))
            {
                values.push(row.text(0).into());
                places.push(format!("${}", values.len()));
            }
        }
        if places.is_empty() {
            return Ok((Vec::new(), None));
        }
        condition += &format!(" AND route IN ({})", places.join(","));
    }
    let rows = db
        .read(
            &select(&format!("{condition} ORDER BY seq DESC LIMIT $4")),
            values,
        )
        .await?;
    let next = rows.get(limit - 1).map_or(high - WINDOW, |last| last.int(0));
    Ok((rows, (next > 1).then_some(next)))
}

fn select(condition: &str) -> String {
    let message = "FROM mosec_messages WHERE seq = job.seq";
    format!(
        "SELECT seq, id, route, {SHOWN_STATUS}, attempt, progress, created, started, finished, expires,
            (SELECT size {message}), (SELECT bytes FROM mosec_files WHERE id = job.id), (SELECT code {message}),
            CASE status WHEN 'failed' THEN (SELECT substr(body, 1, 4096) {message}) END,
            CASE status WHEN 'failed' THEN (SELECT substr(head, 1, 1024) {message}) END, {BYTES_OF_JOB}
        FROM mosec_jobs AS job WHERE {condition}"
    )
}

fn read(row: &Row) -> ListedItem {
    let (pipeline, route) = parse_queue(&row.text(2)).unzip();
    let state = Status::from_stored(&row.text(3));
    let outcome = JobOutcome::from_stored(row.int(12), row.bytes(14), row.bytes(13));
    ListedItem {
        id: row.text(1),
        state: Some(state),
        pipelines: Vec::from_iter(pipeline),
        route,
        bytes: row.count(10) + row.count(11) + row.count(15),
        attempt: Some(row.count(4)),
        progress: row
            .opt_int(5)
            .filter(|_| !state.is_final())
            .map(|progress| progress as f64 / FULL_PROGRESS),
        error: (state == Status::Failed).then(|| errors::of_job(&outcome)),
        request_id: request_id(&row.text(1)).map(|id| id.to_hex()),
        created_unix_ms: row.int(6),
        started_unix_ms: row.opt_int(7),
        finished_unix_ms: row.opt_int(8),
        expires_unix_ms: row.int(9),
        ..ListedItem::default()
    }
}

fn error_of(job: &ListedItem) -> Option<ErrorGroup> {
    Some(ErrorGroup {
        error: job.error.clone()?,
        kind: IdKind::Job,
        count: 1,
        example: job.id.clone(),
    })
}

/// Takes the items out of the answer. Reads them again, because they were found without the lock.
async fn change(tx: &mut Tx, selection: &Selection<'_>, answer: &mut Answer) -> Result<()> {
    let ids = Vec::from_iter(answer.items.drain(..).map(|item| SqlValue::from(item.id)));
    let mut jobs = end::select_list(tx, "batch IS NULL AND id IN {list}", &ids).await?;
    jobs.retain(|job| {
        let refusal = selection.refusal(job.status, job.max_attempts > 1);
        refusal.inspect(|reason| answer.skip(reason, 1)).is_none()
    });
    let mut changed = jobs.len();
    match selection.action {
        Action::Cancel => changed = end::end(tx, jobs, &JobOutcome::Cancelled).await?,
        Action::Delete => end::delete(tx, &jobs).await?,
        _ => {
            changed = retry(tx, &jobs).await?;
            answer.skip(NO_REQUEST, jobs.len() - changed);
        }
    }
    answer.changed = changed as u64;
    Ok(())
}

/// Returns failed jobs to their former places in the queue, and counts those for which that is possible.
async fn retry(tx: &mut Tx, jobs: &[JobRow]) -> Result<usize> {
    let mut ids = Vec::new();
    for job in jobs {
        if bodies::can_retry(tx, &job.files).await? {
            ids.push(SqlValue::from(&job.id));
        }
    }
    let ids = kept::restore(tx, &ids).await?;
    let sql =
        "UPDATE mosec_jobs SET status = 'queued', attempt = 0, token = NULL, progress = NULL, started = NULL,
        finished = NULL, expires = $1 WHERE batch IS NULL AND id IN {list} RETURNING route, seq, custom_id";
    for row in tx
        .query_list(sql, params![tx.now() + millis(EXPIRY)], &ids)
        .await?
    {
        counters::add(tx, Counter::Unfinished, &row.text(0), 1);
        if let Some(files) = row.opt_text(2) {
            bodies::retry(tx, row.int(1), &files).await?;
        }
    }
    // A job has at most one notification, and this one is outdated.
    tx.query_list("DELETE FROM mosec_webhooks WHERE job IN {list}", params![], &ids)
        .await?;
    Ok(ids.len())
}
