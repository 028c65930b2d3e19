//! A connection to either database, with time limits.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::task::spawn_blocking;

use super::file::FirstFile;
use super::postgres::Postgres;
use super::progress::{Progress, time_for};
use super::sqlite::Sqlite;
use super::value::{Row, Statement, Value};
use crate::error::{Error, Result};
use crate::location::{Kind, Location};

/// Data of this size travels to and from PostgreSQL without the lock for writes.
pub(super) const LARGE_BYTES: u64 = 1 << 20;
/// The rate at which smaller data must at least leave the buffers of the network, which hide its progress.
const BUFFERED_BYTES_PER_MILLISECOND: u64 = 100;

/// It closes if a command fails or is cancelled, which rolls back its transaction.
#[derive(Default)]
pub(super) enum Connection {
    #[default]
    Closed,
    Sqlite(Box<Sqlite>),
    Postgres(Box<Postgres>),
}

pub(super) enum Command {
    /// Starts a transaction that writes. Returns one row with the time.
    Begin,
    /// Same as `Begin`, but PostgreSQL runs these statements before it takes the lock.
    BeginWith(Vec<Statement>),
    /// Statements without parameters and results.
    Script(&'static str),
    /// A statement in the current transaction.
    Query(String, Vec<Value>),
    /// Several of them. Returns the rows of the last one.
    Queries(Vec<Statement>),
    /// A statement outside of a transaction.
    Read(String, Vec<Value>),
}

impl Connection {
    pub(super) async fn open(location: &Location, file: FirstFile, transfers: &Progress) -> Result<Self> {
        let open = async {
            Ok(match location.0.clone() {
                Kind::Sqlite(path) => {
                    Self::Sqlite(Box::new(blocking(move || Sqlite::open(&path, file)).await?))
                }
                Kind::Postgres(servers) => {
                    Self::Postgres(Box::new(Postgres::open(*servers, transfers).await?))
                }
            })
        };
        Progress::new().limit(time_for(0), Box::pin(open)).await
    }

    pub(super) fn is_open(&self) -> bool {
        match self {
            Self::Closed => false,
            Self::Sqlite(_) => true,
            Self::Postgres(postgres) => !postgres.is_closed(),
        }
    }

    /// Runs a command that transfers about `bytes`.
    #[inline(never)] // compiles the future once, with the options of this crate (ADR 30)
    pub(super) fn run(&mut self, command: Command, bytes: u64) -> BoxFuture<'_, Result<Vec<Row>>> {
        Box::pin(async move {
            let (progress, buffered) = match &*self {
                Self::Postgres(postgres) => {
                    (postgres.watch(bytes >= LARGE_BYTES), bytes.min(2 * LARGE_BYTES))
                }
                _ => (Progress::new(), 0),
            };
            let silence = time_for(bytes) + Duration::from_millis(buffered / BUFFERED_BYTES_PER_MILLISECOND);
            let rows;
            (*self, rows) = progress
                .limit(silence, std::mem::take(self).run_owned(command))
                .await?;
            Ok(rows)
        })
    }

    async fn run_owned(self, command: Command) -> Result<(Self, Vec<Row>)> {
        match self {
            Self::Closed => Err(Error::unavailable("the connection is closed")),
            Self::Sqlite(mut sqlite) => {
                blocking(move || {
                    let rows = match command {
                        Command::Begin | Command::BeginWith(_) => vec![Row(vec![sqlite.begin()?.into()])],
                        Command::Script(script) => sqlite.run(script).map(|()| Vec::new())?,
                        Command::Read(sql, params) => sqlite.read(&sql, &params)?,
                        Command::Query(sql, params) => sqlite.query(&sql, &params)?,
                        Command::Queries(all) => all
                            .iter()
                            .try_fold(Vec::new(), |_, (sql, params)| sqlite.query(sql, params))?,
                    };
                    Ok((Self::Sqlite(sqlite), rows))
                })
                .await
            }
            Self::Postgres(postgres) => {
                let rows = match command {
                    Command::Begin => vec![Row(vec![postgres.begin(&[]).await?.into()])],
                    Command::BeginWith(uploads) => vec![Row(vec![postgres.begin(&uploads).await?.into()])],
                    Command::Script(script) => postgres.run(script).await.map(|()| Vec::new())?,
                    Command::Query(sql, params) => postgres.query(&sql, &params).await?,
                    Command::Queries(all) => postgres.query_all(&all).await?,
                    Command::Read(sql, params) => postgres.read(&sql, &params).await?,
                };
                Ok((Self::Postgres(postgres), rows))
            }
        }
    }
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    spawn_blocking(work).await.map_err(Error::unavailable)?
}
