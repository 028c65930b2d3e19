//! Segments of shared memory, which other processes receive as file descriptors.
//!
//! A segment has a name in `/dev/shm` only while it is being created. The kernel therefore frees it when the last
//! process that uses it has ended, even if that process was killed. All pages are allocated at the start, so a full
//! `/dev/shm` causes an error at that point and not a SIGBUS later.
//!
//! A worker could still cause a SIGBUS in the agent by truncating a segment from `/dev/shm`. An agent that isolates its
//! workers therefore uses anonymous memory, whose size is sealed. The portable code always uses temporary files.

mod names;

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU32, AtomicU64};

use mosec_os::{is_portable, memory};
pub use names::remove_stale_segments;
use rustix::fs::{FallocateFlags, Mode};
use rustix::io::Errno;
use rustix::mm::{MapFlags, ProtFlags};
use rustix::shm;
use shared_memory::ShmemConf;

/// Space in `/dev/shm` that always remains for models. PyTorch, joblib and NCCL cannot use other memory.
const MIN_FREE_BYTES: u64 = 4 << 30;

/// Source of shared memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ShmBackend {
    /// `/dev/shm` if it has plenty of room, otherwise `Memfd`. In containers, it often has only 64 MiB.
    #[default]
    Posix,
    /// Anonymous memory, which is limited only by the memory limit of the container.
    Memfd,
}

/// Options for new segments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShmConfig {
    pub backend: ShmBackend,
    /// Prefix of all names in `/dev/shm`.
    pub prefix: String,
}

impl Default for ShmConfig {
    fn default() -> Self {
        Self {
            backend: ShmBackend::default(),
            prefix: "mosec".to_owned(),
        }
    }
}

/// Errors from creating or mapping a segment.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SegmentError {
    #[error("cannot create shared memory of {bytes} bytes")]
    Create { bytes: usize, source: io::Error },
    #[error("not enough space for {bytes} bytes of shared memory: raise the memory limit")]
    NoSpace { bytes: usize },
    #[error("not enough space for {bytes} bytes of shared memory: free some on the disk of $TMPDIR")]
    DiskFull { bytes: usize },
    #[error("cannot map shared memory of {bytes} bytes")]
    Map { bytes: usize, source: io::Error },
    #[error("shared memory is {found} bytes long, expected {expected}")]
    WrongSize { expected: usize, found: u64 },
}

/// An access outside of a segment or block. Invalid numbers from the other process cause this.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{len} bytes at {offset} are outside of a segment of {bytes} bytes")]
pub struct OutOfBounds {
    pub offset: usize,
    pub len: usize,
    pub bytes: usize,
}

/// A mapped segment of shared memory.
pub(crate) struct Segment {
    start: NonNull<u8>,
    bytes: usize,
    fd: OwnedFd,
}

// SAFETY: the mapping belongs to the process and not to a thread, so any thread may use and unmap it.
unsafe impl Send for Segment {}
// SAFETY: threads that share a segment access its memory only with atomics, and with unsafe methods and pointers whose
// users must prevent conflicts between threads.
unsafe impl Sync for Segment {}

impl Segment {
    /// Creates a zeroed segment. Uses anonymous memory if `/dev/shm` cannot spare it.
    pub(crate) fn create(config: &ShmConfig, bytes: usize) -> Result<Self, SegmentError> {
        if is_portable() || config.backend == ShmBackend::Memfd || !can_spare(bytes) {
            return Self::create_memfd(bytes);
        }
        Self::create_posix(&config.prefix, bytes).or_else(|error| {
            let error: &dyn std::error::Error = &error;
            tracing::debug!(
                error,
                bytes,
                "cannot use /dev/shm; using anonymous memory instead"
            );
            Self::create_memfd(bytes)
        })
    }

