//! A connection to a SQLite file, which several processes may share. All functions block.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use mosec_files::durable;
use parking_lot::Mutex;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode, Statement};

use super::value::{Row, Value, millis};
use crate::error::{Error, Result};

/// Below the limit for a statement, so that the error names the lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(4);
/// SQLite has no queue for its lock, so waiting processes poll.
const POLL: Duration = Duration::from_millis(1);
/// After this time, a busy writer leaves a gap for them.
const TURN: Duration = Duration::from_millis(100);
/// With less than `FULL`, a power failure could undo a commit.
const SETTINGS: &str = "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; PRAGMA temp_store = MEMORY;
    PRAGMA journal_size_limit = 16777216";
/// Longer statements have many rows of parameters, and rarely repeat.
const MAX_CACHED_LENGTH: usize = 2048;

pub(super) struct Sqlite {
    connection: Connection,
    turn_started: Instant,
}

impl Sqlite {
    pub(super) fn open(path: &Path) -> Result<Self> {
        create_private(path)
            .map_err(|error| Error::unavailable(format!("cannot create {}: {error}", path.display())))?;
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
        Ok(now())
    }

    pub(super) fn run(&self, script: &str) -> Result<()> {
        // Only with this spelling does SQLite order a table by its key, without a separate index.
        Ok(self
            .connection
            .execute_batch(&script.replace("BIGINT PRIMARY KEY", "INTEGER PRIMARY KEY"))?)
    }

    pub(super) fn query(&self, sql: &str, params: &[Value]) -> Result<Vec<Row>> {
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

pub(super) fn fetch(statement: &mut Statement<'_>, params: &[Value]) -> Result<Vec<Row>> {
    for (index, value) in params.iter().enumerate() {
        match value {
            Value::Int(number) => statement.raw_bind_parameter(index + 1, *number)?,
            Value::Text(text) => statement.raw_bind_parameter(index + 1, text.as_deref())?,
            Value::Bytes(bytes) => statement.raw_bind_parameter(index + 1, bytes.as_deref())?,
        }
    }
    let columns = statement.column_count();
    let (mut cursor, mut rows) = (statement.raw_query(), Vec::new());
    while let Some(row) = cursor.next()? {
        let values = (0..columns).map(|column| match row.get_ref(column)? {
            ValueRef::Null => Ok(Value::Int(None)),
            ValueRef::Integer(number) => Ok(number.into()),
            ValueRef::Text(text) => Ok(String::from_utf8_lossy(text).into_owned().into()),
            ValueRef::Blob(bytes) => Ok(Bytes::copy_from_slice(bytes).into()),
            ValueRef::Real(_) => Err(Error::query("a column has a floating-point number")),
        });
        rows.push(Row(values.collect::<Result<_>>()?));
    }
    Ok(rows)
}

/// Creates the file if it is missing. SQLite gives its other files the same mode.
fn create_private(path: &Path) -> io::Result<()> {
    // Closing a file releases all locks of this process on it, so no other thread may connect before that.
    static CREATING: Mutex<()> = Mutex::new(());
    let _creating = CREATING.lock();
    if path.is_dir() {
        return Err(io::Error::other(
            "it is a directory: name a file in it, such as jobs.db",
        ));
    }
    if path.exists() {
        return Ok(());
    }
    durable::create_dir(durable::parent(path))?;
    OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)?;
    durable::sync(durable::parent(path))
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
