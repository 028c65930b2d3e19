//! Removes files that were deleted, abandoned or have expired, and old batches.

use super::{batches, files};
use crate::sql::params;
use crate::tables::overdue;
use crate::{Result, Store, counters};
use futures_util::future::BoxFuture;

impl Store {
    /// Removes a few MiB, and returns whether there was anything to remove.
    pub fn clean_up_bulk(&self) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move { self.clean_up_bulk_at(self.db().now().await?).await })
    }

    pub(super) async fn clean_up_bulk_at(&self, now: i64) -> Result<bool> {
        Ok(self.shorten_file(now).await? || self.delete_batch(now).await?)
    }

    /// Returns the ID of the row that `sql` selects with its expiry, unless its removal must wait.
    async fn first_to_remove(&self, sql: &str, now: i64) -> Result<Option<String>> {
        let Some(row) = self.db().read(sql, params![now]).await?.pop() else {
            return Ok(None);
        };
        let may_remove = overdue::may_remove(self.db(), row.int(1), now).await?;
        Ok(may_remove.then(|| row.text(0)))
    }

    async fn shorten_file(&self, now: i64) -> Result<bool> {
        let sql = "SELECT id, expires FROM mosec_files AS f WHERE expires <= $1 AND NOT EXISTS \
            (SELECT 1 FROM mosec_batches WHERE input_file = f.id AND started IS NULL AND ending IS NULL) \
            ORDER BY expires LIMIT 1";
        if self.first_to_remove(sql, now).await?.is_none() {
            return Ok(false);
        }
        let mut tx = self.db().write().await?;
        for row in tx.query(sql, params![now]).await? {
            let id = row.text(0);
            files::discard(&mut tx, &id).await?;
            // From the end, so that a download in progress sees no gap.
            let sql = "DELETE FROM mosec_file_chunks WHERE file = $1 AND \
                start > (SELECT max(start) FROM mosec_file_chunks WHERE file = $1) - $2 RETURNING start";
            if tx
                .query(sql, params![&id, 2 * files::CHUNK_BYTES])
                .await?
                .is_empty()
            {
                tx.query("DELETE FROM mosec_files WHERE id = $1", params![id])
                    .await?;
            }
        }
        tx.commit().await?;
        Ok(true)
    }

    async fn delete_batch(&self, now: i64) -> Result<bool> {
        // A batch that a user has deleted is kept until it has finished, and is not overdue.
        let sql = "SELECT id, CASE WHEN kept_until = finished THEN 0 ELSE kept_until END FROM mosec_batches \
            WHERE kept_until <= $1 ORDER BY kept_until LIMIT 1";
        let Some(id) = self.first_to_remove(sql, now).await? else {
            return Ok(false);
        };
        let mut tx = self.db().write().await?;
        for row in tx
            .query(
                "DELETE FROM mosec_batches WHERE id = $1 RETURNING owner, request",
                params![&id],
            )
            .await?
        {
            counters::add_bytes(&mut tx, &row.text(0), -batches::row_bytes(&row.text(1)));
        }
        let sql =
            "DELETE FROM mosec_counters WHERE kind IN ('succeeded', 'failed', 'cancelled') AND name = $1";
        tx.query(sql, params![id]).await?;
        tx.commit().await?;
        Ok(true)
    }
}