    fn create_posix(prefix: &str, bytes: usize) -> Result<Self, SegmentError> {
        let create = |source| SegmentError::Create { bytes, source };
        let name = names::new_name(prefix);
        let named = ShmemConf::new()
            .os_id(&name)
            .size(bytes)
            .create()
            .map_err(|error| create(io::Error::other(error)))?;
        let fd = shm::open(&name, shm::OFlags::RDWR, Mode::empty()).map_err(|errno| create(errno.into()))?;
        // This removes the name. If the process is killed before, `remove_stale_segments` removes it later.
        drop(named);
        allocate(&fd, bytes)?;
        Self::map(fd, bytes)
    }

    fn create_memfd(bytes: usize) -> Result<Self, SegmentError> {
        let segment = Self::create_sparse(bytes)?;
        allocate(&segment.fd, bytes)?;
        Ok(segment)
    }

    /// Returns the memory of a segment that no process uses to the system. This takes about 0.1 s for each GiB.
    pub(crate) fn clear(&self) -> io::Result<()> {
        memory::punch_hole(&self.fd, self.bytes)
    }

    /// Creates a segment whose pages need memory only when they are used.
    pub(crate) fn create_sparse(bytes: usize) -> Result<Self, SegmentError> {
        let fd = memory::create_file(bytes).map_err(|source| SegmentError::Create { bytes, source })?;
        Self::map(fd, bytes)
    }

    /// Maps the segment of `fd`.
    ///
    /// # Errors
    /// Returns an error if the segment does not have exactly `bytes` bytes.
    pub(crate) fn map(fd: OwnedFd, bytes: usize) -> Result<Self, SegmentError> {
        let map = |errno: Errno| SegmentError::Map {
            bytes,
            source: errno.into(),
        };
        let found = rustix::fs::fstat(&fd).map_err(map)?.st_size;
        if usize::try_from(found) != Ok(bytes) || bytes == 0 {
            return Err(SegmentError::WrongSize {
                expected: bytes,
                found: found.unsigned_abs(),
            });
        }
        // SAFETY: the kernel chooses an unused address range, so the new mapping does not affect existing memory.
        let start = unsafe {
            rustix::mm::mmap(
                std::ptr::null_mut(),
                bytes,
                ProtFlags::READ | ProtFlags::WRITE,
                MapFlags::SHARED,
                &fd,
                0,
            )
        }
        .map_err(map)?;
        let start = NonNull::new(start.cast()).ok_or(map(Errno::NOMEM))?;
        Ok(Self { start, bytes, fd })
    }

    pub(crate) fn len(&self) -> usize {
        self.bytes
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }

    /// Returns the address of `offset`, which is aligned like `offset` because segments start at a page.
    ///
    /// # Errors
    /// Returns an error if `len` bytes at `offset` are not inside of the segment.
    pub(crate) fn address(&self, offset: usize, len: usize) -> Result<NonNull<u8>, OutOfBounds> {
        let inside = offset.checked_add(len).is_some_and(|end| end <= self.bytes);
        if !inside {
            return Err(OutOfBounds {
                offset,
                len,
                bytes: self.bytes,
            });
        }
        // SAFETY: the offset was just checked to be inside of the mapping, or at its end.
        Ok(unsafe { self.start.add(offset) })
    }

    /// Returns the word at `offset` as an atomic, which both processes can use at the same time.
    ///
    /// # Errors
    /// Returns an error if the word is not inside of the segment, or if `offset` is not a multiple of four.
    pub(crate) fn atomic_u32(&self, offset: usize) -> Result<&AtomicU32, OutOfBounds> {
        let word = self.aligned(offset, 4)?;
        // SAFETY: the word is aligned and stays mapped while `self` exists, and any value is valid. If a thread of this
        // process also accesses it without atomics, it uses the unsafe methods of this type, whose callers must prevent
        // conflicts. Writes by the other process can only change the value.
        Ok(unsafe { AtomicU32::from_ptr(word.as_ptr().cast()) })
    }

    /// Like [`Segment::atomic_u32`], for eight bytes.
    pub(crate) fn atomic_u64(&self, offset: usize) -> Result<&AtomicU64, OutOfBounds> {
        let word = self.aligned(offset, 8)?;
        // SAFETY: as in `atomic_u32`.
        Ok(unsafe { AtomicU64::from_ptr(word.as_ptr().cast()) })
    }

