//! Errors of the store.

use std::error::Error as StdError;
use std::sync::Arc;

pub type Result<T, E = Error> = std::result::Result<T, E>;
type Cause = Box<dyn StdError + Send + Sync>;

/// Clients may see the message. The source can name hosts and paths, so it is only for operators.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    #[error("the location of the job store is invalid: {0}")]
    Location(String),
    #[error("the job store is unavailable")]
    Unavailable { source: Arc<dyn StdError + Send + Sync> },
    #[error("the disk of the job store is full: delete finished jobs and files, or free space on it")]
    DiskFull { source: Arc<dyn StdError + Send + Sync> },
    #[error(
        "the job store is full: {} may use {} MiB; delete finished jobs and files with `mosectl jobs`, or raise --job-store-mib",
        if *is_for_key { "one key" } else { "all jobs and files" },
        *limit as f64 / 1_048_576.0
    )]
    Quota { limit: u64, is_for_key: bool },
    #[error("this Idempotency-Key belongs to a different request: use a new key for each job")]
    KeyReused,
    #[error("another service or cluster uses the job store: restart this one with a --job-store of its own")]
    OtherService,
    #[error(
        "the job store has schema version {found}, but this release supports only {supported}: upgrade the gateway, \
         or give it another --job-store"
    )]
    NewerSchema { found: i64, supported: i64 },
    #[error("the job store rejected a query")]
    Query { source: Arc<dyn StdError + Send + Sync> },
}

impl Error {
    pub(crate) fn unavailable(cause: impl Into<Cause>) -> Self {
        Self::Unavailable {
            source: Arc::from(cause.into()),
        }
    }

    pub(crate) fn disk_full(cause: impl Into<Cause>) -> Self {
        Self::DiskFull {
            source: Arc::from(cause.into()),
        }
    }

    pub fn query(cause: impl Into<Cause>) -> Self {
        Self::Query {
            source: Arc::from(cause.into()),
        }
    }
}
