//! Sums that change together with their rows, so that no query has to count a backlog.

use crate::error::Result;
use crate::sql::{Db, Tx, first_int, params};

const SELECT: &str = "SELECT value FROM mosec_counters WHERE kind = $1 AND name = $2";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Counter {
    /// Queued and running jobs and lines, by route.
    Unfinished,
    /// The single jobs that a route has ever had.
    Tickets,
    /// Bytes by owner. The empty name has those of the whole store.
    Bytes,
    /// Finished lines, by batch.
    Succeeded,
    Failed,
}

impl Counter {
    fn kind(self) -> &'static str {
        match self {
            Self::Unfinished => "unfinished",
            Self::Tickets => "tickets",
            Self::Bytes => "bytes",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
        }
    }
}

pub(crate) fn add(tx: &mut Tx, counter: Counter, name: &str, change: i64) {
    *tx.changes.entry((counter.kind(), name.to_owned())).or_default() += change;
}

pub(crate) fn add_bytes(tx: &mut Tx, owner: &str, change: i64) {
    add(tx, Counter::Bytes, "", change);
    if !owner.is_empty() {
        add(tx, Counter::Bytes, owner, change);
    }
}

/// Returns the value with the changes of this transaction. Only the first call for a counter runs a query.
pub(crate) async fn get(tx: &mut Tx, counter: Counter, name: &str) -> Result<i64> {
    let key = (counter.kind(), name.to_owned());
    if !tx.stored.contains_key(&key) {
        let value = first_int(&tx.query(SELECT, params![key.0, name]).await?);
        tx.stored.insert(key.clone(), value);
    }
    Ok(tx.stored[&key] + tx.changes.get(&key).unwrap_or(&0))
}

pub(crate) async fn read(db: &Db, counter: Counter, name: &str) -> Result<i64> {
    Ok(first_int(&db.read(SELECT, params![counter.kind(), name]).await?))
}
