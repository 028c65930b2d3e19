//! A connection to either database, with time limits.

use std::time::Duration;

use futures_util::future::BoxFuture;
use mosec_tasks::spawn_blocking;

use super::file::FirstFile;
use super::postgres::Postgres;
use super::progress::{TransferProgress, time_for};
use super::sqlite::Sqlite;
use super::value::{Row, SqlValue, Statement};
use crate::error::{Error, Result};
use crate::location::{Location, StoreKind};

/// Data of this size travels to and from PostgreSQL without the lock for writes.
pub(super) const LARGE_BYTES: u64 = 1 << 20;
/// The rate at which smaller data must at least leave the buffers of the network, which hide its progress.
const BUFFERED_BYTES_PER_MILLISECOND: u64 = 100;

/// It closes if a command fails or is cancelled, which rolls back its transaction.
#[derive(Default)]
pub(super) enum SqlConnection {
    #[default]
    Closed,
    Sqlite(Box<Sqlite>),
    Postgres(Box<Postgres>),
}

pub(super) enum SqlCommand {
    /// Starts a transaction that writes. Returns one row with the time.
    Begin,
    /// Same as `Begin`, but PostgreSQL runs these statements before it takes the lock.
    BeginWith(Vec<Statement>),
    /// Statements without parameters and results.
    Script(&'static str),
    /// A statement in the current transaction.
    Query(String, Vec<SqlValue>),
    /// Several of them. Returns the rows of the last one.
    Queries(Vec<Statement>),
    /// A statement outside of a transaction.
    Read(String, Vec<SqlValue>),
}

impl SqlConnection {
    pub(super) async fn open(
        location: &Location,
        file: FirstFile,
        transfers: &TransferProgress,
    ) -> Result<Self> {
        let open = async {
            Ok(match location.0.clone() {
                StoreKind::Sqlite(path) => {
                    Self::Sqlite(Box::new(blocking(move || Sqlite::open(&path, file)).await?))
                }
                StoreKind::Postgres(servers) => {
                    Self::Postgres(Box::new(Postgres::open(*servers, transfers).await?))
                }
            })
        };
        TransferProgress::new().limit(time_for(0), Box::pin(open)).await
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
    pub(super) fn run(&mut self, command: SqlCommand, bytes: u64) -> BoxFuture<'_, Result<Vec<Row>>> {
        Box::pin(async move {
            let (progress, buffered) = match &*self {
                Self::Postgres(postgres) => {
                    (postgres.watch(bytes >= LARGE_BYTES), bytes.min(2 * LARGE_BYTES))
                }
                _ => (TransferProgress::new(), 0),
            };
            let silence = time_for(bytes) + Duration::from_millis(buffered / BUFFERED_BYTES_PER_MILLISECOND);
            let rows;
            (*self, rows) = progress
                .limit(silence, std::mem::take(self).run_owned(command))
                .await?;
            Ok(rows)
        })
    }

    async fn run_owned(self, command: SqlCommand) -> Result<(Self, Vec<Row>)> {
        match self {
            Self::Closed => Err(Error::unavailable("the connection is closed")),
            Self::Sqlite(mut sqlite) => {
                blocking(move || {
                    let rows = match command {
                        SqlCommand::Begin | SqlCommand::BeginWith(_) => {
                            vec![Row(vec![sqlite.begin()?.into()])]
                        }
                        SqlCommand::Script(script) => sqlite.run(script).map(|()| Vec::new())?,
                        SqlCommand::Read(sql, params) => sqlite.read(&sql, &params)?,
                        SqlCommand::Query(sql, params) => sqlite.query(&sql, &params)?,
                        SqlCommand::Queries(all) => all
                            .iter()
                            .try_fold(Vec::new(), |_, (sql, params)| sqlite.query(sql, params))?,
                    };
                    Ok((Self::Sqlite(sqlite), rows))
                })
                .await
            }
            Self::Postgres(postgres) => {
                let rows = match command {
                    SqlCommand::Begin => vec![Row(vec![postgres.begin(&[]).await?.into()])],
                    SqlCommand::BeginWith(uploads) => vec![Row(vec![postgres.begin(&uploads).await?.into()])],
                    SqlCommand::Script(script) => postgres.run(script).await.map(|()| Vec::new())?,
                    SqlCommand::Query(sql, params) => postgres.query(&sql, &params).await?,
                    SqlCommand::Queries(all) => postgres.query_all(&all).await?,
                    SqlCommand::Read(sql, params) => postgres.read(&sql, &params).await?,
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
