//! The exceptions of failed lines. They are chunks of the error file with a negative start, so gateways of all releases
//! delete them with the file, and none sends them to a client.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::batches::BulkBatch;
use super::files::CHUNK_BYTES;
use super::part::{decode, encode};
use crate::sql::{Tx, params};
use crate::{Result, Store};

/// Errors are grouped in this much of each error file, which is about 3,000 lines.
pub(crate) const ERROR_BYTES: u64 = 1 << 20;

/// By the ID of the line.
pub(crate) type Exceptions = BTreeMap<String, String>;

/// Adds those of the next lines, unless they are too late in the file to be grouped.
pub(super) async fn add(tx: &mut Tx, batch: &BulkBatch, exceptions: &Exceptions) -> Result<()> {
    let file = batch.files()[1].0;
    let limit = ERROR_BYTES + CHUNK_BYTES as u64;
    let sql = "SELECT id FROM mosec_files WHERE id = $1 AND expires > 0 AND bytes < $2";
    if !exceptions.is_empty() && !tx.query(sql, params![file, limit]).await?.is_empty() {
        let start = -1 - batch.written as i64;
        let data = Bytes::from(encode(exceptions));
        let sql = "INSERT INTO mosec_file_chunks (file, start, data) VALUES ($1, $2, $3)";
        tx.query(sql, params![file, start, data]).await?;
    }
    Ok(())
}

impl Store {
    pub(crate) async fn exceptions(&self, batch: &BulkBatch) -> Result<Exceptions> {
        let sql = "SELECT data FROM mosec_file_chunks WHERE file = $1 AND start < 0";
        let mut all = Exceptions::new();
        for row in self.db().read(sql, params![batch.files()[1].0]).await? {
            all.extend(decode::<Exceptions>(&row.bytes(0))?);
        }
        Ok(all)
    }
}
