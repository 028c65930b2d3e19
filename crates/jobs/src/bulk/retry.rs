//! Reads the failed lines of a batch, and runs them again as a new batch of the same input file.

use std::collections::HashSet;

use ring::digest::{SHA256, digest};
use serde_json::Value;

use super::batches::{BatchRequest, BulkBatch};
use super::part::{decode, encode};
use super::routes::Routes;
use crate::sql::params;
use crate::{Error, Result, Store};

/// Hashes of `custom_id`s, which may be long.
#[derive(Default)]
pub(super) struct LineIds(HashSet<[u8; 16]>);

impl LineIds {
    pub(super) fn contains(&self, custom_id: &str) -> bool {
        self.0.contains(&hash(custom_id))
    }
}

impl Store {
    /// Returns the ID of the new batch, or the reason why there is none.
    pub(crate) async fn retry_batch(
        &self,
        batch: &BulkBatch,
        routes: &Routes,
    ) -> Result<Result<String, String>> {
        let mut request = BatchRequest {
            retry_of: Some(batch.id.clone()),
            ..batch.request.clone()
        };
        request
            .metadata
            .get_or_insert_default()
            .insert("retry_of".into(), batch.id.clone());
        let sql = "SELECT id FROM mosec_batches WHERE input_file = $1 AND request = $2";
        if let Some(row) = self
            .db()
            .read(sql, params![&request.input_file, encode(&request)])
            .await?
            .pop()
        {
            return Ok(Err(format!(
                "the batch was already retried as {}: if that one has not succeeded, retry or delete it",
                row.text(0)
            )));
        }
        let gone = || {
            "a file of the batch is deleted: if `mosectl batch` has sent it, use its --retry-failed"
                .to_owned()
        };
        if self.file(batch.files()[1].0, &batch.owner).await?.is_none() {
            return Ok(Err(gone()));
        }
        match self.create_batch(&batch.owner, &request, routes).await {
            Err(full @ Error::Quota { .. }) => Ok(Err(full.to_string())),
            created => Ok(created?.map(|new| new.id).ok_or_else(gone)),
        }
    }

    /// Returns `None` if the batch or its error file has been deleted.
    pub(super) async fn failed_ids(&self, id: &str, owner: &str) -> Result<Option<LineIds>> {
        let Some(batch) = self.batch(id, owner).await? else {
            return Ok(None);
        };
        let mut ids = LineIds::default();
        let add = |line: Value| ids.0.extend(line["custom_id"].as_str().map(hash));
        self.read_failed_lines(&batch, u64::MAX, add).await?;
        Ok((ids.0.len() as u64 == batch.failed).then_some(ids))
    }

    /// Visits the lines in about the first `bytes` of the error file.
    pub(crate) async fn read_failed_lines(
        &self,
        batch: &BulkBatch,
        bytes: u64,
        mut visit: impl FnMut(Value),
    ) -> Result<()> {
        let mut offset = 0;
        let mut line = Vec::new();
        while offset < bytes {
            let chunk = self.read_file(batch.files()[1].0, offset).await?;
            if chunk.is_empty() {
                break;
            }
            offset += chunk.len() as u64;
            for piece in chunk.split_inclusive(|&byte| byte == b'\n') {
                line.extend_from_slice(piece);
                if piece.ends_with(b"\n") {
                    visit(parse(&std::mem::take(&mut line))?);
                }
            }
        }
        Ok(())
    }
}

/// Leaves out a response that a `Value` cannot hold, such as one with half of a surrogate pair.
fn parse(line: &[u8]) -> Result<Value> {
    #[derive(serde::Deserialize, serde::Serialize)]
    struct Names {
        id: String,
        custom_id: String,
    }
    decode(line).or_else(|_| Ok(serde_json::json!(decode::<Names>(line)?)))
}

fn hash(custom_id: &str) -> [u8; 16] {
    let hash = digest(&SHA256, custom_id.as_bytes());
    std::array::from_fn(|index| hash.as_ref()[index])
}
