//! A connection to a SQLite file, which several processes may share. All functions block.

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode, Statement};

use super::file::FirstFile;
use super::value::{Row, SqlValue, millis};
use crate::error::{Error, Result};

/// Below the limit for a statement, so that the error names the lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(4);
/// SQLite has no queue for its lock, so waiting processes poll.
const POLL: Duration = Duration::from_millis(1);
/// After this time, a busy writer leaves a gap for them.
const TURN: Duration = Duration::from_millis(100);
/// With less than `FULL`, or without `fullfsync` on macOS, a power failure could undo a commit.
const SETTINGS: &str = "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; PRAGMA temp_store = MEMORY;
    PRAGMA journal_size_limit = 16777216; PRAGMA fullfsync = ON";
/// Longer statements have many rows of parameters, and rarely repeat.
const MAX_CACHED_LENGTH: usize = 2048;

pub(super) struct Sqlite {
    connection: Connection,
    path: PathBuf,
    file: FirstFile,
    turn_started: Instant,
}

impl Sqlite {
    pub(super) fn open(path: &Path, file: FirstFile) -> Result<Self> {
        file.check(path)?;
        let mut connection = Connection::open(path)?;
        let started = Instant::now();
        let mut first_try = started;
        connection.busy_handler(Some(move |tries| {
            if tries == 0 {
                first_try = Instant::now();
            }
            sleep(POLL);
            first_try.elapsed() < LOCK_TIMEOUT
        }))?;
        // SQLite does not call the handler if two processes switch a new file to WAL.
        while let Err(error) = connection.execute_batch(SETTINGS) {
            if error.sqlite_error_code() != Some(ErrorCode::DatabaseBusy) || started.elapsed() > LOCK_TIMEOUT
            {
                return Err(error.into());
            }
            sleep(POLL);
        }
        connection.set_prepared_statement_cache_capacity(128);
        Ok(Self {
            connection,
            path: path.to_owned(),
            file,
            turn_started: started,
        })
    }

    /// Takes the lock for writes, and returns the time.
    pub(super) fn begin(&mut self) -> Result<i64> {
        if self.turn_started.elapsed() > TURN {
            sleep(2 * POLL);
            self.turn_started = Instant::now();
        }
        self.run("BEGIN IMMEDIATE")?;
        self.file.check(&self.path)?;
        Ok(now())
    }

    pub(super) fn read(&self, sql: &str, params: &[SqlValue]) -> Result<Vec<Row>> {
        self.file.check(&self.path)?;
        self.query(sql, params)
    }

    pub(super) fn run(&self, script: &str) -> Result<()> {
        // Only with this spelling does SQLite order a table by its key, without a separate index.
        Ok(self
            .connection
            .execute_batch(&script.replace("BIGINT PRIMARY KEY", "INTEGER PRIMARY KEY"))?)
    }

    pub(super) fn query(&self, sql: &str, params: &[SqlValue]) -> Result<Vec<Row>> {
        // SQLite would take `$2` for a name, and number it by its first appearance.
        let sql = sql.replace('$', "?");
        if sql.len() > MAX_CACHED_LENGTH {
            return fetch(&mut self.connection.prepare(&sql)?, params);
        }
        fetch(&mut *self.connection.prepare_cached(&sql)?, params)
    }
}

pub(super) fn now() -> i64 {
    millis(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
}

pub(super) fn fetch(statement: &mut Statement<'_>, params: &[SqlValue]) -> Result<Vec<Row>> {
    for (index, value) in params.iter().enumerate() {
        match value {
            SqlValue::Int(number) => statement.raw_bind_parameter(index + 1, *number)?,
            SqlValue::Text(text) => statement.raw_bind_parameter(index + 1, text.as_deref())?,
            SqlValue::Bytes(bytes) => statement.raw_bind_parameter(index + 1, bytes.as_deref())?,
        }
    }
    let columns = statement.column_count();
    let mut cursor = statement.raw_query();
    let mut rows = Vec::new();
    while let Some(row) = cursor.next()? {
        let values = (0..columns).map(|column| match row.get_ref(column)? {
            ValueRef::Null => Ok(SqlValue::Int(None)),
            ValueRef::Integer(number) => Ok(number.into()),
            ValueRef::Text(text) => Ok(String::from_utf8_lossy(text).into_owned().into()),
            ValueRef::Blob(bytes) => Ok(Bytes::copy_from_slice(bytes).into()),
            ValueRef::Real(_) => Err(Error::query("a column has a floating-point number")),
        });
        rows.push(Row(values.collect::<Result<_>>()?));
    }
    Ok(rows)
}

impl From<rusqlite::Error> for Error {
    fn from(error: rusqlite::Error) -> Self {
        // The error's source only repeats its message.
        let message = error.to_string();
        match error.sqlite_error_code() {
            Some(ErrorCode::DiskFull) => Self::disk_full(message),
            Some(ErrorCode::DatabaseBusy) => {
                Self::unavailable("another process keeps the file locked: resume or stop it")
            }
            None | Some(ErrorCode::Unknown | ErrorCode::ConstraintViolation | ErrorCode::TooBig) => {
                Self::query(message)
            }
            Some(_) => Self::unavailable(message),
        }
    }
}
