//! Hot path. Reads request bodies within their limits.
//!
//! A body that has already arrived is used without a timer or a copy. Before the gateway waits for the rest
//! of a body, it checks whether it would reject the request anyway.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Frame, Incoming};
use mosec_dispatch::Payload;
use mosec_dispatch::large::{self, Spool};
use mosec_link::PayloadFile;
use mosec_types::ErrorCode;
use tokio::time::Instant;

use crate::access_log;
use crate::config::{Config, MIN_BODY_RATE};
use crate::limits::body_memory::{BodyMemory, MemoryPermit};
use crate::limits::clients::UploadPermit;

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

/// Memory for the buffer of a body that goes to the disk.
const SPOOL_BYTES: usize = 2 << 20;
/// Files may have this many times the size of the bodies in memory, because a cluster may evict a gateway before its disk is full.
const DISK_PER_MEMORY: u64 = 16;

pub(crate) enum RequestBody {
    /// The client still sends the body, or the gateway has not asked for it yet.
    Arriving(Incoming),
    /// The whole body. The code that has read it is responsible for the limits of size and memory.
    Read(Bytes),
    /// The whole body, on the disk or in the job store.
    File(Arc<dyn PayloadFile>),
}

impl RequestBody {
    /// Returns the body if it is in memory.
    pub(crate) fn bytes(&self) -> Option<&Bytes> {
        match self {
            Self::Arriving(_) | Self::File(_) => None,
            Self::Read(body) => Some(body),
        }
    }

    /// Returns the length, unless the client has not declared it.
    pub(crate) fn length(&self) -> Option<u64> {
        match self {
            Self::Arriving(body) => body.size_hint().exact(),
            Self::Read(body) => Some(body.len() as u64),
            Self::File(file) => Some(file.size() as u64),
        }
    }
}

impl From<Payload> for RequestBody {
    fn from(payload: Payload) -> Self {
        match payload {
            Payload::File(file) => Self::File(file),
            other => Self::Read(other.to_bytes()),
        }
    }
}

impl Default for RequestBody {
    fn default() -> Self {
        Self::Read(Bytes::new())
    }
}

/// Enough for the first field of a message, also after the tables of its compression.
const REJECTED_START_BYTES: usize = 4096;

/// Reads one request body.
pub(crate) struct BodyReader<'a> {
    pub(crate) body: &'a mut Incoming,
    pub(crate) memory: &'a BodyMemory,
    pub(crate) permit: &'a mut MemoryPermit,
    pub(crate) max_bytes: usize,
    /// If set, a large body goes to a file in this directory.
    pub(crate) spool_dir: Option<&'a Path>,
    /// Contains the timeouts.
    pub(crate) config: &'a Config,
    /// Whether the client sends the body only after `100 Continue`. Hyper sends this response when the body
    /// is first read.
    pub(crate) expects_continue: bool,
    /// Whether the client must send the rest of this body before its next request on the connection, as in HTTP/1.
    pub(crate) blocks_next_request: bool,
    /// Gets the first bytes of a body that is too large, if any were read.
    pub(crate) rejected_start: Option<&'a mut Vec<u8>>,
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
    ) -> Result<Payload, ErrorCode> {
        let result = self.read_whole(check_admission, admit_upload).await;
        if let Ok(body) = &result {
            access_log::record(|line| line.request_bytes = Some(body.len() as u64));
        }
        if matches!(result, Err(code) if code != ErrorCode::BodyUnreadable) {
            // The received part was dropped, and other bodies may wait for its memory.
            *self.permit = MemoryPermit::default();
            if !self.expects_continue && self.blocks_next_request {
                discard(self.body).await;
            }
        }
        result
    }

    async fn read_whole(
        &mut self,
        check_admission: impl Fn() -> Result<(), ErrorCode>,
        admit_upload: impl Fn() -> Result<UploadPermit, ErrorCode>,
    ) -> Result<Payload, ErrorCode> {
        let declared_bytes = self
            .body
            .size_hint()
            .exact()
            .map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        if declared_bytes.is_some_and(|bytes| bytes > self.max_bytes) {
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
            if data.len() > self.max_bytes - received.len() {
                if let Some(start) = &mut self.rejected_start {
                    start.extend(received.iter().chain(&data).take(REJECTED_START_BYTES));
                }
                return Err(ErrorCode::BodyTooLarge);
            }
            if received.is_empty() && self.body.is_end_stream() {
                self.memory.grow(self.permit, data.len()).await?;
                return Ok(Payload::Bytes(data));
            }
            let upload = match &mut upload {
                Some(upload) => upload,
                None => upload.insert(admit_upload()?),
            };
            if self.spool_dir.is_some()
                && declared_bytes.unwrap_or(received.len() + data.len()) > large::THRESHOLD_BYTES
            {
                let spool = Spool::new(self.spool_dir, declared_bytes.unwrap_or(0));
                return Box::pin(self.read_large(spool, [received.into(), data], upload)).await;
            }
            self.append(&mut received, &data, declared_bytes, upload).await?;
        }
        if received.len() < received.capacity() / 2 {
            // The length was not declared. The request may take long, so it keeps only the memory that it needs.
            received.shrink_to_fit();
            self.permit.shrink(received.capacity());
        }
        // This conversion does not copy.
        Ok(Payload::Bytes(received.into()))
    }

    /// Writes the start of a large body to the spool, and then its rest.
    async fn read_large(
        &mut self,
        mut spool: Spool,
        start: [Bytes; 2],
        upload: &mut UploadPermit,
    ) -> Result<Payload, ErrorCode> {
        upload.grow(SPOOL_BYTES).await?;
        self.memory.grow(self.permit, SPOOL_BYTES).await?;
        for data in start {
            spool.write(&data).await?;
        }
        self.permit.shrink(SPOOL_BYTES);
        let started = Instant::now();
        while let Some(frame) = self.wait_for_frame(started, spool.size()).await? {
            let data = frame
                .map_err(|_| ErrorCode::BodyUnreadable)?
                .into_data()
                .unwrap_or_default();
            if data.len() > self.max_bytes - spool.size() {
                return Err(ErrorCode::BodyTooLarge);
            }
            if Spool::total_bytes() as u64 / DISK_PER_MEMORY > self.config.max_body_bytes {
                return Err(ErrorCode::BodyMemory);
            }
            spool.write(&data).await?;
            large::give_way().await;
        }
        spool.finish().await
    }

    /// Waits for the next frame until one of the timeouts expires.
    async fn wait_for_frame(
        &mut self,
        wait_started: Instant,
        received_bytes: usize,
    ) -> Result<Option<Result<Frame<Bytes>, hyper::Error>>, ErrorCode> {
        let extension = Duration::from_secs(received_bytes as u64 / MIN_BODY_RATE);
        let total_deadline = wait_started + self.config.body_timeout + extension;
        let deadline = total_deadline.min(Instant::now() + self.config.body_idle_timeout);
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
            let max_bytes = declared_bytes.unwrap_or(self.max_bytes);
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
}

/// Reads and drops the rest of a body. Stops at [`MAX_DISCARDED_BYTES`] and after [`DISCARD_TIMEOUT`].
pub(crate) async fn discard(body: &mut Incoming) {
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
