//! Files without a name, which hold shared memory.

use std::io;
use std::os::fd::OwnedFd;

use crate::portable::is_portable;

/// Creates a file of `bytes` zeros, which need no space yet.
pub fn create_file(bytes: usize) -> io::Result<OwnedFd> {
    #[cfg(target_os = "linux")]
    if !is_portable() {
        use rustix::fs::{MemfdFlags, SealFlags};
        let fd = rustix::fs::memfd_create("mosec", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        rustix::fs::ftruncate(&fd, bytes as u64)?;
        // With these seals, no worker can truncate the file, which would cause a SIGBUS in the agent.
        rustix::fs::fcntl_add_seals(&fd, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        return Ok(fd);
    }
    let file = tempfile::tempfile().or_else(|_| tempfile::tempfile_in("/tmp"))?;
    file.set_len(bytes as u64)?;
    Ok(file.into())
}

/// Returns false if the file is on a disk without room for `bytes`. Writing them to its mapping could cause a SIGBUS.
pub fn has_room(fd: impl std::os::fd::AsFd, bytes: usize) -> bool {
    let free = || rustix::fs::fstatvfs(fd).map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize));
    !is_portable() || free().is_ok_and(|free| free >= bytes as u64)
}

/// Frees the first `bytes` of a file, and keeps its size.
#[cfg(target_os = "linux")]
pub fn punch_hole(fd: &OwnedFd, bytes: usize) -> io::Result<()> {
    use rustix::fs::FallocateFlags;
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(rustix::fs::fallocate(fd, flags, 0, bytes as u64)?)
}

/// Frees the first `bytes` of a file, and keeps its size. `bytes` must be a multiple of the disk's block size.
#[cfg(target_os = "macos")]
pub fn punch_hole(fd: &OwnedFd, bytes: usize) -> io::Result<()> {
    use std::os::fd::AsRawFd as _;
    let hole = libc::fpunchhole_t {
        fp_flags: 0,
        reserved: 0,
        fp_offset: 0,
        fp_length: bytes as libc::off_t,
    };
    // SAFETY: this command reads one `fpunchhole_t`, which outlives the call.
    match unsafe { libc::fcntl(fd.as_raw_fd(), libc::F_PUNCHHOLE, &raw const hole) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt as _, MetadataExt as _};

    use super::*;

    #[test]
    fn a_file_has_no_name_and_keeps_its_size_when_it_is_freed() {
        let fd = create_file(1 << 20).unwrap();
        let file = std::fs::File::from(fd.try_clone().unwrap());
        file.write_all_at(&vec![1; 1 << 20], 0).unwrap();
        punch_hole(&fd, 1 << 20).unwrap();
        let found = file.metadata().unwrap();
        assert_eq!((found.len(), found.nlink()), (1 << 20, 0));
        assert!(found.blocks() < 256, "{found:?}");
        assert!(has_room(&fd, 1));
        assert_eq!(has_room(&fd, usize::MAX), !is_portable());
    }
}
