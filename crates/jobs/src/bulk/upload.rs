//! Writes a file while its bytes arrive.

use std::time::Duration;

use bytes::Bytes;

use super::files::{self, CHUNK_BYTES, File};
use crate::sql::{Tx, params};
use crate::tables::space::Space;
use crate::{Result, Store};

/// Time without a new chunk after which the gateway of an upload counts as dead.
const ABANDONED_MS: i64 = 30 * 60_000;
/// The same for the body of a job, which does not wait for a client.
const ABANDONED_BODY_MS: i64 = 60_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Content {
    Lines,
    Request,
    /// Only the disk limits results.
    Result,
}

impl Content {
    fn purpose(self) -> &'static str {
        if self == Self::Lines {
            "batch"
        } else {
            files::NEW_BODY
        }
    }

    fn expiry(self, tx: &Tx) -> i64 {
        tx.now()
            + if self == Self::Lines {
                ABANDONED_MS
            } else {
                ABANDONED_BODY_MS
            }
    }
}

/// A file that is not visible yet. Dropping it deletes the file, unless a job has it.
pub struct Upload {
    store: Store,
    owner: String,
    pub(super) id: String,
    content: Content,
    buffer: Vec<u8>,
    is_finished: bool,
}

impl Store {
    /// Starts an upload, if the quota has room for its expected size.
    pub async fn upload(&self, owner: &str, expected_bytes: u64) -> Result<Upload> {
        self.begin_upload(owner, expected_bytes, Content::Lines).await
    }

    async fn check_disk(&self, tx: &mut Tx, bytes: u64) -> Result<()> {
        let mut space = Space::measure(self.db(), tx, u64::MAX, bytes).await?;
        space.refusal(tx, "", bytes).await?.map_or(Ok(()), Err)
    }

    pub(super) async fn begin_upload(
        &self,
        owner: &str,
        expected_bytes: u64,
        content: Content,
    ) -> Result<Upload> {
        let mut tx = self.db().write().await?;
        if content == Content::Result {
            // The check doubles the size for the log, which holds only a few chunks.
            self.check_disk(&mut tx, expected_bytes / 2).await?;
        } else {
            self.check_quota(&mut tx, owner, expected_bytes, false).await?;
        }
        let expires = content.expiry(&tx);
        let id = files::create(&mut tx, owner, content.purpose(), expires).await?;
        let upload = Upload {
            store: self.clone(),
            owner: owner.into(),
            id,
            content,
            buffer: Vec::new(),
            is_finished: false,
        };
        tx.commit().await?;
        Ok(upload)
    }
}

impl Upload {
    pub async fn write(&mut self, mut data: &[u8]) -> Result<()> {
        // Only full chunks are large enough to travel without the lock.
        while let Some((piece, rest)) = data.split_at_checked(CHUNK_BYTES - self.buffer.len())
            && !rest.is_empty()
        {
            self.buffer.extend_from_slice(piece);
            self.append().await?.commit().await?;
            data = rest;
        }
        self.buffer.extend_from_slice(data);
        Ok(())
    }

    /// Makes the file visible. Returns `None` if the upload has paused for so long that it was deleted.
    pub async fn finish(mut self, name: &str, keep: Duration) -> Result<Option<File>> {
        let mut tx = self.append().await?;
        let expires = tx.now() + keep.as_millis() as i64;
        files::publish(&mut tx, &self.id, name, expires).await?;
        let file = files::find(&mut tx, &self.id, &self.owner).await?;
        tx.commit().await?;
        self.is_finished = true;
        Ok(file)
    }

    /// Begins a transaction that stores the buffer.
    pub(super) async fn append(&mut self) -> Result<Tx> {
        let data = Bytes::from(std::mem::take(&mut self.buffer));
        let mut tx = self.store.db().write_large(std::slice::from_ref(&data)).await?;
        match self.content {
            Content::Result => self.store.check_disk(&mut tx, data.len() as u64).await?,
            _ => {
                self.store
                    .check_quota(&mut tx, &self.owner, data.len() as u64, true)
                    .await?
            }
        }
        let expires = self.content.expiry(&tx);
        files::append(&mut tx, &self.id, data, expires).await?;
        Ok(tx)
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if !self.is_finished
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let store = self.store.clone();
            let id = std::mem::take(&mut self.id);
            let unused = params![&id, self.content.purpose()];
            // If this fails, the file expires.
            runtime.spawn(async move {
                let mut tx = store.db().write().await?;
                let sql = "SELECT id FROM mosec_files WHERE id = $1 AND purpose = $2";
                if !tx.query(sql, unused).await?.is_empty() {
                    files::discard(&mut tx, &id).await?;
                }
                tx.commit().await
            });
        }
    }
}
