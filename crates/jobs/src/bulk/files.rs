//! Files, which are rows of up to 1 MiB.

use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::sql::{Row, Tx, params};
pub(super) use crate::tables::FILE_ROW_BYTES as ROW_BYTES;
use crate::tables::bodies;
pub(super) use crate::tables::bodies::discard;
use crate::tables::kept::BEFORE_JOBS;
use crate::{Result, Store, counters};

pub(super) const CHUNK_BYTES: usize = 1 << 20;
/// The purpose of a large request or result until its job has it.
pub(super) const NEW_BODY: &str = "body";
const SELECT: &str =
    "SELECT id, name, purpose, bytes, created, expires FROM mosec_files WHERE is_visible = 1";

#[derive(Debug)]
pub struct File {
    pub id: String,
    pub name: String,
    pub purpose: String,
    pub bytes: u64,
    pub created: i64,
    pub expires: i64,
}

/// A range of a list. IDs start with their time, so `after` may name an item that has been deleted.
pub struct Page {
    pub after: Option<String>,
    pub is_ascending: bool,
    pub limit: usize,
}

impl Page {
    /// Returns the end of a query, in which `$2` is [`Self::cursor`] and `$3` the limit.
    pub(super) fn clause(&self) -> String {
        if self.is_ascending {
            format!("AND id > $2 AND id < '{BEFORE_JOBS}' ORDER BY id LIMIT $3")
        } else {
            "AND id < $2 ORDER BY id DESC LIMIT $3".into()
        }
    }

    pub(super) fn cursor(&self) -> &str {
        self.after
            .as_deref()
            .unwrap_or(if self.is_ascending { "" } else { BEFORE_JOBS })
    }
}

impl Store {
    /// Returns a file. One without an owner is found by anyone who has its ID.
    pub async fn file(&self, id: &str, owner: &str) -> Result<Option<File>> {
        let rows = self.db().read(&by_id(), params![id, owner]).await?;
        Ok(rows.first().map(from_row))
    }

    pub async fn files(&self, owner: &str, purpose: Option<&str>, page: &Page) -> Result<Vec<File>> {
        let sql = format!(
            "{SELECT} AND owner = $1 AND purpose = coalesce($4, purpose) {}",
            page.clause()
        );
        let rows = self
            .db()
            .read(&sql, params![owner, page.cursor(), page.limit, purpose])
            .await?;
        Ok(rows.iter().map(from_row).collect())
    }

    /// Returns the bytes that follow those of the previous calls, or none if the file has ended or was deleted.
    pub async fn read_file(&self, id: &str, offset: u64) -> Result<Bytes> {
        let sql = "SELECT data FROM mosec_file_chunks WHERE file = $1 AND start >= $2 AND start < $3 ORDER BY start LIMIT 500";
        let rows = self
            .db()
            .read_large(
                sql,
                params![id, offset, offset + CHUNK_BYTES as u64],
                CHUNK_BYTES as u64,
            )
            .await?;
        Ok(Vec::from_iter(rows.iter().map(|row| row.bytes(0)))
            .concat()
            .into())
    }

    /// Deletes a file, and returns whether it existed. Its batches continue.
    pub fn delete_file<'a>(&'a self, id: &'a str, owner: &'a str) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let mut tx = self.db().write().await?;
            let exists = find(&mut tx, id, owner).await?.is_some();
            if exists {
                discard(&mut tx, id).await?;
            }
            tx.commit().await?;
            Ok(exists)
        })
    }
}

pub(super) fn ordered_id(prefix: &str, now: i64) -> String {
    crate::new_id(&format!("{prefix}{now:011x}"))
}

pub(super) async fn find(tx: &mut Tx, id: &str, owner: &str) -> Result<Option<File>> {
    Ok(tx
        .query(&by_id(), params![id, owner])
        .await?
        .first()
        .map(from_row))
}

/// Creates a hidden file, and returns its ID.
pub(super) async fn create(tx: &mut Tx, owner: &str, purpose: &str, expires: i64) -> Result<String> {
    let prefix = if purpose == NEW_BODY {
        bodies::PREFIX
    } else {
        "file-"
    };
    let id = ordered_id(prefix, tx.now());
    let now = tx.now();
    let sql = "INSERT INTO mosec_files (id, owner, purpose, created, expires) VALUES ($1, $2, $3, $4, $5)";
    tx.query(sql, params![&id, owner, purpose, now, expires]).await?;
    counters::add_bytes(tx, owner, ROW_BYTES);
    Ok(id)
}

/// Appends to a file, and sets its expiry. Does nothing if it has been discarded.
pub(super) async fn append(tx: &mut Tx, id: &str, data: Bytes, expires: i64) -> Result<()> {
    if data.is_empty() {
        return Ok(());
    }
    let sql = "UPDATE mosec_files SET bytes = bytes + $2, expires = $3 WHERE id = $1 AND expires > 0 RETURNING owner, bytes";
    let Some(row) = tx.query(sql, params![id, data.len(), expires]).await?.pop() else {
        return Ok(());
    };
    counters::add_bytes(tx, &row.text(0), data.len() as i64);
    let starts = (row.count(1) - data.len() as u64..).step_by(CHUNK_BYTES);
    let rows = data
        .chunks(CHUNK_BYTES)
        .zip(starts)
        .map(|(chunk, start)| params![id, start, data.slice_ref(chunk)])
        .collect();
    tx.query_rows(
        "INSERT INTO mosec_file_chunks (file, start, data) VALUES {rows}",
        rows,
    )
    .await?;
    Ok(())
}

/// Makes a file visible, unless it has been discarded.
pub(super) async fn publish(tx: &mut Tx, id: &str, name: &str, expires: i64) -> Result<()> {
    let sql = "UPDATE mosec_files SET is_visible = 1, name = $2, expires = $3 WHERE id = $1 AND expires > 0";
    tx.query(sql, params![id, name, expires]).await.map(drop)
}

fn by_id() -> String {
    format!("{SELECT} AND id = $1 AND owner IN ($2, '')")
}

fn from_row(row: &Row) -> File {
    File {
        id: row.text(0),
        name: row.text(1),
        purpose: row.text(2),
        bytes: row.count(3),
        created: row.int(4),
        expires: row.int(5),
    }
}
