//! Decides whether the store has room for new work. Results are stored regardless.

use std::collections::HashMap;
use std::path::PathBuf;

use rustix::fs::statvfs;

use super::{PAGE_BYTES, kept};
use crate::counters::{self, Counter};
use crate::error::{Error, Result};
use crate::sql::{Db, Tx, blocking, first_int, params};

/// New work leaves this much of the disk free, because results and even deletions need space in SQLite's log.
const RESERVE: u64 = 16 << 20;

pub(crate) struct Space {
    max_bytes: u64,
    /// Unknown for PostgreSQL.
    on_disk: Option<u64>,
    /// By owner, a size that its kept requests do not reach. Saves a query for each further refusal.
    out_of_reach: HashMap<String, u64>,
    /// If set, kept requests count as room, but stay.
    pub(crate) is_dry_run: bool,
}

impl Space {
    /// Finds the space for up to `wanted` bytes.
    pub(crate) async fn measure(db: &Db, tx: &mut Tx, max_bytes: u64, wanted: u64) -> Result<Self> {
        let mut on_disk = free_on_disk(db.path().map(ToOwned::to_owned)).await?;
        if let Some(free) = &mut on_disk
            && *free < RESERVE + 2 * wanted
        {
            let unused = "SELECT freelist_count * page_size FROM pragma_freelist_count, pragma_page_size";
            *free += first_int(&tx.query(unused, params![]).await?) as u64;
        }
        Ok(Self {
            max_bytes,
            on_disk,
            out_of_reach: HashMap::new(),
            is_dry_run: false,
        })
    }

    /// Returns the reason if there is no room for `bytes`. Otherwise, the caller must add them to the counters.
    pub(crate) async fn refusal(&mut self, tx: &mut Tx, owner: &str, bytes: u64) -> Result<Option<Error>> {
        for name in [owner, ""] {
            let is_for_key = !name.is_empty();
            let limit = self.max_bytes / if is_for_key { 2 } else { 1 };
            let used = counters::get(tx, Counter::Bytes, name).await?;
            let excess = bytes.saturating_add_signed(used).saturating_sub(limit);
            // Results can put a store far above its limit. It then shrinks in steps, so that small work stays cheap.
            let excess = excess.min(bytes.saturating_add(PAGE_BYTES));
            if bytes > limit || (excess > 0 && !self.make_room(tx, name, excess).await?) {
                return Ok(Some(Error::Quota { limit, is_for_key }));
            }
        }
        if let Some(free) = self.on_disk {
            // Data is written to the log, and then to the file.
            let missing = (RESERVE + 2 * bytes).saturating_sub(free);
            if missing > 0 && !self.make_room(tx, "", missing).await? {
                return Ok(Some(Error::disk_full(format!(
                    "only {} MiB are free",
                    free >> 20
                ))));
            }
            self.on_disk = Some(free + missing - 2 * bytes);
        }
        Ok(None)
    }

    /// New work goes before the requests of failed jobs. Returns whether deleting some has freed `bytes`.
    async fn make_room(&mut self, tx: &mut Tx, owner: &str, bytes: u64) -> Result<bool> {
        let out_of_reach = self.out_of_reach.entry(owner.to_owned()).or_insert(u64::MAX);
        if bytes < *out_of_reach {
            match kept::find_spare(tx, owner, bytes).await? {
                Some(_) if self.is_dry_run => {}
                Some(ids) => kept::delete(tx, &ids).await?,
                None => *out_of_reach = bytes,
            }
        }
        Ok(bytes < *out_of_reach)
    }
}

/// Returns how many bytes can be copied, to the log and then to the file, while half of the reserve stays free.
pub(super) async fn room_for_copies(tx: &mut Tx) -> Result<u64> {
    let free = free_on_disk(tx.path.clone()).await?;
    Ok(free.unwrap_or(u64::MAX).saturating_sub(RESERVE / 2) / 2)
}

async fn free_on_disk(path: Option<PathBuf>) -> Result<Option<u64>> {
    let Some(path) = path else {
        return Ok(None);
    };
    let disk = blocking(move || statvfs(&path).map_err(Error::unavailable)).await?;
    // Some file systems report no size.
    Ok((disk.f_blocks > 0).then(|| disk.f_bavail.saturating_mul(disk.f_frsize)))
}
