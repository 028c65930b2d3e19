//! Attaches a worker to its channel, and reports its state to the agent over the control socket.

use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use mosec_os::doorbell::Doorbell;
use mosec_types::worker::trim_error;
use parking_lot::Mutex;
use rustix::process::getpid;

use super::control_thread::{self, OnAgentExit, Shared};
use super::{State, WorkerChannel};
use crate::channel::control::{
    AgentMessage, ControlError, ControlSocket, HelloVersion, WorkerMessage, parse_message,
};
use crate::channel::layout::{SharedRing, channel_bytes};
use crate::channel::{PROTOCOL_VERSION, RING_SLOTS};
use crate::ring::{Consumer, Producer};
use crate::segment::{OutOfBounds, Segment, SegmentError};

/// Maximum size of a worker's specification. Real ones are much smaller.
const MAX_SPEC_BYTES: u64 = 64 << 20;

/// Errors from attaching to a channel.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AttachError {
    #[error("standard input is not a control socket: workers must be started by a node agent")]
    NotAWorker,
    #[error(
        "the agent uses version {agent} of the worker protocol, and this worker version {worker}: install the same release of both"
    )]
    Version { agent: u32, worker: u32 },
    #[error("cannot read the agent's first message")]
    Control(#[from] ControlError),
    #[error("invalid first message of the agent: {0}")]
    Hello(&'static str),
    #[error("cannot map the channel")]
    Segment(#[from] SegmentError),
    #[error("channel is smaller than its rings")]
    Bounds(#[from] OutOfBounds),
    #[error("cannot set up the worker")]
    Os(#[from] io::Error),
}

impl WorkerChannel {
    /// Attaches to the channel whose control socket is the standard input of this process. Also returns the worker's
    /// specification.
    ///
    /// Replaces the standard input with `/dev/null`, so that child processes do not inherit the socket.
    pub fn attach_stdin() -> Result<(Self, String), AttachError> {
        let fd = rustix::io::fcntl_dupfd_cloexec(io::stdin(), 3).map_err(io::Error::from)?;
        let socket = ControlSocket::from_fd(fd).ok_or(AttachError::NotAWorker)?;
        rustix::stdio::dup2_stdin(File::open("/dev/null")?).map_err(io::Error::from)?;
        Self::attach_socket(socket, OnAgentExit::Kill)
    }

    /// Attaches to the channel with the control socket `fd`. Also returns the worker's specification.
    pub fn attach(fd: OwnedFd, on_agent_exit: OnAgentExit) -> Result<(Self, String), AttachError> {
        Self::attach_socket(
            ControlSocket::from_fd(fd).ok_or(AttachError::NotAWorker)?,
            on_agent_exit,
        )
    }

    fn attach_socket(
        control: ControlSocket,
        on_agent_exit: OnAgentExit,
    ) -> Result<(Self, String), AttachError> {
        let datagram = control.recv()?;
        let HelloVersion { version } = parse_message(&datagram)?;
        if version != PROTOCOL_VERSION {
            let error = AttachError::Version {
                agent: version,
                worker: PROTOCOL_VERSION,
            };
            let _ = control.send(
                &WorkerMessage::Failed {
                    traceback: error.to_string(),
                },
                &[],
            );
            return Err(error);
        }
        let AgentMessage::Hello {
            generation,
            slots,
            spec_bytes,
            ..
        } = parse_message(&datagram)?
        else {
            return Err(AttachError::Hello("unexpected kind"));
        };
        if !RING_SLOTS.contains(&slots) || !slots.is_power_of_two() {
            return Err(AttachError::Hello("invalid ring size"));
        }
        let mut fds = datagram.fds.into_iter();
        let mut next = || {
            fds.next()
                .ok_or(AttachError::Hello("file descriptors are missing"))
        };
        let [rings, worker_doorbell, agent_doorbell, spec] = [next()?, next()?, next()?, next()?];
        let worker_doorbell = Doorbell::from_fds(worker_doorbell, fds.next());
        let agent_doorbell = Doorbell::from_fds(agent_doorbell, fds.next());
        let spec = read_spec(spec, spec_bytes)?;
        let segment = Arc::new(Segment::map(rings, channel_bytes(slots))?);
        let (requests, responses) = SharedRing::pair(&segment, slots)?;
        let state = State {
            requests: Consumer::new(requests, slots),
            responses: Producer::new(responses, slots),
            queue: VecDeque::new(),
            running: HashMap::new(),
            viewed: Arc::default(),
        };
        let shared = Arc::new(Shared::new(control, worker_doorbell));
        let control_thread = Some(control_thread::spawn(Arc::clone(&shared), on_agent_exit)?);
        Ok((
            Self {
                shared,
                agent_doorbell,
                generation,
                state: Mutex::new(state),
                control_thread,
                process: getpid(),
            },
            spec,
        ))
    }

    /// Reports that the worker runs its examples.
    pub fn report_warm_up(&self) -> Result<(), ControlError> {
        self.shared.control.send(&WorkerMessage::WarmingUp, &[])
    }

    /// Reports that the worker splits its requests into items.
    pub fn report_splitting(&self) -> Result<(), ControlError> {
        self.shared.control.send(&WorkerMessage::SplitsRequests, &[])
    }

    /// Sends a [`WorkerEvent::LoopTime`](crate::WorkerEvent::LoopTime).
    pub fn report_loop_time(&self, watched_ms: u32, blocked_ms: u32) -> Result<(), ControlError> {
        let message = WorkerMessage::LoopTime {
            watched_ms,
            blocked_ms,
        };
        self.shared.control.send(&message, &[])
    }

    /// Sends a [`WorkerEvent::Exception`](crate::WorkerEvent::Exception) with the first 1,000 characters of `text`.
    pub fn report_exception(&self, text: &str) -> Result<(), ControlError> {
        let text = text.chars().take(1000).collect();
        self.shared.control.send(&WorkerMessage::Exception { text }, &[])
    }

    /// Sends a [`WorkerEvent::Warning`](crate::WorkerEvent::Warning) with the first 1,000 characters of `text`.
    pub fn report_warning(&self, text: &str, has_ended: bool) -> Result<(), ControlError> {
        let text = text.chars().take(1000).collect();
        self.shared
            .control
            .send(&WorkerMessage::Warning { text, has_ended }, &[])
    }

    /// Reports the finished share of the job whose request has this id.
    pub fn report_progress(&self, request: u64, thousandths: u16) -> Result<(), ControlError> {
        self.shared
            .control
            .send(&WorkerMessage::Progress { request, thousandths }, &[])
    }

    /// Reports that the worker accepts batches.
    pub fn report_ready(&self) -> Result<(), ControlError> {
        self.shared.control.send(&WorkerMessage::Ready, &[])
    }

    /// Reports that an engine accepts connections at `address`: the path of a Unix socket, or `host:port`.
    pub fn report_engine_ready(&self, address: &str) -> Result<(), ControlError> {
        let address = address.to_owned();
        self.shared
            .control
            .send(&WorkerMessage::EngineReady { address }, &[])
    }

    /// Reports that the worker could not start. If `traceback` is long, only its end is sent.
    pub fn report_failed_start(&self, traceback: &str) -> Result<(), ControlError> {
        let traceback = trim_error(traceback);
        match self.shared.control.send(
            &WorkerMessage::Failed {
                traceback: traceback.clone(),
            },
            &[],
        ) {
            // Control characters have six bytes each in JSON, so the message is short enough without them.
            Err(ControlError::TooLong(_)) => {
                let traceback = traceback
                    .chars()
                    .filter(|c| !c.is_control() || *c == '\n')
                    .collect();
                self.shared
                    .control
                    .send(&WorkerMessage::Failed { traceback }, &[])
            }
            sent => sent,
        }
    }

    /// Asks the agent to replace this process. `reason` must be short. `started`: ids of the unfinished requests for which
    /// user code has run. The process must not start others afterwards.
    pub fn report_broken(&self, reason: &str, started: Vec<u64>) -> Result<(), ControlError> {
        let send = |started| {
            let reason = reason.to_owned();
            let message = WorkerMessage::Broken { reason, started };
            self.shared.control.send(&message, &[])
        };
        match send(Some(started)) {
            Err(ControlError::TooLong(_)) => send(None),
            sent => sent,
        }
    }
}

fn read_spec(fd: OwnedFd, bytes: u64) -> Result<String, AttachError> {
    if bytes > MAX_SPEC_BYTES {
        return Err(AttachError::Hello("the specification is too long"));
    }
    let mut spec = vec![0; usize::try_from(bytes).unwrap_or(usize::MAX)];
    File::from(fd).read_exact_at(&mut spec, 0)?;
    String::from_utf8(spec).map_err(|_| AttachError::Hello("the specification is not UTF-8"))
}
