//! Runs the same SQL on SQLite and PostgreSQL. Parameters are written as `$1`. All functions are cancel-safe.

mod activity;
#[cfg(test)]
pub(crate) mod audit;
mod connection;
mod file;
mod grants;
mod postgres;
mod progress;
mod schema;
mod sqlite;
mod tx;
mod uploads;
mod value;

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::Instant;

use self::activity::StoreActivity;
pub(crate) use self::connection::blocking;
use self::connection::{LARGE_BYTES, SqlCommand, SqlConnection};
pub(crate) use self::postgres::NOW;
use self::progress::{TransferProgress, time_for};
pub(crate) use self::tx::Tx;
use self::uploads::Uploads;
pub(crate) use self::value::{Row, SqlValue, millis, params};
use crate::error::{Error, Result};
use crate::location::{Location, StoreKind};

/// The smallest hosted databases allow about 20 connections, for all gateways.
const READERS: usize = 3;

/// One connection for writes, one for large writes and some for reads, which open when they are needed.
pub(crate) struct Db {
    location: Location,
    file: file::FirstFile,
    writer: Arc<tokio::sync::Mutex<SqlConnection>>,
    large_writer: Arc<tokio::sync::Mutex<SqlConnection>>,
    idle_readers: Mutex<Vec<SqlConnection>>,
    readers: Semaphore,
    /// Keeps one of the readers free for small results.
    large_readers: Semaphore,
    /// The progress of long commands on all connections.
    transfers: TransferProgress,
    checked_grants: OnceCell<()>,
    pub(crate) activity: Mutex<StoreActivity>,
}

impl Db {
    pub(crate) fn new(location: Location) -> Self {
        if let StoreKind::Postgres(servers) = &location.0
            && !servers.ignored.is_empty()
        {
            tracing::warn!(
                variables = servers.ignored.join(", "),
                "the job store ignores these variables because its URL has a host: if it needs them, add their values to the URL"
            );
        }
        Self {
            location,
            file: file::FirstFile::default(),
            writer: Arc::default(),
            large_writer: Arc::default(),
            idle_readers: Mutex::default(),
            readers: Semaphore::new(READERS),
            large_readers: Semaphore::new(READERS - 1),
            transfers: TransferProgress::new(),
            checked_grants: OnceCell::new(),
            activity: Mutex::default(),
        }
    }

    pub(crate) fn location(&self) -> &Location {
        &self.location
    }

    /// Returns the path of a SQLite file.
    pub(crate) fn path(&self) -> Option<&Path> {
        self.location.path()
    }

    /// Returns whether `bytes` should not be transferred while other writers wait.
    pub(crate) fn is_large(&self, bytes: u64) -> bool {
        self.path().is_none() && bytes >= LARGE_BYTES
    }

    /// Limits the time of work with about `bytes`. It may wait as long as a transfer advances.
    pub(crate) async fn in_time<T>(&self, bytes: u64, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.transfers.limit(time_for(bytes), Box::pin(work)).await
    }

    /// Returns whether a gateway has created the tables.
    pub(crate) async fn exists(&self) -> Result<bool> {
        if let Some(path) = self.path()
            && !path.try_exists().map_err(Error::unavailable)?
        {
            return Ok(false);
        }
        schema::exists(&mut SqlConnection::open(&self.location, self.file.clone(), &self.transfers).await?)
            .await
    }

    pub(crate) async fn id(&self) -> Result<String> {
        schema::identify(&self.read(schema::IDENTIFY, params![]).await?)
    }

    pub(crate) async fn now(&self) -> Result<i64> {
        if self.path().is_some() {
            return Ok(sqlite::now());
        }
        if let Some(time) = self.activity.lock().server_time(Instant::now()) {
            return Ok(time);
        }
        Ok(first_int(&self.read(NOW, params![]).await?))
    }

    pub(crate) async fn read(&self, sql: &str, params: Vec<SqlValue>) -> Result<Vec<Row>> {
        self.read_large(sql, params, 0).await
    }