    fn aligned(&self, offset: usize, len: usize) -> Result<NonNull<u8>, OutOfBounds> {
        if offset.is_multiple_of(len) {
            return self.address(offset, len);
        }
        Err(OutOfBounds {
            offset,
            len,
            bytes: self.bytes,
        })
    }

    /// Copies `source` to `offset`.
    ///
    /// # Safety
    /// No other thread of this process may access the bytes during the call.
    pub(crate) unsafe fn write(&self, offset: usize, source: &[u8]) -> Result<(), OutOfBounds> {
        let target = self.address(offset, source.len())?;
        // SAFETY: `address` has checked that this many bytes are mapped at `target`. `source` is private memory, so the
        // two do not overlap. The caller ensures that no other thread uses the bytes.
        unsafe {
            target
                .as_ptr()
                .copy_from_nonoverlapping(source.as_ptr(), source.len())
        };
        Ok(())
    }

    /// Copies the bytes at `offset` into `target`. If the other process writes them at the same time, the copy may
    /// contain both old and new bytes.
    ///
    /// # Safety
    /// No other thread of this process may write the bytes during the call.
    pub(crate) unsafe fn read(&self, offset: usize, target: &mut [u8]) -> Result<(), OutOfBounds> {
        let source = self.address(offset, target.len())?;
        // SAFETY: `address` has checked that this many bytes are mapped at `source`. `target` is private memory, so the
        // two do not overlap. The caller ensures that no other thread writes the bytes.
        unsafe {
            target
                .as_mut_ptr()
                .copy_from_nonoverlapping(source.as_ptr(), target.len())
        };
        Ok(())
    }

    /// Copies the bytes at `offset` into `target`, and reads each of them exactly once. The other process can therefore
    /// not change them after they have been checked. This is slower than [`Segment::read`] if `offset` is not a
    /// multiple of eight, so it is only used for tables.
    ///
    /// # Safety
    /// No other thread of this process may write the bytes during the call.
    pub(crate) unsafe fn read_once(&self, offset: usize, target: &mut [u8]) -> Result<(), OutOfBounds> {
        let source = self.address(offset, target.len())?;
        let (words, rest) = if offset.is_multiple_of(8) {
            target.as_chunks_mut()
        } else {
            (&mut [][..], target)
        };
        for (index, word) in words.iter_mut().enumerate() {
            // SAFETY: the word is inside of the range that `address` has checked. It is aligned, because `offset` is a
            // multiple of eight and segments start at a page. The caller ensures that no other thread writes it.
            *word = unsafe { source.cast::<u64>().add(index).read_volatile() }.to_ne_bytes();
        }
        let copied = words.len() * 8;
        for (index, byte) in rest.iter_mut().enumerate() {
            // SAFETY: the byte is inside of the range that `address` has checked. The caller ensures that no other
            // thread writes it.
            *byte = unsafe { source.add(copied + index).read_volatile() };
        }
        Ok(())
    }

    /// Copies `len` bytes at `offset` into a new vector. This avoids zeroing the vector first.
    ///
    /// # Safety
    /// No other thread of this process may write the bytes during the call.
    pub(crate) unsafe fn to_vec(&self, offset: usize, len: usize) -> Result<Vec<u8>, OutOfBounds> {
        let source = self.address(offset, len)?;
        let mut copy = Vec::with_capacity(len);
        // SAFETY: `address` has checked that `len` bytes are mapped at `source`. The vector has capacity for `len`
        // bytes, does not overlap with them, and gets its length only after all of them have been written. The caller
        // ensures that no other thread writes the source.
        unsafe {
            source.as_ptr().copy_to_nonoverlapping(copy.as_mut_ptr(), len);
            copy.set_len(len);
        }
        Ok(copy)
    }
}

