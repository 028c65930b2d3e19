//! A transaction that writes.

use std::collections::BTreeMap;
use std::path::PathBuf;

use tokio::runtime::Handle;
use tokio::sync::OwnedMutexGuard;

use super::connection::{SqlCommand, SqlConnection};
use super::uploads::Uploads;
use super::value::{Row, SqlValue, Statement, params};
use crate::error::{Error, Result};

/// Rows in one statement. Both databases allow about 32,000 parameters.
const MAX_ROWS: usize = 500;

/// All other writers wait for it, so it must be short. Dropping it rolls it back.
pub(crate) struct Tx {
    /// `None` after the commit.
    connection: Option<OwnedMutexGuard<SqlConnection>>,
    /// The file of a SQLite store.
    pub(crate) path: Option<PathBuf>,
    now: i64,
    bytes: u64,
    uploads: Uploads,
    /// Statements that have not been sent yet.
    pending: Vec<Statement>,
    /// Changes of counters by kind and name, which the commit writes together.
    pub(crate) changes: BTreeMap<(&'static str, String), i64>,
    /// The counters that have been read, without the changes.
    pub(crate) stored: BTreeMap<(&'static str, String), i64>,
}

impl Tx {
    pub(super) fn new(
        connection: OwnedMutexGuard<SqlConnection>,
        path: Option<PathBuf>,
        now: i64,
        uploads: Uploads,
    ) -> Self {
        Self {
            connection: Some(connection),
            path,
            now,
            bytes: 0,
            uploads,
            pending: Vec::new(),
            changes: BTreeMap::new(),
            stored: BTreeMap::new(),
        }
    }

    /// Returns the time at which the transaction got its lock.
    pub(crate) fn now(&self) -> i64 {
        self.now
    }

    /// Gives the following statements time to read `bytes`.
    pub(crate) fn expect_bytes(&mut self, bytes: u64) {
        self.bytes += bytes;
    }

    /// A change without `RETURNING` is sent with the next query or the commit, which then also returns its error. This
    /// saves a round trip.
    pub(crate) async fn query(&mut self, sql: &str, params: Vec<SqlValue>) -> Result<Vec<Row>> {
        #[cfg(test)]
        super::audit::record(sql, &params);
        self.bytes += params.iter().map(SqlValue::size).sum::<u64>();
        self.pending.push(self.uploads.apply(sql, params));
        let is_change = ["INSERT", "UPDATE", "DELETE"]
            .iter()
            .any(|verb| sql.starts_with(verb));
        if is_change && !sql.contains("RETURNING") {
            return Ok(Vec::new());
        }
        self.send().await
    }

    /// Replaces `{rows}` with `($1, $2), ($3, $4)` and so on. Does nothing without rows.
    pub(crate) async fn query_rows(&mut self, sql: &str, mut rows: Vec<Vec<SqlValue>>) -> Result<Vec<Row>> {
        let mut found = Vec::new();
        for chunk in rows.chunks_mut(MAX_ROWS) {
            let mut params = Vec::new();
            let mut tuples = Vec::new();
            for row in chunk {
                tuples.push(tuple(params.len(), row.len()));
                params.append(row);
            }
            found.extend(
                self.query(&sql.replace("{rows}", &tuples.join(",")), params)
                    .await?,
            );
        }
        Ok(found)
    }

    /// Replaces `{list}` with the operand of an `IN`. Does nothing if the list is empty.
    pub(crate) async fn query_list(
        &mut self,
        sql: &str,
        params: Vec<SqlValue>,
        list: &[SqlValue],
    ) -> Result<Vec<Row>> {
        let mut found = Vec::new();
        for chunk in list.chunks(MAX_ROWS) {
            let sql = sql.replace("{list}", &tuple(params.len(), chunk.len()));
            found.extend(self.query(&sql, [&params, chunk].concat()).await?);
        }
        Ok(found)
    }

    /// Returns when the changes are on the disk. After an error, they may still have been made.
    pub(crate) async fn commit(mut self) -> Result<()> {
        self.write_counters().await?;
        self.pending.push(("COMMIT".into(), params![]));
        self.send().await?;
        self.connection = None;
        Ok(())
    }

    /// Lets the following queries see the changes of the counters.
    pub(crate) async fn write_counters(&mut self) -> Result<()> {
        self.stored.clear();
        let mut changes = std::mem::take(&mut self.changes);
        changes.retain(|_, change| *change != 0);
        let rows = changes
            .iter()
            .map(|((kind, name), change)| params![*kind, name, *change])
            .collect();
        let add = "INSERT INTO mosec_counters (kind, name, value) VALUES {rows} ON CONFLICT (kind, name)
            DO UPDATE SET value = mosec_counters.value + excluded.value";
        self.query_rows(add, rows).await?;
        for ((kind, name), change) in changes {
            if change < 0 {
                let delete = "DELETE FROM mosec_counters WHERE kind = $1 AND name = $2 AND value = 0";
                self.query(delete, params![kind, name]).await?;
            }
        }
        Ok(())
    }

    async fn send(&mut self) -> Result<Vec<Row>> {
        let connection = self
            .connection
            .as_mut()
            .ok_or_else(|| Error::query("the transaction has ended"))?;
        connection
            .run(SqlCommand::Queries(std::mem::take(&mut self.pending)), self.bytes)
            .await
    }
}

impl Drop for Tx {
    fn drop(&mut self) {
        let Some(mut slot) = self.connection.take() else {
            return;
        };
        // If the task fails or never runs, the connection closes, which also rolls back.
        let mut connection = std::mem::take(&mut *slot);
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async move {
                if connection.run(SqlCommand::Script("ROLLBACK"), 0).await.is_ok() {
                    *slot = connection;
                }
            });
        }
    }
}

fn tuple(after: usize, length: usize) -> String {
    let names: Vec<_> = (1..=length).map(|index| format!("${}", after + index)).collect();
    format!("({})", names.join(","))
}
