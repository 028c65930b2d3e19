//! Hot path. Reads request bodies within their limits, and limits the memory that all bodies use together.
//!
//! A body that has already arrived is used without a timer or a copy. Before the gateway waits for the rest
//! of a body, it checks whether it would reject the request anyway.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Frame, Incoming};
use hyper::header::EXPECT;
use hyper::{Request, Version};
use mosec_types::ErrorCode;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::config::{Config, MIN_BODY_RATE};
use crate::limits::clients::UploadPermit;

/// Unit in which body memory is reserved. Single bytes would be too small, because a semaphore grants at most
/// 2^32 permits at once.
const BLOCK_BYTES: usize = 1024;

/// Maximum memory that is reserved when the first of several pieces of a body arrives, unless the piece is larger.
/// A larger declared length is not reserved at once, because the client may never send that much.
const INITIAL_BYTES: usize = 256 * 1024;

/// Replaces [`INITIAL_BYTES`] for bodies with a declared length, while half of the memory stays free.
/// Most bodies are then never copied into a larger buffer.
const DECLARED_INITIAL_BYTES: usize = 4 << 20;

/// Maximum number of bytes that are read and dropped after a request was rejected, so that its client can
/// read the response and reuse the connection. If the rest of the body is larger, the connection is closed.
const MAX_DISCARDED_BYTES: usize = 16 << 20;
pub(crate) const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);

/// Limits the memory that all request bodies use together. Clones share the limit.
#[derive(Clone)]
pub(crate) struct BodyMemory {
    free_blocks: Arc<Semaphore>,
    total_blocks: u32,
    /// Maximum time that a body waits for memory.
    timeout: Duration,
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

impl BodyMemory {
    pub(crate) fn new(config: &Config) -> Self {
        Self::with_limit(config.max_body_bytes, config.body_memory_wait)
    }

