//! A Unix socket for whole messages with file descriptors.
//!
//! Linux uses `SOCK_SEQPACKET`. The portable code uses a stream, in which each message follows its length (4 bytes,
//! little-endian). The file descriptors travel with the first byte.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;

use parking_lot::Mutex;
use rustix::io::{Errno, FdFlags, retry_on_intr};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, Shutdown, SocketType, sockopt,
};

use crate::portable::is_portable;

/// Maximum length of the path of a Unix socket.
pub const MAX_SOCKET_PATH_BYTES: usize = if cfg!(target_os = "macos") { 103 } else { 107 };
/// Maximum size of a message, which is much less than the buffer of the socket.
pub const MAX_MESSAGE_BYTES: usize = 64 * 1024;
/// Maximum number of file descriptors in a message. `Hello` has four, and two more if its doorbells are pipes.
pub const MAX_FDS: usize = 6;
/// macOS leaks the file descriptors for which a receiver has no room, and permits this many in one call.
const ROOM_FOR_FDS: usize = if cfg!(target_os = "macos") { 512 } else { MAX_FDS };
/// The number of short messages that can wait for a receiver.
pub const BUFFERED_MESSAGES: usize = 258;
/// Holds [`BUFFERED_MESSAGES`]. macOS's default is 8 KiB.
const BUFFER_BYTES: usize = 256 * 1024;
const LENGTH_BYTES: usize = size_of::<u32>();
/// rustix lacks this flag on macOS.
pub const NO_SIGNAL: SendFlags = SendFlags::from_bits_retain(libc::MSG_NOSIGNAL.unsigned_abs());
#[cfg(target_os = "linux")]
const RECV_FLAGS: RecvFlags = RecvFlags::CMSG_CLOEXEC;
#[cfg(not(target_os = "linux"))]
const RECV_FLAGS: RecvFlags = RecvFlags::empty();

/// Gives a Unix socket the 8 KiB of buffer that it has on macOS, if Linux runs the portable code.
pub fn imitate_small_buffer(socket: impl AsFd) -> io::Result<()> {
    if cfg!(target_os = "linux") && is_portable() {
        // Linux doubles the value.
        sockopt::set_socket_send_buffer_size(socket, 4096)?;
    }
    Ok(())
}

/// Opens the file of a socket, unless its path contains a link. Only isolation needs this, so only Linux has it.
pub fn open_without_links(path: &Path) -> io::Result<OwnedFd> {
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
        let (flags, resolve) = (OFlags::PATH | OFlags::CLOEXEC, ResolveFlags::NO_SYMLINKS);
        Ok(openat2(CWD, path, flags, Mode::empty(), resolve)?)
    }
    #[cfg(not(target_os = "linux"))]
    Err(io::Error::other(format!(
        "only Linux can open {}",
        path.display()
    )))
}

/// A received message.
#[derive(Debug, Default)]
pub struct Datagram {
    pub bytes: Vec<u8>,
    pub fds: Vec<OwnedFd>,
}

/// One end of the socket. The error `PIPE` means that it is closed, and `MSGSIZE` that the peer has exceeded a limit.
#[derive(Debug)]
pub struct MessageSocket {
    fd: OwnedFd,
    is_stream: bool,
    /// The part of the next message that a stream has delivered, including its length.
    received: Mutex<Datagram>,
    /// Keeps the parts of a message together.
    sending: Mutex<()>,
    process: u32,
}

impl MessageSocket {
    /// Creates both ends, which are blocking.
    pub fn pair() -> io::Result<(Self, OwnedFd)> {
        #[cfg(target_os = "linux")]
        if !is_portable() {
            use rustix::net::{AddressFamily, SocketFlags, socketpair};
            let kind = SocketType::SEQPACKET;
            let (own, other) = socketpair(AddressFamily::UNIX, kind, SocketFlags::CLOEXEC, None)?;
            return Ok((Self::new(own, false), other));
        }
        Self::stream_pair(BUFFER_BYTES)
    }

    fn stream_pair(buffer_bytes: usize) -> io::Result<(Self, OwnedFd)> {
        let (own, other) = UnixStream::pair()?;
        for end in [&own, &other] {
            sockopt::set_socket_send_buffer_size(end, buffer_bytes)?;
            sockopt::set_socket_recv_buffer_size(end, buffer_bytes)?;
        }
        Ok((Self::new(own.into(), true), other.into()))
    }

