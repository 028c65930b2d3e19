//! Runs the same SQL on SQLite and PostgreSQL. Parameters are written as `$1`. All functions are cancel-safe.

#[cfg(test)]
pub(crate) mod audit;
mod connection;
mod file;
mod postgres;
mod schema;
mod sqlite;
mod tx;
mod value;

use std::path::Path;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::connection::{Command, Connection};
pub(crate) use self::connection::{blocking, in_time};
pub(crate) use self::tx::Tx;
pub(crate) use self::value::{Row, Value, millis, params};
use crate::error::{Error, Result};
use crate::location::Location;

/// The smallest hosted databases allow about 20 connections, for all gateways.
const READERS: usize = 3;

/// One connection for writes and some for reads, which open when they are needed.
pub(crate) struct Db {
    location: Location,
    file: file::FirstFile,
    writer: Arc<tokio::sync::Mutex<Connection>>,
    idle_readers: Mutex<Vec<Connection>>,
    readers: Semaphore,
}

impl Db {
    pub(crate) fn new(location: Location) -> Self {
        Self {
            location,
            file: file::FirstFile::default(),
            writer: Arc::default(),
            idle_readers: Mutex::default(),
            readers: Semaphore::new(READERS),
        }
    }

    pub(crate) fn location(&self) -> &Location {
        &self.location
    }

    /// Returns the path of a SQLite file.
    pub(crate) fn path(&self) -> Option<&Path> {
        self.location.path()
    }

    pub(crate) async fn id(&self) -> Result<String> {
        schema::identify(&self.read(schema::IDENTIFY, params![]).await?)
    }

    pub(crate) async fn now(&self) -> Result<i64> {
        if self.path().is_some() {
            return Ok(sqlite::now());
        }
        Ok(first_int(&self.read(postgres::NOW, params![]).await?))
    }

    pub(crate) async fn read(&self, sql: &str, params: Vec<Value>) -> Result<Vec<Row>> {
        self.read_large(sql, params, 0).await
    }

    /// Same as `read`, with time for a result of `bytes`.
    #[inline(never)] // compiles the future once, with the options of this crate (ADR 30)
    pub(crate) fn read_large<'a>(
        &'a self,
        sql: &'a str,
        params: Vec<Value>,
        bytes: u64,
    ) -> BoxFuture<'a, Result<Vec<Row>>> {
        Box::pin(async move {
            #[cfg(test)]
            audit::record(sql, &params);
            let read = async {
                let _permit = self.readers.acquire().await.map_err(Error::unavailable)?;
                let mut connection = self.idle_readers.lock().pop().unwrap_or_default();
                let rows = self
                    .start(
                        &mut connection,
                        || Command::Read(sql.into(), params.clone()),
                        bytes,
                    )
                    .await?;
                self.idle_readers.lock().push(connection);
                Ok(rows)
            };
            // After a network failure, each of the other connections would also cost a request its time limit.
            in_time(bytes, read)
                .await
                .inspect_err(|_| self.idle_readers.lock().clear())
        })
    }

    /// Waits until no other transaction of any gateway writes, and starts one.
    #[inline(never)] // compiles the future once, with the options of this crate (ADR 30)
    pub(crate) fn write(&self) -> BoxFuture<'_, Result<Tx>> {
        let begin = async {
            let mut connection = Arc::clone(&self.writer).lock_owned().await;
            let now = first_int(&self.start(&mut connection, || Command::Begin, 0).await?);
            Ok(Tx::new(connection, now))
        };
        Box::pin(in_time(0, begin))
    }

    /// Runs a command that changes nothing. Connects first if the connection is closed, or turns out to be.
    async fn start(
        &self,
        connection: &mut Connection,
        command: impl Fn() -> Command,
        bytes: u64,
    ) -> Result<Vec<Row>> {
        if connection.is_open() {
            match connection.run(command(), bytes).await {
                Err(Error::Unavailable { .. }) if self.path().is_none() => {}
                result => return result,
            }
        }
        let mut opened = Connection::open(&self.location, self.file.clone()).await?;
        schema::prepare(&mut opened).await?;
        *connection = opened;
        connection.run(command(), bytes).await
    }
}

/// Returns the first column of the first row, or zero.
pub(crate) fn first_int(rows: &[Row]) -> i64 {
    rows.first().map_or(0, |row| row.int(0))
}