impl Drop for Segment {
    fn drop(&mut self) {
        // SAFETY: `map` has created the mapping with this address and size. All users of the memory keep a reference to
        // the segment, so nothing uses the memory any longer.
        if let Err(error) = unsafe { rustix::mm::munmap(self.start.as_ptr().cast(), self.bytes) } {
            tracing::error!(%error, "cannot unmap a memory segment");
        }
    }
}

impl std::fmt::Debug for Segment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Segment")
            .field("bytes", &self.bytes)
            .finish_non_exhaustive()
    }
}

/// Returns whether [`MIN_FREE_BYTES`] and nine tenths of `/dev/shm` would remain free beside a new segment.
fn can_spare(bytes: usize) -> bool {
    rustix::fs::statvfs(names::SHM_DIR).is_ok_and(|found| {
        let [total, free] =
            [found.f_blocks, found.f_bavail].map(|blocks| blocks.saturating_mul(found.f_frsize));
        free.saturating_sub(bytes as u64) >= MIN_FREE_BYTES.max(total / 10 * 9)
    })
}

/// Allocates all pages of a segment.
fn allocate(fd: &OwnedFd, bytes: usize) -> Result<(), SegmentError> {
    loop {
        match rustix::fs::fallocate(fd, FallocateFlags::empty(), 0, bytes as u64) {
            Ok(()) => return Ok(()),
            Err(Errno::INTR) => {}
            Err(Errno::NOSPC) if is_portable() => return Err(SegmentError::DiskFull { bytes }),
            // Not all file systems can reserve space.
            Err(_) if is_portable() => return Ok(()),
            Err(Errno::NOSPC | Errno::NOMEM) => return Err(SegmentError::NoSpace { bytes }),
            Err(errno) => {
                return Err(SegmentError::Create {
                    bytes,
                    source: errno.into(),
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(backend: ShmBackend) -> ShmConfig {
        ShmConfig {
            backend,
            prefix: "mosec-segment-test".to_owned(),
        }
    }

    #[test]
    fn both_backends_share_memory_between_mappings() {
        for ours in [
            #[cfg(target_os = "linux")]
            Segment::create_posix("mosec-mapping-test", 8192),
            Segment::create_memfd(8192),
        ] {
            let ours = ours.unwrap();
            let theirs = Segment::map(ours.fd().try_clone_to_owned().unwrap(), 8192).unwrap();
            // SAFETY: only this thread uses the segment.
            let copy = unsafe {
                ours.write(4000, b"across a page").unwrap();
                theirs.to_vec(4000, 13).unwrap()
            };
            assert_eq!(copy, b"across a page");
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_new_segment_has_no_name() {
        let _segment = Segment::create_posix("mosec-segment-test", 4096).unwrap();
        assert_eq!(
            names::existing_names("mosec-segment-test").unwrap(),
            Vec::<String>::new()
        );
    }

    #[test]
    fn accesses_outside_of_the_segment_are_rejected() {
        let segment = Segment::create(&config(ShmBackend::Memfd), 4096).unwrap();
        for (offset, len) in [(4096, 1), (4000, 97), (usize::MAX, 2), (0, 4097)] {
            assert_eq!(
                segment.address(offset, len),
                Err(OutOfBounds {
                    offset,
                    len,
                    bytes: 4096
                })
            );
        }
        assert!(segment.address(4096, 0).is_ok());
        for offset in [4096, 4093, 2, usize::MAX - 3] {
            assert!(segment.atomic_u32(offset).is_err(), "{offset}");
        }
        assert!(segment.atomic_u64(4092).is_err() && segment.atomic_u64(4088).is_ok());
    }

    #[test]
    fn mapping_fails_if_the_size_differs() {
        let segment = Segment::create(&config(ShmBackend::Memfd), 4096).unwrap();
        let fd = segment.fd().try_clone_to_owned().unwrap();
        assert!(matches!(
            Segment::map(fd, 8192),
            Err(SegmentError::WrongSize {
                expected: 8192,
                found: 4096
            })
        ));
    }
}
