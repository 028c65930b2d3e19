//! A connection to either database, with time limits.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::task::spawn_blocking;

use super::file::FirstFile;
use super::postgres::Postgres;
use super::sqlite::Sqlite;
use super::value::{Row, Value};
use crate::error::{Error, Result};
use crate::location::{Kind, Location};

const TIMEOUT: Duration = Duration::from_secs(5);
/// The slowest transfer that does not count as a failure, which is 4 MB/s.
const BYTES_PER_MILLISECOND: u64 = 4000;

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
    /// Statements without parameters and results.
    Script(&'static str),
    /// A statement in the current transaction.
    Query(String, Vec<Value>),
    /// A statement outside of a transaction.
    Read(String, Vec<Value>),
}

impl Connection {
    pub(super) async fn open(location: &Location, file: FirstFile) -> Result<Self> {
        let open = async {
            Ok(match location.0.clone() {
                Kind::Sqlite(path) => {
                    Self::Sqlite(Box::new(blocking(move || Sqlite::open(&path, file)).await?))
                }
                Kind::Postgres(config, trust) => {
                    Self::Postgres(Box::new(Postgres::open(&config, trust).await?))
                }
            })
        };
        in_time(0, Box::pin(open)).await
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
            let rows;
            (*self, rows) = in_time(bytes, std::mem::take(self).run_owned(command)).await?;
            Ok(rows)
        })
    }

    async fn run_owned(self, command: Command) -> Result<(Self, Vec<Row>)> {
        match self {
            Self::Closed => Err(Error::unavailable("the connection is closed")),
            Self::Sqlite(mut sqlite) => {
                blocking(move || {
                    let rows = match command {
                        Command::Begin => vec![Row(vec![sqlite.begin()?.into()])],
                        Command::Script(script) => sqlite.run(script).map(|()| Vec::new())?,
                        Command::Read(sql, params) => sqlite.read(&sql, &params)?,
                        Command::Query(sql, params) => sqlite.query(&sql, &params)?,
                    };
                    Ok((Self::Sqlite(sqlite), rows))
                })
                .await
            }
            Self::Postgres(postgres) => {
                let rows = match command {
                    Command::Begin => vec![Row(vec![postgres.begin().await?.into()])],
                    Command::Script(script) => postgres.run(script).await.map(|()| Vec::new())?,
                    Command::Query(sql, params) => postgres.query(&sql, &params).await?,
                    Command::Read(sql, params) => postgres.read(&sql, &params).await?,
                };
                Ok((Self::Postgres(postgres), rows))
            }
        }
    }
}

/// Limits the time of work that transfers about `bytes`.
pub(crate) async fn in_time<T>(bytes: u64, work: impl Future<Output = Result<T>>) -> Result<T> {
    let limit = TIMEOUT + Duration::from_millis(bytes / BYTES_PER_MILLISECOND);
    let result = tokio::time::timeout(limit, work).await;
    result.map_err(|_| Error::unavailable(format!("it did not answer within {} s", limit.as_secs())))?
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    spawn_blocking(work).await.map_err(Error::unavailable)?
}