    pub(crate) fn with_limit(max_bytes: u64, timeout: Duration) -> Self {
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
    fn is_half_free_after(&self, bytes: usize) -> bool {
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

/// Limits for one body.
pub(crate) struct BodyLimits {
    pub(crate) max_bytes: usize,
    /// Maximum time between two pieces of the body.
    pub(crate) idle_timeout: Duration,
    /// Maximum time for the whole body. [`MIN_BODY_RATE`] extends it for large bodies.
    pub(crate) total_timeout: Duration,
}

/// Reads one request body.
pub(crate) struct BodyReader<'a> {
    pub(crate) body: &'a mut Incoming,
    pub(crate) memory: &'a BodyMemory,
    pub(crate) permit: &'a mut MemoryPermit,
    pub(crate) limits: BodyLimits,
    /// Whether the client sends the body only after `100 Continue`. Hyper sends this response when the body
    /// is first read.
    pub(crate) expects_continue: bool,
    /// Whether the client must send the rest of this body before its next request on the connection, as in HTTP/1.
    pub(crate) blocks_next_request: bool,
}

impl BodyReader<'_> {
    /// Reads the whole body. Calls `check_admission` and `admit_upload` at most once, before it waits for the client,
    /// and stops if one of them fails. A body that arrives in several pieces is an upload even if it needs no wait.
    ///
    /// # Errors
    ///
    /// Returns the error to respond with. If the rest of the body blocks the next request, it is discarded first.
    pub(crate) async fn read(
        mut self,
        check_admission: impl Fn() -> Result<(), ErrorCode>,
        admit_upload: impl Fn() -> Result<UploadPermit, ErrorCode>,
    ) -> Result<Bytes, ErrorCode> {
        let result = self.read_whole(check_admission, admit_upload).await;
        if matches!(result, Err(code) if code != ErrorCode::BodyUnreadable) {
            // The received part was dropped, and other bodies may wait for its memory.
            *self.permit = MemoryPermit::default();
            self.discard().await;
        }
        result
    }

    async fn read_whole(
        &mut self,
        check_admission: impl Fn() -> Result<(), ErrorCode>,
        admit_upload: impl Fn() -> Result<UploadPermit, ErrorCode>,
    ) -> Result<Bytes, ErrorCode> {
        let declared_bytes = self
            .body
            .size_hint()
            .exact()
            .map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        if declared_bytes.is_some_and(|bytes| bytes > self.limits.max_bytes) {
            return Err(ErrorCode::BodyTooLarge);
        }
        let mut upload = None;
        if self.expects_continue && declared_bytes != Some(0) {
            check_admission()?;
            upload = Some(admit_upload()?);
        }
        let mut is_checked = self.expects_continue;
        // Reading the body below sends `100 Continue`.
        self.expects_continue = false;
        let mut wait_started = None;
        let mut received: Vec<u8> = Vec::new();
        loop {
            let next = match self.body.frame().now_or_never() {
                Some(next) => next,
                None => {
                    // A body of unknown length may turn out to be empty. Such requests are never queued, so a full
                    // queue must not reject them.
                    if !is_checked && (declared_bytes.is_some() || !received.is_empty()) {
                        check_admission()?;
                        is_checked = true;
                    }
                    if upload.is_none() {
                        upload = Some(admit_upload()?);
                    }
                    self.wait_for_frame(*wait_started.get_or_insert_with(Instant::now), received.len())
                        .await?
                }
            };
            let data = match next.map(|frame| frame.map(Frame::into_data)) {
                None => break,
                // Trailers are ignored.
                Some(Ok(Err(_))) => continue,
                Some(Ok(Ok(data))) => data,
                Some(Err(_)) => return Err(ErrorCode::BodyUnreadable),
            };
            if data.len() > self.limits.max_bytes - received.len() {
                return Err(ErrorCode::BodyTooLarge);
            }
            if received.is_empty() && self.body.is_end_stream() {
                self.memory.grow(self.permit, data.len()).await?;
                return Ok(data);
            }
            let upload = match &mut upload {
                Some(upload) => upload,
                None => upload.insert(admit_upload()?),
            };
            self.append(&mut received, &data, declared_bytes, upload).await?;
        }
        if received.len() < received.capacity() / 2 {
            // The length was not declared. The request may take long, so it keeps only the memory that it needs.
            received.shrink_to_fit();
            self.permit.shrink(received.capacity());
        }
        // This conversion does not copy.
        Ok(received.into())
    }

    /// Waits for the next frame until one of the timeouts expires.
    async fn wait_for_frame(
        &mut self,
        wait_started: Instant,
        received_bytes: usize,
    ) -> Result<Option<Result<Frame<Bytes>, hyper::Error>>, ErrorCode> {
        let extension = Duration::from_secs(received_bytes as u64 / MIN_BODY_RATE);
        let total_deadline = wait_started + self.limits.total_timeout + extension;
        let deadline = total_deadline.min(Instant::now() + self.limits.idle_timeout);
        tokio::time::timeout_at(deadline, self.body.frame())
            .await
            .map_err(|_| ErrorCode::BodyUnreadable)
    }

    /// Appends one piece of a body that arrives in several pieces. Reserves memory as the body grows.
    async fn append(
        &mut self,
        received: &mut Vec<u8>,
        data: &[u8],
        declared_bytes: Option<usize>,
        upload: &mut UploadPermit,
    ) -> Result<(), ErrorCode> {
        let needed = received.len() + data.len();
        if needed > received.capacity() {
            let max_bytes = declared_bytes.unwrap_or(self.limits.max_bytes);
            let declared_initial = declared_bytes
                .map(|bytes| bytes.min(DECLARED_INITIAL_BYTES))
                .filter(|&bytes| self.memory.is_half_free_after(bytes));
            let capacity = (received.capacity() * 4)
                .max(declared_initial.unwrap_or(INITIAL_BYTES))
                .min(max_bytes)
                .max(needed);
            upload.grow(capacity).await?;
            self.memory.grow(self.permit, capacity).await?;
            received.reserve_exact(capacity - received.len());
        }
        received.extend_from_slice(data);
        Ok(())
    }

    /// Reads and drops the rest of the body after its request was rejected, if the connection needs this.
    pub(crate) async fn discard(self) {
        if !self.expects_continue && self.blocks_next_request {
            discard(self.body).await;
        }
    }
}

/// Same as [`BodyReader::discard`], for a request whose body has not been read.
pub(crate) async fn discard_request(mut http: Request<Incoming>) {
    if http.version() <= Version::HTTP_11 && !http.headers().contains_key(EXPECT) {
        discard(http.body_mut()).await;
    }
}

/// Reads and drops the rest of a body. Stops at [`MAX_DISCARDED_BYTES`] and after [`DISCARD_TIMEOUT`].
async fn discard(body: &mut Incoming) {
    let read_rest = async {
        let mut remaining = MAX_DISCARDED_BYTES;
        while let Some(Ok(frame)) = body.frame().await {
            let bytes = frame.data_ref().map_or(0, Bytes::len);
            match remaining.checked_sub(bytes) {
                Some(rest) => remaining = rest,
                None => return,
            }
        }
    };
    // The response is sent in any case.
    let _ = tokio::time::timeout(DISCARD_TIMEOUT, read_rest).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn body_memory(bytes: u64) -> BodyMemory {
        BodyMemory::new(&Config {
            max_body_bytes: bytes,
            ..Default::default()
        })
    }

    #[tokio::test(start_paused = true)]
    async fn memory_is_reserved_in_blocks_and_released_on_drop() {
        let memory = body_memory(4096);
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
        let memory = body_memory(4096);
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
        let memory = body_memory(4096);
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
