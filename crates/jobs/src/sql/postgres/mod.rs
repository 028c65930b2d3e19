//! A connection to PostgreSQL. No setting, lock or statement outlives a transaction, so poolers such as PgBouncer work.

mod connect;

use std::future::poll_fn;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::maybe_done;
use tokio_postgres::SimpleQueryMessage;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};

use self::connect::{FEW_EVENTS, Session, connect};
use super::progress::TransferProgress;
use super::value::{Row, SqlValue, Statement};
use crate::error::{Error, Result};
use crate::location::Servers;

/// Firewalls and load balancers drop unused connections without a message, some after four minutes.
const MAX_UNUSED: Duration = Duration::from_secs(120);
pub(crate) const NOW: &str = "SELECT CAST(extract(epoch FROM clock_timestamp()) * 1000 AS BIGINT)";
/// The server ends the transaction of a paused gateway before the others stop waiting for its lock.
///
/// A queue grows faster than its statistics, so the planner must not conclude from them that a scan is cheap.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED;
    SET LOCAL idle_in_transaction_session_timeout = '3s'; SET LOCAL lock_timeout = '4s';
    SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL enable_sort = off;
    SET LOCAL enable_mergejoin = off; SET LOCAL enable_hashjoin = off; SET LOCAL jit = off; SHOW transaction_read_only";
/// The number is "mose" in ASCII.
const LOCK: &str = "SELECT pg_advisory_xact_lock(1836020581), CASE current_setting('synchronous_commit')
    WHEN 'off' THEN set_config('synchronous_commit', 'on', true) END";
/// A gateway that pauses in the middle of a large message does not count as idle, so it must be disconnected.
const END_STALLED_WRITER: &str = "SELECT pg_terminate_backend(pid) FROM pg_locks JOIN pg_stat_activity USING (pid)
    WHERE locktype = 'advisory' AND (classid, objid, objsubid) = (0, 1836020581, 1) AND granted
    AND datname = current_database() AND wait_event_type = 'Client' AND query_start < now() - interval '20 seconds'";

pub(super) struct Postgres(Session);

impl Postgres {
    pub(super) async fn open(servers: Servers, transfers: &TransferProgress) -> Result<Self> {
        let session = connect(servers, transfers).await?;
        // A gateway that did not get the lock reconnects. Its user may lack the right for this statement.
        let _ = session.client.batch_execute(END_STALLED_WRITER).await;
        Ok(Self(session))
    }

    pub(super) fn is_closed(&self) -> bool {
        self.0.client.is_closed() || self.0.progress.last().elapsed() > MAX_UNUSED
    }

    /// Returns the progress of the next command.
    pub(super) fn watch(&self, is_large: bool) -> TransferProgress {
        self.0
            .events
            .store(if is_large { FEW_EVENTS } else { 0 }, Ordering::Relaxed);
        self.0.progress.clone()
    }

    /// Starts a transaction with `uploads`, takes the lock for writes, and returns the time.
    pub(super) async fn begin(&self, uploads: &[Statement]) -> Result<i64> {
        let mut values = if uploads.is_empty() {
            self.begin_on_primary(&format!("{BEGIN}; {LOCK}; {NOW}")).await?
        } else {
            // The queues of a slow network may delay this transaction, and no other waits for it yet.
            let patience = "SET LOCAL idle_in_transaction_session_timeout =";
            self.begin_on_primary(&format!("{BEGIN}; {patience} '60s'"))
                .await?;
            self.query_all(uploads).await?;
            self.first_columns(&format!("{patience} '3s'; {LOCK}; {NOW}"))
                .await?
        };
        let now = values.pop().and_then(|time| time.parse().ok());
        now.ok_or_else(|| Error::query("the server did not return its time"))
    }

    /// Runs a script that starts with [`BEGIN`]. A read-only server may lack the newest jobs. Each transaction checks
    /// this, because a connection can outlast a failover, for example through a pooler.
    async fn begin_on_primary(&self, script: &str) -> Result<Vec<String>> {
        let values = self.first_columns(script).await?;
        if values.first().is_some_and(|is_read_only| is_read_only == "on") {
            return Err(Error::unavailable("database does not allow writes"));
        }
        Ok(values)
    }

