//! The control socket of a channel. It starts and stops a worker, and passes file descriptors of shared memory to it.
//!
//! It is a [`MessageSocket`]. Each datagram is a JSON object, with file descriptors as `SCM_RIGHTS`. The agent
//! first sends `Hello` with the protocol version, and later a `Segment` each time that the worker needs a new part of
//! the arena. If the socket is closed, the other process has ended.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

pub(crate) use mosec_os::socket::Datagram;
use mosec_os::socket::{MAX_FDS, MAX_MESSAGE_BYTES, MessageSocket};
use rustix::io::Errno;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Errors of the control socket.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ControlError {
    #[error("control socket failed")]
    Socket(#[source] io::Error),
    #[error("peer has closed the control socket")]
    Closed,
    /// The peer does not read its messages, or it has not sent any.
    #[error("peer does not read its control socket")]
    WouldBlock,
    #[error("message of {0} bytes exceeds the limit of {MAX_MESSAGE_BYTES}")]
    TooLong(usize),
    #[error("message was truncated: it exceeds {MAX_MESSAGE_BYTES} bytes or {MAX_FDS} file descriptors")]
    Truncated,
    #[error("invalid message")]
    InvalidMessage(#[from] serde_json::Error),
    #[error("hello has not been sent")]
    NoHello,
}

impl From<Errno> for ControlError {
    fn from(errno: Errno) -> Self {
        match errno {
            Errno::PIPE | Errno::CONNRESET | Errno::NOTCONN => Self::Closed,
            Errno::MSGSIZE => Self::Truncated,
            Errno::AGAIN => Self::WouldBlock,
            errno => Self::Socket(errno.into()),
        }
    }
}

/// A message from the agent to a worker.
#[derive(Debug, Serialize, Deserialize, PartialEq, Eq)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(crate) enum AgentMessage {
    /// The first message. Contains the file descriptors of the rings, the worker's doorbell, the agent's doorbell, and
    /// a file with the worker's specification. If the doorbells are pipes, their other ends follow.
    Hello {
        version: u32,
        generation: u32,
        slots: u32,
        spec_bytes: u64,
    },
    /// A segment of the arena. Contains its file descriptor.
    Segment { index: u32, bytes: u64 },
    /// The worker must process the batches in its ring, and then exit.
    Stop,
}

/// The part of `Hello` that never changes, so that all versions can read it.
#[derive(Debug, Deserialize)]
pub(crate) struct HelloVersion {
    pub(crate) version: u32,
}

/// A message from a worker to the agent.
#[derive(Debug, Serialize, Deserialize, PartialEq, Eq)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(crate) enum WorkerMessage {
    /// Only sent if the worker's specification asks for it, because older agents kill a worker that sends it.
    WarmingUp,
    /// Only sent if the specification permits overtaking, for the same reason.
    SplitsRequests,
    /// Only sent if the specification asks for it.
    LoopTime {
        watched_ms: u32,
        blocked_ms: u32,
    },
    /// Only sent if the specification asks for it.
    Exception {
        text: String,
    },
    /// Only sent if the specification asks for it.
    Warning {
        text: String,
        has_ended: bool,
    },
    Ready,
    /// The process is an engine that accepts connections at `address`.
    EngineReady {
        address: String,
    },
    Failed {
        traceback: String,
    },
    /// Only sent if the specification says that the pipeline has jobs, which older agents never do.
    Progress {
        request: u64,
        thousandths: u16,
    },
    /// See [`WorkerEvent::Broken`](crate::WorkerEvent::Broken). Older agents kill a worker that sends it.
    Broken {
        reason: String,
        started: Option<Vec<u64>>,
    },
}

/// One end of the socket.
#[derive(Debug)]
pub(crate) struct ControlSocket(MessageSocket);

pub(crate) fn parse_message<M: DeserializeOwned>(datagram: &Datagram) -> Result<M, ControlError> {
    Ok(serde_json::from_slice(&datagram.bytes)?)
}

