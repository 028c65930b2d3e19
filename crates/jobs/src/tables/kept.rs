//! The requests of failed jobs, which an operator can run again (ADR 83).
//!
//! Each is a hidden file with the ID of its job. Its chunk 0 is the head, and chunk 1 the body. If a gateway of 0.3.0 deletes
//! the job, the file expires like any other.

use super::FILE_ROW_BYTES;
use super::bodies::{self, MARGIN_MS};
use crate::counters;
use crate::error::Result;
use crate::sql::{SqlValue, Tx, params};

/// Sorts after the IDs of files and batches, and before those of jobs.
pub(crate) const BEFORE_JOBS: &str = "j";

/// Copies the requests of single jobs that have just failed, before their responses replace them.
pub(super) async fn keep(tx: &mut Tx, seqs: &[SqlValue]) -> Result<()> {
    let from = "FROM mosec_jobs JOIN mosec_messages USING (seq) WHERE seq IN {list}";
    let sql = format!(
        "INSERT INTO mosec_files (id, owner, purpose, bytes, created, expires)
        SELECT id, owner, 'request', size, finished, expires + $1 {from} RETURNING owner, bytes"
    );
    for row in tx.query_list(&sql, params![MARGIN_MS], seqs).await? {
        counters::add_bytes(tx, &row.text(0), row.int(1) + FILE_ROW_BYTES);
        tx.expect_bytes(row.count(1));
    }
    let sql = format!(
        "INSERT INTO mosec_file_chunks (file, start, data) SELECT id, 0, head {from} UNION ALL SELECT id, 1, body {from}"
    );
    tx.query_list(&sql, params![], seqs).await.map(drop)
}

/// Replaces the responses of these jobs with their requests. Returns the IDs of those that still had one.
pub(crate) async fn restore(tx: &mut Tx, ids: &[SqlValue]) -> Result<Vec<SqlValue>> {
    let from = "FROM mosec_files AS f JOIN mosec_jobs AS j ON j.id = f.id AND j.batch IS NULL
        WHERE f.id IN {list} AND j.id IN {list} AND f.expires <> 0";
    let sql =
        format!("SELECT f.id, f.owner, bytes, (SELECT size FROM mosec_messages WHERE seq = j.seq) {from}");
    let mut found = Vec::new();
    for row in tx.query_list(&sql, params![], ids).await? {
        counters::add_bytes(tx, &row.text(1), row.int(2) - row.int(3));
        tx.expect_bytes(row.count(2));
        found.push(row.text(0).into());
    }
    let chunk = "SELECT data FROM mosec_file_chunks WHERE file = f.id AND start";
    let sql = format!(
        "INSERT INTO mosec_messages (seq, size, head, body) SELECT j.seq, bytes, ({chunk} = 0), ({chunk} = 1) {from}
        ON CONFLICT (seq) DO UPDATE SET code = NULL, size = excluded.size, head = excluded.head, body = excluded.body"
    );
    tx.query_list(&sql, params![], &found).await?;
    delete(tx, &found).await?;
    Ok(found)
}

/// Frees the requests of deleted jobs. Leaves large ones to the cleanup of files, because a page of them may have gigabytes.
pub(super) async fn discard(tx: &mut Tx, ids: &[SqlValue]) -> Result<()> {
    let sql = "UPDATE mosec_files SET expires = 0 WHERE id IN {list} AND expires <> 0 AND bytes > 65536 RETURNING owner, bytes";
    for row in tx.query_list(sql, params![], ids).await? {
        counters::add_bytes(tx, &row.text(0), -row.int(1) - FILE_ROW_BYTES);
    }
    delete(tx, ids).await
}

pub(super) async fn delete(tx: &mut Tx, ids: &[SqlValue]) -> Result<()> {
    for id in ids {
        if let SqlValue::Text(Some(id)) = id
            && id.starts_with(bodies::PREFIX)
        {
            bodies::discard(tx, id).await?;
        }
    }
    let mut deleted = Vec::new();
    // Those without an expiry are already discarded.
    let sql = "DELETE FROM mosec_files WHERE id IN {list} AND expires <> 0 RETURNING owner, bytes, id";
    for row in tx.query_list(sql, params![], ids).await? {
        counters::add_bytes(tx, &row.text(0), -row.int(1) - FILE_ROW_BYTES);
        tx.expect_bytes(row.count(1));
        deleted.push(row.text(2).into());
    }
    let sql = "DELETE FROM mosec_file_chunks WHERE file IN {list}";
    tx.query_list(sql, params![], &deleted).await.map(drop)
}

/// Returns the IDs of requests of `owner`, or of all if it is empty, that have `bytes` together. `None` if they are too few.
pub(super) async fn find_spare(tx: &mut Tx, owner: &str, bytes: u64) -> Result<Option<Vec<SqlValue>>> {
    let whose = if owner.is_empty() { "''" } else { "owner" };
    let sql = format!(
        "SELECT id, bytes FROM mosec_files WHERE {whose} = $1 AND id > $2 AND expires <> 0 ORDER BY id LIMIT $3"
    );
    let mut ids = Vec::new();
    let mut freed = 0;
    let most = bytes.div_ceil(FILE_ROW_BYTES as u64);
    let mut rows = bodies::spare(tx, owner).await?;
    rows.extend(tx.query(&sql, params![owner, BEFORE_JOBS, most]).await?);
    for row in rows {
        ids.push(SqlValue::from(row.text(0)));
        freed += row.count(1) + FILE_ROW_BYTES as u64;
        if freed >= bytes {
            return Ok(Some(ids));
        }
    }
    Ok(None)
}
