//! Takes jobs from the front of a queue.

use std::collections::HashMap;

use tokio::time::Instant;

use super::end::{self, JobRow};
use super::{PAGE_ROWS, limit_bytes};
use crate::error::Result;
use crate::hold::{Claim, Fence, Hold};
use crate::job::{JobOutcome, Message, OtherRunners, time_between};
use crate::sql::{Db, SqlValue, Tx, first_int, millis, params};

/// The jobs of a gateway that has been silent for this many milliseconds do not hold back others.
const SILENT: i64 = 5000;

pub(crate) struct ClaimRequest {
    pub(crate) route: String,
    pub(crate) most: usize,
    pub(crate) most_lines: usize,
    pub(crate) max_running: usize,
    pub(crate) paused: Vec<String>,
}

/// Returns the first queued jobs, up to a page, without those of the `paused` batches and owners.
pub(crate) async fn front(tx: &mut Tx, route: &str, most: usize, paused: &[String]) -> Result<Vec<JobRow>> {
    let mut params = params![route, most.min(PAGE_ROWS)];
    params.extend(paused.iter().map(SqlValue::from));
    let is_other = |at| format!(" AND coalesce(batch, '') <> ${at} AND owner <> ${at}");
    let others = Vec::from_iter((3..=params.len()).map(is_other)).concat();
    let condition = format!("status = 'queued' AND route = $1{others} ORDER BY lane, ticket LIMIT $2");
    let mut jobs = end::select(tx, &condition, params).await?;
    tx.expect_bytes(limit_bytes(&mut jobs, |job| job.size));
    Ok(jobs)
}

/// Leaves large requests to [`read_requests`].
pub(crate) async fn claim(db: &Db, tx: &mut Tx, runner: i64, demand: &ClaimRequest) -> Result<Vec<Claim>> {
    let now = tx.now();
    let running = "SELECT count(*) FROM mosec_jobs WHERE status = 'running' AND route = $1
        AND (runner = $2 OR runner IN (SELECT id FROM mosec_runners WHERE renewed > $3))";
    let running = match demand.max_running {
        usize::MAX => 0,
        _ => first_int(
            &tx.query(running, params![&demand.route, runner, now - SILENT])
                .await?,
        ),
    };
    let most = demand
        .most
        .min(demand.max_running.saturating_sub(running as usize));
    let front = front(tx, &demand.route, most, &demand.paused).await?;
    let (mut jobs, expired): (Vec<_>, _) = front.into_iter().partition(|job| job.expires > now);
    end::end(tx, expired, &JobOutcome::Expired).await?;
    let singles = jobs.partition_point(|job| job.batch.is_none());
    jobs.truncate(singles.saturating_add(demand.most_lines));

    let token = rand::random_range(1..i64::MAX);
    let list = end::seqs(&jobs);
    let start = "UPDATE mosec_jobs SET status = 'running', attempt = attempt + 1, runner = $1, token = $2
        WHERE seq IN {list}";
    tx.query_list(start, params![runner, token], &list).await?;
    let is_large = db.is_large(jobs.iter().map(|job| job.size).sum());
    let rows = tx
        .query_list(
            "SELECT seq, head, body FROM mosec_messages WHERE seq IN {list}",
            params![],
            if is_large { &[] } else { &list },
        )
        .await?;
    let mut requests: HashMap<_, _> = rows
        .iter()
        .map(|row| {
            (
                row.int(0),
                Message {
                    head: row.bytes(1),
                    body: row.bytes(2),
                },
            )
        })
        .collect();
    let claims = jobs.into_iter().map(|job| Claim {
        id: job.id,
        owner: job.owner,
        batch: job.batch,
        request: requests.remove(&job.fence.seq).unwrap_or_default(),
        attempt: job.attempt + 1,
        max_attempts: job.max_attempts,
        waited: time_between(job.created, now),
        expires_in: time_between(now, job.expires),
        hold: Hold::new(Fence { token, ..job.fence }),
        unread: if is_large { job.size } else { 0 },
    });
    Ok(claims.collect())
}

/// Completes the result of [`claim`] after its commit. Drops the claims that have been revoked since.
pub(crate) async fn read_requests(db: &Db, mut claims: Vec<Claim>) -> Result<Vec<Claim>> {
    let bytes = claims.iter().map(|claim| claim.unread).sum();
    if bytes == 0 {
        return Ok(claims);
    }
    let sql = "SELECT seq, head, body FROM mosec_jobs JOIN mosec_messages USING (seq) WHERE status = 'running' AND token = $1";
    let rows = db
        .read_large(sql, params![claims[0].hold.fence().token], bytes)
        .await?;
    let rows: HashMap<_, _> = rows.iter().map(|row| (row.int(0), row)).collect();
    claims.retain_mut(|claim| {
        let Some(row) = rows.get(&claim.hold.fence().seq) else {
            return false;
        };
        claim.request.head = row.bytes(1);
        claim.request.body = row.bytes(2);
        claim.unread = 0;
        true
    });
    Ok(claims)
}

pub(crate) async fn other_runners(db: &Db, runner: i64) -> Result<HashMap<String, OtherRunners>> {
    let sql = "SELECT route, count(DISTINCT runner), count(*) FROM mosec_jobs WHERE status = 'running' AND runner <> $1
        AND runner IN (SELECT id FROM mosec_runners WHERE renewed > $2) GROUP BY route";
    let rows = db.read(sql, params![runner, db.now().await? - SILENT]).await?;
    let by_route = rows.iter().map(|row| {
        let gateways = row.int(1) as usize;
        let jobs = row.int(2) as usize;
        (row.text(0), OtherRunners { gateways, jobs })
    });
    Ok(by_route.collect())
}

/// Records when workers have begun these attempts. Ignores those that have ended.
pub(crate) async fn start(tx: &mut Tx, attempts: &[(Fence, Instant)]) -> Result<()> {
    let rows = attempts
        .iter()
        .map(|(fence, at)| params![fence.seq, fence.token, tx.now() - millis(at.elapsed())])
        .collect();
    // `tx.now()` is from the beginning of the transaction, so the result may be slightly early.
    let sql = "UPDATE mosec_jobs SET started = CASE WHEN given.column3 > created THEN given.column3 ELSE created END
        FROM (VALUES {rows}) AS given
        WHERE seq = given.column1 AND token = given.column2 AND started IS NULL";
    tx.query_rows(sql, rows).await.map(drop)
}
