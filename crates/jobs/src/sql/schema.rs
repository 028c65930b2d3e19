//! Creates the tables, and checks their version.

use super::connection::{SqlCommand, SqlConnection};
use super::grants;
use super::value::{Row, params};
use crate::error::{Error, Result};
use crate::job::new_id;

const VERSION: i64 = 1;
const TABLES: &str = concat!(include_str!("schema.sql"), include_str!("../bulk/schema.sql"));

/// Prepares a new connection. It writes only to an empty database.
pub(super) async fn prepare(connection: &mut SqlConnection) -> Result<()> {
    if !exists(connection).await? {
        connection.run(SqlCommand::Begin, 0).await?;
        // Another gateway may have got the lock first.
        if !exists(connection).await? {
            connection.run(SqlCommand::Script(TABLES), 0).await?;
            if matches!(connection, SqlConnection::Postgres(_)) {
                connection.run(SqlCommand::Script(grants::REVOKE), 0).await?;
            }
            let insert = "INSERT INTO mosec_store (id, version) VALUES ($1, $2)".into();
            connection
                .run(SqlCommand::Query(insert, params![new_id(""), VERSION]), 0)
                .await?;
        }
        connection.run(SqlCommand::Script("COMMIT"), 0).await?;
    }
    identify(
        &connection
            .run(SqlCommand::Query(IDENTIFY.into(), params![]), 0)
            .await?,
    )
    .map(drop)
}

pub(super) const IDENTIFY: &str = "SELECT id, version FROM mosec_store";

/// Returns the ID from the result of [`IDENTIFY`].
pub(super) fn identify(rows: &[Row]) -> Result<String> {
    match rows.first() {
        None => Err(Error::unavailable(
            "the table mosec_store is empty: restore the whole backup",
        )),
        Some(row) if row.int(1) > VERSION => Err(Error::NewerSchema {
            found: row.int(1),
            supported: VERSION,
        }),
        Some(row) => Ok(row.text(0)),
    }
}

pub(super) async fn exists(connection: &mut SqlConnection) -> Result<bool> {
    let sql = match connection {
        SqlConnection::Sqlite(_) => "SELECT 1 FROM sqlite_master WHERE name = 'mosec_store'",
        _ => {
            "SELECT 1 FROM pg_tables WHERE tablename = 'mosec_store' AND schemaname = ANY (current_schemas(false))"
        }
    };
    Ok(!connection
        .run(SqlCommand::Query(sql.into(), params![]), 0)
        .await?
        .is_empty())
}
