//! Reads jobs and backlogs.

use crate::error::Result;
use crate::hold::FULL_PROGRESS;
use crate::job::{FILE_CODE, Job, JobOutcome, RouteBacklog, Status, time_between};
use crate::sql::{Db, Row, params};

/// Selects the single job with the ID `$1`, if the owner `$2` may see it.
pub(crate) const OWNED: &str = "batch IS NULL AND id = $1 AND owner IN ('', $2)";
/// For its client, a claimed job is queued until a worker begins it.
pub(crate) const SHOWN_STATUS: &str =
    "CASE WHEN status = 'running' AND started IS NULL THEN 'queued' ELSE status END";
/// Positions below this are counted. Further back, the difference of the tickets is added.
const COUNTED_POSITIONS: u32 = 200;

pub(crate) async fn job(db: &Db, id: &str, owner: &str) -> Result<Option<Job>> {
    Ok(db
        .read(&select_jobs(OWNED), params![id, owner])
        .await?
        .first()
        .map(read_job))
}

pub(super) fn select_position(route: &str, ticket: &str) -> String {
    format!(
        "SELECT CASE WHEN count(*) < {COUNTED_POSITIONS} THEN count(*) ELSE {ticket} - max(ticket) + count(*) - 1 END
            + (SELECT count(*) FROM mosec_jobs WHERE status = 'running' AND route = {route} AND lane = 0
                AND started IS NULL AND ticket < {ticket})
        FROM (SELECT ticket FROM mosec_jobs WHERE status = 'queued' AND route = {route} AND lane = 0
            AND ticket < {ticket} ORDER BY ticket LIMIT {COUNTED_POSITIONS}) AS ahead"
    )
}

pub(super) fn select_jobs(condition: &str) -> String {
    let position = select_position("job.route", "job.ticket");
    format!(
        "SELECT id, route, {SHOWN_STATUS}, CASE {SHOWN_STATUS} WHEN 'queued' THEN ({position}) END, progress, attempt,
            (SELECT code FROM mosec_messages WHERE seq = job.seq), created, started, finished, expires,
            coalesce(idempotency_key, id), content_hash
        FROM mosec_jobs AS job WHERE {condition}"
    )
}

pub(super) fn read_job(row: &Row) -> Job {
    Job {
        id: row.text(0),
        route: row.text(1),
        status: Status::from_stored(&row.text(2)),
        position: row.opt_int(3).map(i64::unsigned_abs),
        progress: row.opt_int(4).map(|progress| progress as f64 / FULL_PROGRESS),
        attempt: row.count(5) as u32,
        code: row.opt_int(6).and_then(|code| (code % FILE_CODE).try_into().ok()),
        created: row.int(7),
        started: row.opt_int(8),
        finished: row.opt_int(9),
        expires: row.int(10),
    }
}

pub(crate) async fn status_and_size(db: &Db, id: &str, owner: &str) -> Result<Option<(Status, u64)>> {
    let sql =
        format!("SELECT {SHOWN_STATUS}, size FROM mosec_jobs JOIN mosec_messages USING (seq) WHERE {OWNED}");
    let row = db.read(&sql, params![id, owner]).await?.pop();
    Ok(row.map(|row| (Status::from_stored(&row.text(0)), row.count(1))))
}

pub(crate) async fn outcome(db: &Db, id: &str, owner: &str, bytes: u64) -> Result<Option<JobOutcome>> {
    let sql = format!(
        "SELECT code, head, body FROM mosec_jobs JOIN mosec_messages USING (seq) WHERE {OWNED} AND code IS NOT NULL"
    );
    let row = db.read_large(&sql, params![id, owner], bytes).await?.pop();
    Ok(row.map(|row| JobOutcome::from_stored(row.int(0), row.bytes(1), row.bytes(2))))
}

/// Leaves out a route whose lines all wait behind those of other routes, because it must not keep their GPU.
pub(crate) async fn backlog(db: &Db) -> Result<Vec<RouteBacklog>> {
    let sql = "SELECT name, value,
        (SELECT count(*) FROM mosec_jobs WHERE status = 'running' AND route = name),
        (SELECT min(created) FROM mosec_jobs WHERE status = 'running' AND route = name),
        (SELECT created FROM mosec_jobs WHERE status = 'queued' AND route = name AND lane = 0 ORDER BY ticket LIMIT 1),
        (SELECT created FROM mosec_jobs WHERE status = 'queued' AND route = name AND lane = 1 ORDER BY ticket LIMIT 1)
        FROM mosec_counters WHERE kind = 'unfinished' ORDER BY name";
    let rows = db.read(sql, params![]).await?;
    if rows.is_empty() {
        return Ok(Vec::new());
    }
    let now = db.now().await?;
    let backlogs = rows.iter().filter_map(|row| {
        let oldest = (3..6).filter_map(|column| row.opt_int(column)).min()?;
        Some(RouteBacklog {
            route: row.text(0),
            queued: row.count(1).saturating_sub(row.count(2)),
            running: row.count(2),
            oldest: time_between(oldest, now),
        })
    });
    Ok(backlogs.collect())
}
