//! The lines of batches, as jobs.

use bytes::Bytes;

use crate::error::Result;
use crate::job::{JobOutcome, Message, NewJob};
use crate::sql::{Db, Tx, params};
use crate::tables::submit::NewRows;
use crate::tables::{PAGE_ROWS, end, limit_bytes};

pub(crate) struct BulkLine {
    pub(crate) number: u64,
    pub(crate) custom_id: String,
    pub(crate) body: Bytes,
}

pub(crate) struct FinishedLine {
    pub(crate) id: String,
    pub(crate) number: u64,
    pub(crate) custom_id: String,
    pub(crate) outcome: JobOutcome,
}

/// Queues jobs that differ from `like` only in their bodies.
pub(crate) async fn insert(tx: &mut Tx, batch: &str, like: &NewJob, lines: Vec<BulkLine>) -> Result<()> {
    let mut rows = NewRows::new(tx).await?;
    for BulkLine {
        number,
        custom_id,
        body,
    } in lines
    {
        let more = params![
            format!("{batch}_{number}"),
            1_i64,
            rows.last_seq,
            batch,
            number,
            custom_id
        ];
        rows.push(
            tx,
            like,
            Message {
                head: like.request.head.clone(),
                body,
            },
            more,
        );
    }
    rows.insert(tx, "id, lane, ticket, batch, line, custom_id").await
}

/// Ends a page of unfinished lines, and returns their number.
pub(crate) async fn end(tx: &mut Tx, batch: &str, outcome: JobOutcome) -> Result<usize> {
    // Finished lines do not expire.
    let unfinished = "batch = $1 AND expires > 0 ORDER BY expires LIMIT $2";
    let jobs = end::select(tx, unfinished, params![batch, PAGE_ROWS]).await?;
    end::end(tx, jobs, &outcome).await
}

/// Returns a page of the lines before the first unfinished one.
pub(crate) async fn finished(db: &Db, batch: &str) -> Result<Vec<FinishedLine>> {
    let from = "FROM mosec_jobs JOIN mosec_messages USING (seq) WHERE batch = $1";
    let first = db
        .read(
            &format!("SELECT line, code, size {from} ORDER BY line LIMIT $2"),
            params![batch, PAGE_ROWS],
        )
        .await?;
    let mut page: Vec<_> = first
        .into_iter()
        .take_while(|row| row.opt_int(1).is_some())
        .collect();
    let bytes = limit_bytes(&mut page, |row| row.count(2));
    let Some(last) = page.last() else {
        return Ok(Vec::new());
    };
    let sql = format!("SELECT id, line, custom_id, code, head, body {from} AND line <= $2 ORDER BY line");
    let rows = db.read_large(&sql, params![batch, last.int(0)], bytes).await?;
    let lines = rows.iter().map(|row| FinishedLine {
        id: row.text(0),
        number: row.count(1),
        custom_id: row.text(2),
        outcome: JobOutcome::from_stored(row.int(3), row.bytes(4), row.bytes(5)),
    });
    Ok(lines.collect())
}

/// Deletes the lines up to the number `through`, which must have finished.
pub(crate) async fn delete(tx: &mut Tx, batch: &str, through: u64) -> Result<()> {
    let jobs = end::select(tx, "batch = $1 AND line <= $2", params![batch, through]).await?;
    end::delete(tx, &jobs).await
}
