//! The thread that reads a worker's control socket. It maps new segments, and reacts to the end of the agent.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mosec_os::doorbell::Doorbell;
use parking_lot::{Condvar, Mutex};
use rustix::process::{Signal, getpid};

use crate::arena::MAX_SEGMENTS;
use crate::channel::control::{AgentMessage, ControlError, ControlSocket, Datagram, parse_message};
use crate::family::Family;
use crate::segment::{Segment, SegmentError};

/// Maximum time for which a descriptor waits until its segment is mapped. The agent sends the segment before the
/// descriptor, so only a very busy machine delays this. If this timeout expires, the worker fails.
const SEGMENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Reaction of a worker when its agent has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnAgentExit {
    /// Kills the process with SIGKILL, because nothing else ends a process whose main thread runs native code. If the
    /// process leads a process group, this also kills the child processes of user code.
    Kill,
    /// [`super::WorkerChannel::next`] returns `Stop`, and responses cannot be sent. For processes that do not only run
    /// a worker.
    Report,
}

/// State that the control thread shares with the threads that use the channel.
pub(super) struct Shared {
    pub(super) control: ControlSocket,
    /// Wakes the thread that receives batches. The agent, the control thread and the last dropped view of a batch ring
    /// it.
    pub(super) doorbell: Doorbell,
    segments: Mutex<Vec<Arc<Segment>>>,
    segment_added: Condvar,
    is_stopping: AtomicBool,
    has_agent_exited: AtomicBool,
    is_closing: AtomicBool,
}

impl Shared {
    pub(super) fn new(control: ControlSocket, doorbell: Doorbell) -> Self {
        Self {
            control,
            doorbell,
            segments: Mutex::default(),
            segment_added: Condvar::new(),
            is_stopping: AtomicBool::new(false),
            has_agent_exited: AtomicBool::new(false),
            is_closing: AtomicBool::new(false),
        }
    }

    /// Returns whether the agent sends no further batches.
    pub(super) fn is_stopping(&self) -> bool {
        // SYNC stop: pairs with the Release in `stop`
        self.is_stopping.load(Ordering::Acquire)
    }

    pub(super) fn has_agent_exited(&self) -> bool {
        self.has_agent_exited.load(Ordering::Acquire)
    }

    /// Returns a segment by its number. Waits if it has not been mapped yet.
    pub(super) fn segment(&self, index: u32) -> Option<Arc<Segment>> {
        let index = index as usize;
        let mut segments = self.segments.lock();
        if index >= segments.len() && index < MAX_SEGMENTS {
            let deadline = Instant::now() + SEGMENT_TIMEOUT;
            let is_missing = |segments: &mut Vec<_>| index >= segments.len() && !self.has_agent_exited();
            self.segment_added
                .wait_while_until(&mut segments, is_missing, deadline);
        }
        segments.get(index).cloned()
    }

    /// Ends the control thread, but not the process.
    pub(super) fn close(&self) {
        self.is_closing.store(true, Ordering::Release);
        self.control.shut_down();
    }

    fn stop(&self) {
        // SYNC stop: pairs with the Acquire in `is_stopping`
        self.is_stopping.store(true, Ordering::Release);
        self.doorbell.ring();
    }

    fn report_agent_exit(&self) {
        self.has_agent_exited.store(true, Ordering::Release);
        self.stop();
        // With the lock, no thread in `segment` can miss this notification between its check and its wait.
        let _segments = self.segments.lock();
        self.segment_added.notify_all();
    }

    fn handle(&self, datagram: Datagram) -> Result<(), ThreadError> {
        match parse_message(&datagram)? {
            AgentMessage::Stop => self.stop(),
            AgentMessage::Segment { index, bytes } => self.add_segment(index, bytes, datagram.fds)?,
            AgentMessage::Hello { .. } => return Err(ThreadError::UnexpectedMessage),
        }
        Ok(())
    }

    fn add_segment(&self, index: u32, bytes: u64, mut fds: Vec<OwnedFd>) -> Result<(), ThreadError> {
        let (Some(fd), Ok(bytes)) = (fds.pop(), usize::try_from(bytes)) else {
            return Err(ThreadError::UnexpectedMessage);
        };
        let segment = Segment::map(fd, bytes)?;
        let mut segments = self.segments.lock();
        if index as usize != segments.len() || segments.len() >= MAX_SEGMENTS {
            return Err(ThreadError::UnexpectedMessage);
        }
        segments.push(Arc::new(segment));
        self.segment_added.notify_all();
        Ok(())
    }
}

/// Reason why the control thread has ended.
#[derive(Debug, thiserror::Error)]
enum ThreadError {
    #[error(transparent)]
    Control(#[from] ControlError),
    #[error(transparent)]
    Segment(#[from] SegmentError),
    #[error("agent sent a message out of order")]
    UnexpectedMessage,
}

/// Starts the control thread.
pub(super) fn spawn(shared: Arc<Shared>, on_agent_exit: OnAgentExit) -> io::Result<JoinHandle<()>> {
    // The variables are read before user code can change them.
    let socket_dir = std::env::var_os(crate::channel::SOCKET_DIR_VARIABLE);
    let metrics_socket = std::env::var(crate::channel::METRICS_SOCKET_VARIABLE).ok();
    std::thread::Builder::new()
        .name("mosec-control".to_owned())
        .spawn(move || {
            let error = handle_messages(&shared);
            if shared.is_closing.load(Ordering::Acquire) {
                return;
            }
            if !matches!(error, ThreadError::Control(ControlError::Closed)) {
                let error: &dyn std::error::Error = &error;
                tracing::error!(error, "the control socket failed");
            }
            match on_agent_exit {
                OnAgentExit::Kill => {
                    if let Some(dir) = socket_dir {
                        // This fails if the worker has not created it.
                        let _ = std::fs::remove_dir_all(dir);
                    }
                    if let Some(path) = metrics_socket.filter(|name| name.starts_with('/')) {
                        let _ = std::fs::remove_file(path);
                    }
                    kill_process();
                }
                OnAgentExit::Report => shared.report_agent_exit(),
            }
        })
}

/// Handles messages until there is an error, which includes the end of the agent.
fn handle_messages(shared: &Shared) -> ThreadError {
    loop {
        let handled = shared
            .control
            .recv()
            .map_err(ThreadError::from)
            .and_then(|datagram| shared.handle(datagram));
        if let Err(error) = handled {
            return error;
        }
    }
}

fn kill_process() {
    // The agent makes each worker the leader of a process group. If a worker was started in another way, its group also
    // contains its parent, which must not be killed.
    if let Some(family) = Family::own() {
        family.kill();
        let _ = rustix::process::kill_current_process_group(Signal::KILL);
    }
    let _ = rustix::process::kill_process(getpid(), Signal::KILL);
}