    async fn first_columns(&self, script: &str) -> Result<Vec<String>> {
        let messages = self.0.client.simple_query(script).await?;
        let values = messages.iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0).map(String::from),
            _ => None,
        });
        Ok(values.collect())
    }

    pub(super) async fn run(&self, script: &str) -> Result<()> {
        Ok(self.0.client.batch_execute(script).await?)
    }

    /// Runs a query in a transaction of its own, with one round trip.
    pub(super) async fn read(&self, sql: &str, params: &[SqlValue]) -> Result<Vec<Row>> {
        // `biased`, because each request is sent when it is first polled.
        let (_, rows, ()) = tokio::try_join!(biased; self.begin_on_primary(BEGIN), self.query(sql, params), self.run("COMMIT"))?;
        Ok(rows)
    }

    /// Runs statements of a transaction with one round trip. Returns the rows of the last one, or the first error.
    pub(super) async fn query_all(&self, statements: &[Statement]) -> Result<Vec<Row>> {
        let mut queries = Vec::new();
        for (sql, params) in statements {
            let mut query = Box::pin(maybe_done(self.query(sql, params)));
            // The first poll sends it.
            let _ = poll_fn(|context| Poll::Ready(query.as_mut().poll(context))).await;
            // The commit must not follow a statement that the driver has refused.
            if let Some(Err(error)) = query.as_mut().output_mut() {
                return Err(error.clone());
            }
            queries.push(query);
        }
        let mut rows = None;
        for mut query in queries {
            query.as_mut().await;
            rows = query.as_mut().take_output().transpose()?;
        }
        Ok(rows.unwrap_or_default())
    }

    pub(super) async fn query(&self, sql: &str, params: &[SqlValue]) -> Result<Vec<Row>> {
        let encoded: Vec<_> = params.iter().map(encode).collect();
        let typed: Vec<_> = encoded
            .iter()
            .map(|(value, kind)| (&**value as &(dyn ToSql + Sync), kind.clone()))
            .collect();
        self.0
            .client
            .query_typed(sql, &typed)
            .await?
            .iter()
            .map(decode)
            .collect()
    }
}

fn encode(value: &SqlValue) -> (Box<dyn ToSql + Send + Sync + '_>, Type) {
    match value {
        SqlValue::Int(number) => (Box::new(*number), Type::INT8),
        SqlValue::Text(text) => (Box::new(text.as_deref().map(escape)), Type::TEXT),
        SqlValue::Bytes(bytes) => (Box::new(bytes.as_deref()), Type::BYTEA),
    }
}

fn decode(row: &tokio_postgres::Row) -> Result<Row> {
    let values = row.columns().iter().enumerate().map(|(index, column)| {
        Ok(match *column.type_() {
            Type::INT8 => SqlValue::Int(row.try_get(index)?),
            Type::INT4 => SqlValue::Int(row.try_get::<_, Option<i32>>(index)?.map(i64::from)),
            Type::BOOL => row.try_get::<_, Option<bool>>(index)?.into(),
            Type::BYTEA => row.try_get::<_, Option<Vec<u8>>>(index)?.into(),
            _ => SqlValue::Text(row.try_get::<_, Option<&str>>(index)?.map(unescape)),
        })
    });
    values.collect::<Result<_>>().map(Row)
}

/// `TEXT` cannot contain NUL.
fn escape(text: &str) -> String {
    text.replace('\u{1}', "\u{1}1").replace('\0', "\u{1}0")
}

fn unescape(text: &str) -> String {
    text.replace("\u{1}0", "\0").replace("\u{1}1", "\u{1}")
}

impl From<tokio_postgres::Error> for Error {
    fn from(error: tokio_postgres::Error) -> Self {
        let Some(refusal) = error.as_db_error() else {
            return Self::unavailable(error);
        };
        // Leaves out the details, which can quote the data of users.
        let message = refusal.message();
        match refusal.code().code().get(..2) {
            _ if *refusal.code() == SqlState::DISK_FULL => Self::disk_full(message),
            // Invalid data, constraints, syntax or privileges, and limits.
            Some("22" | "23" | "42" | "54") => Self::query(message),
            _ => Self::unavailable(message),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn escaping_is_reversible(text in "[\\x00\\x0101a]{0,8}") {
            prop_assert!(!escape(&text).contains('\0'));
            prop_assert_eq!(unescape(&escape(&text)), text);
        }
    }
}
