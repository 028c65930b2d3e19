//! A connection to PostgreSQL. No setting, lock or statement outlives a transaction, so poolers such as PgBouncer work.

use mosec_wire::http::Trust;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Config, SimpleQueryMessage};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::task::AbortOnDropHandle;

use super::value::{Row, Value};
use crate::error::{Error, Result};

pub(super) const NOW: &str = "SELECT CAST(extract(epoch FROM clock_timestamp()) * 1000 AS BIGINT)";
/// The server ends the transaction of a paused gateway before the others stop waiting for its lock.
///
/// A queue grows faster than its statistics, so the planner must not conclude from them that a scan is cheap.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED;
    SET LOCAL idle_in_transaction_session_timeout = '3s'; SET LOCAL lock_timeout = '4s';
    SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL enable_sort = off;
    SET LOCAL enable_mergejoin = off; SET LOCAL enable_hashjoin = off; SET LOCAL jit = off";
/// The number is "mose" in ASCII.
const LOCK: &str = "SELECT pg_advisory_xact_lock(1836020581), CASE current_setting('synchronous_commit')
    WHEN 'off' THEN set_config('synchronous_commit', 'on', true) END";
/// A gateway that pauses in the middle of a large message does not count as idle, so it must be disconnected.
const END_STALLED_WRITER: &str = "SELECT pg_terminate_backend(pid) FROM pg_locks JOIN pg_stat_activity USING (pid)
    WHERE locktype = 'advisory' AND (classid, objid, objsubid) = (0, 1836020581, 1) AND granted
    AND datname = current_database() AND wait_event_type = 'Client' AND query_start < now() - interval '20 seconds'";

pub(super) struct Postgres {
    client: Client,
    /// Owns the socket. Its errors also reach the client.
    _task: AbortOnDropHandle<Result<(), tokio_postgres::Error>>,
}

impl Postgres {
    pub(super) async fn open(config: &Config, trust: Trust) -> Result<Self> {
        let tls = tokio::task::spawn_blocking(move || trust.client_config())
            .await
            .map_err(Error::unavailable)?;
        let mut tls = tls
            .map_err(|error| Error::unavailable(format!("cannot read the file of `sslrootcert`: {error}")))?;
        tls.alpn_protocols = vec![b"postgresql".to_vec()];
        let mut config = config.clone();
        if config.get_hosts().len() > 1 && config.get_connect_timeout().is_none() {
            // Leaves time for the next host.
            config.connect_timeout(std::time::Duration::from_secs(2));
        }
        let (client, connection) = config.connect(MakeRustlsConnect::new(tls)).await?;
        let _task = AbortOnDropHandle::new(tokio::spawn(connection));
        // A gateway that did not get the lock reconnects. Its user may lack the right for this statement.
        let _ = client.batch_execute(END_STALLED_WRITER).await;
        Ok(Self { client, _task })
    }

    pub(super) fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Takes the lock for writes, and returns the time.
    pub(super) async fn begin(&self) -> Result<i64> {
        let answer = self.client.simple_query(&format!("{BEGIN}; {LOCK}; {NOW}")).await;
        let now = answer?.iter().rev().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0)?.parse().ok(),
            _ => None,
        });
        now.ok_or_else(|| Error::query("the server did not return its time"))
    }

    pub(super) async fn run(&self, script: &str) -> Result<()> {
        Ok(self.client.batch_execute(script).await?)
    }

    /// Runs a query in a transaction of its own, with one round trip.
    pub(super) async fn read(&self, sql: &str, params: &[Value]) -> Result<Vec<Row>> {
        // `biased`, because each request is sent when it is first polled.
        let ((), rows, ()) =
            tokio::try_join!(biased; self.run(BEGIN), self.query(sql, params), self.run("COMMIT"))?;
        Ok(rows)
    }

    pub(super) async fn query(&self, sql: &str, params: &[Value]) -> Result<Vec<Row>> {
        let encoded: Vec<_> = params.iter().map(encode).collect();
        let typed: Vec<_> = encoded
            .iter()
            .map(|(value, kind)| (&**value as &(dyn ToSql + Sync), kind.clone()))
            .collect();
        self.client
            .query_typed(sql, &typed)
            .await?
            .iter()
            .map(decode)
            .collect()
    }
}

fn encode(value: &Value) -> (Box<dyn ToSql + Send + Sync + '_>, Type) {
    match value {
        Value::Int(number) => (Box::new(*number), Type::INT8),
        Value::Text(text) => (Box::new(text.as_deref().map(escape)), Type::TEXT),
        Value::Bytes(bytes) => (Box::new(bytes.as_deref()), Type::BYTEA),
    }
}

fn decode(row: &tokio_postgres::Row) -> Result<Row> {
    let values = row.columns().iter().enumerate().map(|(index, column)| {
        Ok(match *column.type_() {
            Type::INT8 => Value::Int(row.try_get(index)?),
            Type::INT4 => Value::Int(row.try_get::<_, Option<i32>>(index)?.map(i64::from)),
            Type::BOOL => row.try_get::<_, Option<bool>>(index)?.into(),
            Type::BYTEA => row.try_get::<_, Option<Vec<u8>>>(index)?.into(),
            _ => Value::Text(row.try_get::<_, Option<&str>>(index)?.map(unescape)),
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