impl ControlSocket {
    /// Creates a socket for the agent, and the file descriptor of the worker's socket.
    pub(crate) fn pair() -> io::Result<(Self, OwnedFd)> {
        let (agent, worker) = MessageSocket::pair()?;
        // The agent must never wait for a worker. The worker has a thread that waits for messages.
        rustix::io::ioctl_fionbio(agent.fd(), true)?;
        Ok((Self(agent), worker))
    }

    /// Uses a socket that another process has created. Returns `None` if `fd` has the wrong type.
    pub(crate) fn from_fd(fd: OwnedFd) -> Option<Self> {
        MessageSocket::from_fd(fd).map(Self)
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.0.fd()
    }

    pub(crate) fn send<M: Serialize>(&self, message: &M, fds: &[BorrowedFd<'_>]) -> Result<(), ControlError> {
        let bytes = serde_json::to_vec(message)?;
        if bytes.len() > MAX_MESSAGE_BYTES {
            return Err(ControlError::TooLong(bytes.len()));
        }
        Ok(self.0.send(&bytes, fds)?)
    }

    /// Returns the next datagram. Workers wait for it. The agent gets [`ControlError::WouldBlock`] if there is none.
    pub(crate) fn recv(&self) -> Result<Datagram, ControlError> {
        Ok(self.0.recv()?)
    }

    /// Closes the connection. If a thread waits in [`ControlSocket::recv`], it gets an error.
    pub(crate) fn shut_down(&self) {
        self.0.shut_down();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_arrive_in_order_with_their_file_descriptors() {
        let (agent, worker) = ControlSocket::pair().unwrap();
        let worker = ControlSocket::from_fd(worker).unwrap();
        let segment = AgentMessage::Segment {
            index: 3,
            bytes: 4096,
        };
        agent.send(&segment, &[agent.fd()]).unwrap();
        agent.send(&AgentMessage::Stop, &[]).unwrap();
        let first = worker.recv().unwrap();
        assert_eq!(parse_message::<AgentMessage>(&first).unwrap(), segment);
        assert_eq!(first.fds.len(), 1);
        assert_eq!(
            parse_message::<AgentMessage>(&worker.recv().unwrap()).unwrap(),
            AgentMessage::Stop
        );
    }

    #[test]
    fn a_closed_socket_is_reported_to_the_other_side() {
        let (agent, worker) = ControlSocket::pair().unwrap();
        assert!(
            matches!(agent.recv(), Err(ControlError::WouldBlock)),
            "no message yet"
        );
        drop(worker);
        assert!(matches!(agent.recv(), Err(ControlError::Closed)));
        assert!(matches!(
            agent.send(&AgentMessage::Stop, &[]),
            Err(ControlError::Closed)
        ));
    }

    #[test]
    fn sending_to_a_peer_that_does_not_read_fails_without_waiting() {
        let (agent, _worker) = ControlSocket::pair().unwrap();
        let error = std::iter::repeat_with(|| agent.send(&AgentMessage::Stop, &[])).find_map(Result::err);
        assert!(matches!(error, Some(ControlError::WouldBlock)), "{error:?}");
    }

    #[test]
    fn invalid_messages_and_other_files_are_rejected() {
        let (agent, worker) = ControlSocket::pair().unwrap();
        let worker = MessageSocket::from_fd(worker).unwrap();
        worker.send(b"{\"type\":\"unknown\"}", &[]).unwrap();
        let datagram = agent.recv().unwrap();
        assert!(matches!(
            parse_message::<WorkerMessage>(&datagram),
            Err(ControlError::InvalidMessage(_))
        ));
        let file = std::fs::File::open("/dev/null").unwrap();
        assert!(ControlSocket::from_fd(file.into()).is_none());
    }

    #[test]
    fn messages_above_the_limit_are_rejected() {
        let (agent, _worker) = ControlSocket::pair().unwrap();
        let message = WorkerMessage::Failed {
            traceback: "x".repeat(MAX_MESSAGE_BYTES),
        };
        assert!(matches!(agent.send(&message, &[]), Err(ControlError::TooLong(_))));
    }
}