    /// Returns `None` if `fd` has another type than the ends of [`MessageSocket::pair`].
    pub fn from_fd(fd: OwnedFd) -> Option<Self> {
        let expected = match is_portable() {
            true => SocketType::STREAM,
            false => SocketType::SEQPACKET,
        };
        (sockopt::socket_type(&fd) == Ok(expected)).then(|| Self::new(fd, is_portable()))
    }

    fn new(fd: OwnedFd, is_stream: bool) -> Self {
        Self {
            fd,
            is_stream,
            received: Mutex::default(),
            sending: Mutex::default(),
            process: std::process::id(),
        }
    }

    pub fn fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }

    /// Sends a message. An end that does not block must stay below 2 KiB, which both systems take whole or not at all.
    pub fn send(&self, bytes: &[u8], fds: &[BorrowedFd<'_>]) -> Result<(), Errno> {
        if !self.is_stream {
            return self.write(bytes, fds).map(drop);
        }
        let frame = [&(bytes.len() as u32).to_le_bytes()[..], bytes].concat();
        // In a forked child of user code, the lock may be held forever. Its reports of progress need only one write.
        let _sending = (std::process::id() == self.process).then(|| self.sending.lock());
        let mut sent = match self.write(&frame, fds) {
            // This is how macOS reports a buffer that is too full for file descriptors.
            Err(Errno::MSGSIZE) => return Err(Errno::AGAIN),
            sent => sent?,
        };
        while sent < frame.len() {
            // After an error, the peer would take the next message for the rest of this one.
            sent += self
                .write(&frame[sent..], &[])
                .inspect_err(|_| self.shut_down())?;
        }
        Ok(())
    }

    /// Returns the next message. After the error `AGAIN`, the next call continues with the same message.
    pub fn recv(&self) -> Result<Datagram, Errno> {
        if !self.is_stream {
            let mut datagram = Datagram::default();
            return self.read(&mut datagram, MAX_MESSAGE_BYTES).map(|()| datagram);
        }
        let mut received = self.received.lock();
        loop {
            let header = received.bytes.first_chunk();
            let length = header.map_or(0, |bytes| u32::from_le_bytes(*bytes) as usize);
            if length > MAX_MESSAGE_BYTES {
                return Err(Errno::MSGSIZE);
            }
            // Reading further could take the file descriptors of the next message.
            match LENGTH_BYTES + length - received.bytes.len() {
                0 => break,
                missing => self.read(&mut received, missing)?,
            }
        }
        received.bytes.drain(..LENGTH_BYTES);
        Ok(std::mem::take(&mut *received))
    }

    /// Closes the connection. If a thread waits in [`MessageSocket::recv`], it gets an error.
    pub fn shut_down(&self) {
        let _ = rustix::net::shutdown(&self.fd, Shutdown::Both);
    }

    fn write(&self, bytes: &[u8], fds: &[BorrowedFd<'_>]) -> Result<usize, Errno> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FDS))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        if !fds.is_empty() && !ancillary.push(SendAncillaryMessage::ScmRights(fds)) {
            return Err(Errno::INVAL);
        }
        retry_on_intr(|| rustix::net::sendmsg(&self.fd, &[IoSlice::new(bytes)], &mut ancillary, NO_SIGNAL))
    }

    /// Appends up to `max_bytes` to `target`, with their file descriptors.
    fn read(&self, target: &mut Datagram, max_bytes: usize) -> Result<(), Errno> {
        let mut bytes = vec![0; max_bytes];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(ROOM_FOR_FDS))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let mut buffers = [IoSliceMut::new(&mut bytes)];
        let flags = if self.is_stream {
            RecvFlags::empty()
        } else {
            RECV_FLAGS
        };
        let read = retry_on_intr(|| rustix::net::recvmsg(&self.fd, &mut buffers, &mut ancillary, flags))?;
        for message in ancillary.drain() {
            if let RecvAncillaryMessage::ScmRights(fds) = message {
                target.fds.extend(fds);
            }
        }
        for fd in target.fds.iter().filter(|_| self.is_stream) {
            rustix::io::fcntl_setfd(fd, FdFlags::CLOEXEC)?;
        }
        if read.flags.intersects(ReturnFlags::TRUNC | ReturnFlags::CTRUNC) || target.fds.len() > MAX_FDS {
            return Err(Errno::MSGSIZE);
        }
        target.bytes.extend_from_slice(&bytes[..read.bytes]);
        if read.bytes == 0 { Err(Errno::PIPE) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests;