    /// Same as `read`, with time for a result of `bytes`.
    #[inline(never)] // compiles the future once, with the options of this crate (ADR 30)
    pub(crate) fn read_large<'a>(
        &'a self,
        sql: &'a str,
        params: Vec<SqlValue>,
        bytes: u64,
    ) -> BoxFuture<'a, Result<Vec<Row>>> {
        Box::pin(async move {
            #[cfg(test)]
            audit::record(sql, &params);
            let read = async {
                let _large = if self.is_large(bytes) {
                    self.large_readers.acquire().await.ok()
                } else {
                    None
                };
                let _permit = self.readers.acquire().await.map_err(Error::unavailable)?;
                let mut connection = self.idle_readers.lock().pop().unwrap_or_default();
                let started = Instant::now();
                let rows = self
                    .start(
                        &mut connection,
                        || SqlCommand::Read(sql.into(), params.clone()),
                        bytes,
                    )
                    .await?;
                self.idle_readers.lock().push(connection);
                if self.path().is_none() {
                    self.activity.lock().record_read(started.elapsed());
                }
                Ok(rows)
            };
            self.in_time(bytes, read)
                .await
                .inspect_err(|error| self.disconnect(error))
        })
    }

    /// Waits until no other transaction of any gateway writes, and starts one.
    pub(crate) fn write(&self) -> BoxFuture<'_, Result<Tx>> {
        self.write_large(&[])
    }

    /// Same as `write`, but first sends the large ones among the `values` that the statements will have.
    #[inline(never)] // compiles the future once, with the options of this crate (ADR 30)
    pub(crate) fn write_large(&self, values: &[Bytes]) -> BoxFuture<'_, Result<Tx>> {
        let large = values.iter().filter(|value| self.is_large(value.len() as u64));
        let uploads = Uploads(large.cloned().collect());
        let bytes = uploads.size();
        let writer = if bytes == 0 {
            &self.writer
        } else {
            &self.large_writer
        };
        let begin = async move {
            let mut connection = Arc::clone(writer).lock_owned().await;
            let rows = self
                .start(
                    &mut connection,
                    || SqlCommand::BeginWith(uploads.statements()),
                    bytes,
                )
                .await?;
            self.activity.lock().record_work();
            self.activity.lock().clock = Some((first_int(&rows), Instant::now()));
            let path = self.path().map(Path::to_path_buf);
            Ok(Tx::new(connection, path, first_int(&rows), uploads))
        };
        Box::pin(self.in_time(bytes, begin))
    }

    /// After a network failure, each of the other connections would also cost a request its time limit.
    fn disconnect(&self, error: &Error) {
        self.idle_readers.lock().clear();
        if self.path().is_none() && matches!(error, Error::Unavailable { .. }) {
            // The next server may be at another distance.
            *self.activity.lock() = StoreActivity::default();
            for writer in [&self.writer, &self.large_writer] {
                if let Ok(mut unused) = writer.try_lock() {
                    *unused = SqlConnection::Closed;
                }
            }
        }
    }

    /// Runs a command that can be repeated. Connects first if the connection is closed, or turns out to be.
    async fn start(
        &self,
        connection: &mut SqlConnection,
        command: impl Fn() -> SqlCommand,
        bytes: u64,
    ) -> Result<Vec<Row>> {
        if connection.is_open() {
            match connection.run(command(), bytes).await {
                Err(Error::Unavailable { .. }) if self.path().is_none() => {}
                result => return result,
            }
        }
        let mut opened = SqlConnection::open(&self.location, self.file.clone(), &self.transfers).await?;
        schema::prepare(&mut opened).await?;
        if self.path().is_none() {
            // A failure closes the connection, but must not keep the next one from working.
            self.checked_grants
                .get_or_init(|| grants::warn_of_other_roles(&mut opened))
                .await;
        }
        *connection = opened;
        connection.run(command(), bytes).await
    }
}

/// Returns the first column of the first row, or zero.
pub(crate) fn first_int(rows: &[Row]) -> i64 {
    rows.first().map_or(0, |row| row.int(0))
}
