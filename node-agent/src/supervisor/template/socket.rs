//! The socket between the agent and a template. Each message is a line of JSON. `_process/template.py` is the other end.
//!
//! The agent sends the configuration of a worker, and the template reports the result of its imports. After that, the agent
//! asks for one fork at a time.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};

use mosec_os::NO_SIGNAL;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, sendmsg};
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

use crate::supervisor::fork::{Descriptors, Variables};

/// Enough for a long traceback.
const MAX_LINE_BYTES: usize = 1 << 20;
/// The control socket, two pipes, and the socket for calls.
const MAX_FDS: usize = 4;

/// A message from a template.
#[derive(Debug, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum TemplateMessage {
    Ready {
        /// The temporary directories of the module.
        directories: Vec<std::path::PathBuf>,
    },
    /// A fork would not be safe.
    Refused {
        reason: String,
    },
    Failed {
        traceback: String,
    },
    Forked {
        pid: u32,
    },
    /// `status` is that of `waitpid`.
    Ended {
        pid: u32,
        status: i32,
    },
}

/// The agent's end.
pub(super) struct Socket {
    stream: BufReader<UnixStream>,
    /// The part of the next message that has arrived.
    line: Vec<u8>,
}

impl Socket {
    /// Also returns the template's end.
    pub(super) fn pair() -> io::Result<(Self, OwnedFd)> {
        let (own, other) = std::os::unix::net::UnixStream::pair()?;
        own.set_nonblocking(true)?;
        let stream = BufReader::new(UnixStream::from_std(own)?);
        Ok((
            Self {
                stream,
                line: Vec::new(),
            },
            other.into(),
        ))
    }

    pub(super) async fn send_spec(&mut self, spec: String) -> io::Result<()> {
        self.stream.write_all((spec + "\n").as_bytes()).await
    }

    /// Does not wait, because the template has read all earlier messages.
    pub(super) fn request_fork(&self, env: &Variables, fds: Descriptors) -> io::Result<()> {
        let (names, fds): (Vec<_>, Vec<_>) = fds.iter().map(|(name, fd)| (*name, fd.as_fd())).unzip();
        let line = format!("{}\n", serde_json::json!({"env": env, "fds": names}));
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FDS))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        let data = [IoSlice::new(line.as_bytes())];
        let is_sent = ancillary.push(SendAncillaryMessage::ScmRights(&fds))
            && sendmsg(self.stream.get_ref(), &data, &mut ancillary, NO_SIGNAL)? == line.len();
        is_sent
            .then_some(())
            .ok_or_else(|| io::Error::other("the request for a fork is too large"))
    }

    /// Returns the next message. This method is cancel safe.
    pub(super) async fn receive(&mut self) -> io::Result<TemplateMessage> {
        let mut limited = (&mut self.stream).take((MAX_LINE_BYTES - self.line.len()) as u64);
        if limited.read_until(b'\n', &mut self.line).await? == 0 {
            return Err(io::Error::other("the template has closed its socket"));
        }
        // The error of the parser could quote a secret.
        serde_json::from_slice(&std::mem::take(&mut self.line))
            .map_err(|_| io::Error::other("the template has sent an invalid message"))
    }
}
