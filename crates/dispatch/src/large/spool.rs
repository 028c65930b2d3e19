//! Collects a payload in a file without a name, which the kernel deletes even after `kill -9`.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mosec_link::{Payload, PayloadFile};
use mosec_types::ErrorCode;
use tokio::task::spawn_blocking;

use super::THRESHOLD_BYTES;

/// The size of reads and writes, each of which needs another thread.
const BLOCK_BYTES: usize = 1 << 20;
/// Space that stays free, because the job store and the saved topology may be on the same disk.
const RESERVE_BYTES: u64 = 32 << 20;

static TOTAL_BYTES: AtomicUsize = AtomicUsize::new(0);

/// A payload that is arriving. It moves to the disk as soon as it is known to be large.
pub struct Spool {
    dir: Option<PathBuf>,
    expected: usize,
    buffer: Vec<u8>,
    written: TempFile,
}

impl Spool {
    /// Without `dir`, the payload stays in memory. `expected`: its size, or 0 if that is unknown.
    pub fn new(dir: Option<&Path>, expected: usize) -> Self {
        Self {
            dir: dir.map(Into::into),
            expected,
            buffer: Vec::with_capacity(if dir.is_some() { 0 } else { expected }),
            written: TempFile::default(),
        }
    }

    /// Returns the size of all files of this process.
    pub fn total_bytes() -> usize {
        TOTAL_BYTES.load(Relaxed)
    }

    pub fn size(&self) -> usize {
        self.written.size + self.buffer.len()
    }

    /// Returns [`ErrorCode::DiskFull`] as soon as the expected size does not fit.
    pub async fn write(&mut self, data: &[u8]) -> Result<(), ErrorCode> {
        self.buffer.extend_from_slice(data);
        if self.buffer.len() >= BLOCK_BYTES && self.size().max(self.expected) > THRESHOLD_BYTES {
            self.flush().await?;
        }
        Ok(())
    }

    pub async fn finish(mut self) -> Result<Payload, ErrorCode> {
        if self.written.size == 0 {
            return Ok(Payload::Bytes(self.buffer.into()));
        }
        self.flush().await?;
        Ok(Payload::File(Arc::new(self.written)))
    }

    async fn flush(&mut self) -> Result<(), ErrorCode> {
        let Some(dir) = self.dir.clone() else {
            return Ok(());
        };
        let needed = self.size().max(self.expected) - self.written.size;
        let data = std::mem::replace(&mut self.buffer, Vec::with_capacity(2 * BLOCK_BYTES));
        let mut file = std::mem::take(&mut self.written);
        let append = move || match file.append(&dir, &data, needed as u64) {
            Ok(()) => Ok(file),
            Err(error) => {
                tracing::warn!(dir = %dir.display(), %error, "cannot store a large body: check --data-dir");
                Err(ErrorCode::DiskFull)
            }
        };
        self.written = spawn_blocking(append).await.map_err(|_| ErrorCode::Internal)??;
        Ok(())
    }
}

#[derive(Debug, Default)]
struct TempFile {
    /// `None` before the first write.
    file: Option<File>,
    size: usize,
}

impl TempFile {
    fn append(&mut self, dir: &Path, data: &[u8], needed: u64) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            None => self.file.insert(tempfile::tempfile_in(dir)?),
        };
        let disk = rustix::fs::fstatvfs(&*file)?;
        // Some file systems report no size.
        if disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < needed + RESERVE_BYTES {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.size += data.len();
        TOTAL_BYTES.fetch_add(data.len(), Relaxed);
        file.write_all(data)
    }
}

impl PayloadFile for TempFile {
    fn size(&self) -> usize {
        self.size
    }

    fn read(self: Arc<Self>, offset: usize) -> BoxFuture<'static, io::Result<Bytes>> {
        let read = move || -> io::Result<Bytes> {
            let mut block = vec![0; BLOCK_BYTES.min(self.size - offset)];
            let file = self.file.as_ref().ok_or(io::ErrorKind::NotFound)?;
            file.read_exact_at(&mut block, offset as u64)?;
            Ok(block.into())
        };
        Box::pin(async { spawn_blocking(read).await? })
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        TOTAL_BYTES.fetch_sub(self.size, Relaxed);
        // Closing the file frees all its pages, which would delay other requests.
        if let (Some(file), Ok(runtime)) = (self.file.take(), tokio::runtime::Handle::try_current()) {
            runtime.spawn_blocking(move || drop(file));
        }
    }
}
