//! Hot path. Limits the memory that all request bodies use together.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mosec_types::ErrorCode;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Unit in which body memory is reserved. Single bytes would be too small, because a semaphore grants at most
/// 2^32 permits at once.
const BLOCK_BYTES: usize = 1024;

/// Limits the memory that all request bodies use together. Clones share the limit.
#[derive(Clone)]
pub(crate) struct BodyMemory {
    free_blocks: Arc<Semaphore>,
    total_blocks: u32,
    /// Maximum time that a body waits for memory.
    timeout: Duration,
}

impl BodyMemory {
    pub(crate) fn new(max_bytes: u64, timeout: Duration) -> Self {
        let blocks = u32::try_from(max_bytes.div_ceil(BLOCK_BYTES as u64)).unwrap_or(u32::MAX);
        Self {
            free_blocks: Arc::new(Semaphore::new(blocks as usize)),
            total_blocks: blocks,
            timeout,
        }
    }

    /// Returns the number of reserved bytes.
    pub(crate) fn used_bytes(&self) -> usize {
        (self.total_blocks as usize - self.free_blocks.available_permits()) * BLOCK_BYTES
    }

    /// Returns whether at least half of the memory stays free if a body reserves `bytes`.
    pub(crate) fn is_half_free_after(&self, bytes: usize) -> bool {
        let free_blocks = self.free_blocks.available_permits();
        free_blocks.saturating_sub(bytes.div_ceil(BLOCK_BYTES)) >= self.total_blocks as usize / 2
    }

    /// Increases `permit` to `bytes`, or to the total memory if `bytes` is larger. Such a body must wait
    /// until no other body uses memory.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::BodyMemory`] if other bodies do not release enough memory in time.
    pub(crate) async fn grow(&self, permit: &mut MemoryPermit, bytes: usize) -> Result<(), ErrorCode> {
        let needed = u32::try_from(bytes.div_ceil(BLOCK_BYTES)).unwrap_or(u32::MAX);
        let reserved = permit.0.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let missing = needed.min(self.total_blocks).saturating_sub(reserved as u32);
        if missing == 0 {
            return Ok(());
        }
        let added = match self.free_blocks.clone().try_acquire_many_owned(missing) {
            Ok(added) => added,
            Err(_) => {
                let acquire = self.free_blocks.clone().acquire_many_owned(missing);
                match tokio::time::timeout(self.timeout, acquire).await {
                    Ok(Ok(added)) => added,
                    Ok(Err(_)) | Err(_) => return Err(ErrorCode::BodyMemory),
                }
            }
        };
        match &mut permit.0 {
            Some(reserved) => reserved.merge(added),
            None => permit.0 = Some(added),
        }
        Ok(())
    }
}

/// Memory that is reserved for one body. Dropping the permit releases it.
#[derive(Default)]
pub(crate) struct MemoryPermit(Option<OwnedSemaphorePermit>);

impl MemoryPermit {
    /// Releases the memory beyond `bytes`.
    pub(crate) fn shrink(&mut self, bytes: usize) {
        if let Some(permit) = &mut self.0 {
            let excess = permit.num_permits().saturating_sub(bytes.div_ceil(BLOCK_BYTES));
            drop(permit.split(excess));
        }
    }

    /// Attaches the permit to a body. The memory is released when the last clone of the result is dropped,
    /// because a worker may use the body for longer than its client waits.
    pub(crate) fn attach_to(self, body: Bytes) -> Bytes {
        Bytes::from_owner(ReservedBody { body, _permit: self })
    }
}

/// A body and its memory.
struct ReservedBody {
    body: Bytes,
    _permit: MemoryPermit,
}

impl AsRef<[u8]> for ReservedBody {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn memory_is_reserved_in_blocks_and_released_on_drop() {
        let memory = BodyMemory::new(4096, TIMEOUT);
        let mut permit = MemoryPermit::default();
        for (bytes, used) in [(0, 0), (1, 1024), (1024, 1024), (1025, 2048), (4096, 4096)] {
            memory.grow(&mut permit, bytes).await.unwrap();
            assert_eq!(memory.used_bytes(), used, "{bytes}");
        }
        let mut other = MemoryPermit::default();
        assert_eq!(memory.grow(&mut other, 1).await, Err(ErrorCode::BodyMemory));
        drop(permit);
        memory
            .grow(&mut other, 1 << 30)
            .await
            .expect("a body larger than the total memory gets all of it");
        assert_eq!(memory.used_bytes(), 4096);
        drop(other);
        assert_eq!(memory.used_bytes(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_body_gets_released_memory() {
        let memory = BodyMemory::new(4096, TIMEOUT);
        let (mut first, mut second) = (MemoryPermit::default(), MemoryPermit::default());
        memory.grow(&mut first, 4096).await.unwrap();
        let (result, ()) = tokio::join!(memory.grow(&mut second, 4096), async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            drop(first);
        });
        assert_eq!(result, Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn the_memory_of_a_body_is_released_with_its_last_clone() {
        let memory = BodyMemory::new(4096, TIMEOUT);
        let mut permit = MemoryPermit::default();
        memory.grow(&mut permit, 1024).await.unwrap();
        let body = permit.attach_to(Bytes::from_static(b"abc"));
        let clone = body.clone();
        drop(body);
        assert_eq!((&clone[..], memory.used_bytes()), (&b"abc"[..], 1024));
        drop(clone);
        assert_eq!(memory.used_bytes(), 0);
    }
}
