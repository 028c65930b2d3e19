//! Writes a file while its bytes arrive.

use std::time::Duration;

use bytes::Bytes;

use super::files::{self, CHUNK_BYTES, File};
use crate::sql::Tx;
use crate::{Result, Store};

/// Time without a new chunk after which the gateway of an upload counts as dead.
const ABANDONED_MS: i64 = 30 * 60_000;

/// A file that is not visible yet. Dropping it deletes the file.
pub struct Upload {
    store: Store,
    owner: String,
    id: String,
    buffer: Vec<u8>,
    is_finished: bool,
}

impl Store {
    /// Starts an upload, if the quota has room for its expected size.
    pub async fn upload(&self, owner: &str, expected_bytes: u64) -> Result<Upload> {
        let mut tx = self.db().write().await?;
        self.check_quota(&mut tx, owner, expected_bytes, false).await?;
        let expires = tx.now() + ABANDONED_MS;
        let id = files::create(&mut tx, owner, "batch", expires).await?;
        let upload = Upload {
            store: self.clone(),
            owner: owner.into(),
            id,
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
    async fn append(&mut self) -> Result<Tx> {
        let data = Bytes::from(std::mem::take(&mut self.buffer));
        let mut tx = self.store.db().write_large(std::slice::from_ref(&data)).await?;
        self.store
            .check_quota(&mut tx, &self.owner, data.len() as u64, true)
            .await?;
        let expires = tx.now() + ABANDONED_MS;
        files::append(&mut tx, &self.id, data, expires).await?;
        Ok(tx)
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if !self.is_finished
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let (store, id) = (self.store.clone(), std::mem::take(&mut self.id));
            // If this fails, the file expires.
            runtime.spawn(async move {
                let mut tx = store.db().write().await?;
                files::discard(&mut tx, &id).await?;
                tx.commit().await
            });
        }
    }
}
