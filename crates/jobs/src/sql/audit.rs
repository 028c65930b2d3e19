//! Measures the work of statements, for tests.

use std::cell::RefCell;
use std::collections::BTreeMap;

use rusqlite::StatementStatus;

use super::{Db, SqlValue, sqlite};

thread_local! {
    static STATEMENTS: RefCell<BTreeMap<String, Vec<SqlValue>>> = RefCell::default();
}

pub(super) fn record(sql: &str, params: &[SqlValue]) {
    if !sql.starts_with("INSERT") {
        STATEMENTS.with_borrow_mut(|statements| statements.insert(sql.into(), params.into()));
    }
}

/// Returns the statements of this thread since the last call, except insertions.
pub(crate) fn take_statements() -> BTreeMap<String, Vec<SqlValue>> {
    STATEMENTS.take()
}

/// Runs a statement and rolls it back. Returns SQLite's number of steps, or the rows in PostgreSQL's plan.
pub(crate) async fn work(db: &Db, sql: &str, params: Vec<SqlValue>) -> anyhow::Result<u64> {
    if let Some(path) = db.path() {
        let connection = rusqlite::Connection::open(path)?;
        let sql = sql.replace('$', "?");
        let count = move || {
            connection.execute_batch("BEGIN IMMEDIATE")?;
            let mut statement = connection.prepare(&sql)?;
            sqlite::fetch(&mut statement, &params)?;
            Ok(statement.get_status(StatementStatus::VmStep) as u64)
        };
        return Ok(super::blocking(count).await?);
    }
    let plan = db
        .write()
        .await?
        .query(&format!("EXPLAIN (ANALYZE, COSTS OFF) {sql}"), params)
        .await?;
    let rows = plan.iter().map(|row| row.text(0)).map(|line| {
        let after = |label: &str| {
            line.split_once(label)?
                .1
                .split([' ', ')', '.'])
                .next()?
                .parse::<u64>()
                .ok()
        };
        after("rows=").or(after("Filter: ")).unwrap_or(0) * after("loops=").unwrap_or(1)
    });
    Ok(rows.sum())
}
