//! Hot path. The worker's side of the channel to its agent.
//!
//! One thread receives batches and sends responses. A second one reads the control socket: it maps new segments of the
//! arena, and kills the process when the agent has ended. Workers therefore never outlive their agent.

mod control_thread;
mod item_table;
mod respond;
mod running;
mod skipped_items;
mod view;

use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mosec_types::Generation;
use mosec_types::worker::trim_error;
use parking_lot::Mutex;
use rustix::process::{Pid, getpid};

use crate::channel::control::{AgentMessage, ControlError, ControlSocket, HelloVersion, WorkerMessage};
use crate::channel::layout::{SharedRing, channel_bytes};
use crate::channel::{PROTOCOL_VERSION, RING_SLOTS};
use crate::descriptor::{Body, Descriptor, ItemEntry, Region};
use crate::doorbell::{Doorbell, WaitResult};
use crate::ring::{Consumer, CorruptRing, PeerState, Producer};
use crate::segment::{OutOfBounds, Segment, SegmentError};

pub use control_thread::OnAgentExit;
use control_thread::Shared;
use item_table::ItemTable;
pub use item_table::Watch;
pub use respond::{Payload, PendingResponses, Progress, RespondError, Response};
use running::RunningBatch;
pub use skipped_items::SkippedItems;
pub use view::View;
use view::ViewedBatches;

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

/// Errors after which the worker cannot use its channel any longer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WorkerError {
    #[error(transparent)]
    Corrupt(#[from] CorruptRing),
    #[error("agent sent an invalid descriptor")]
    InvalidDescriptor,
    #[error("agent sent a descriptor of generation {found}, this channel's is {own}")]
    WrongGeneration { found: u32, own: u32 },
    #[error("agent used memory segment {0} without sending it")]
    UnknownSegment(u32),
    #[error("agent sent a batch outside of its memory")]
    Bounds(#[from] OutOfBounds),
    #[error("agent has ended")]
    AgentExited,
    #[error("cannot wait for the agent")]
    Os(#[source] io::Error),
}

/// A batch that the worker must process.
#[derive(Debug)]
pub struct Batch {
    pub id: u64,
    pub items: Vec<BatchItem>,
    table: ItemTable,
}

impl Batch {
    /// Returns whether the agent has cancelled an item. Must not be called after the batch is finished.
    pub fn is_cancelled(&self, item: usize) -> bool {
        item < self.items.len() && self.table.is_cancelled(item)
    }
}

/// One item of a batch. Its payload must not be read after the batch is finished.
#[derive(Debug)]
pub struct BatchItem {
    pub flags: u32,
    /// The deadline when the batch was received. [`Watch::deadline_micros`] returns the current one.
    pub deadline_micros: u64,
    pub request_id: u64,
    segment: Arc<Segment>,
    offset: usize,
    len: usize,
}

impl BatchItem {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Copies the payload into `target`, which must have the same length.
    pub fn copy_to(&self, target: &mut [u8]) -> Result<(), OutOfBounds> {
        if target.len() != self.len {
            return Err(OutOfBounds {
                offset: 0,
                len: target.len(),
                bytes: self.len,
            });
        }
        // SAFETY: threads of this process only write to the free part of response memory. The payload is never in this
        // part, because the agent does not reuse its memory before the batch is finished, and callers do not read the
        // payload after that.
        unsafe { self.segment.read(self.offset, target) }
    }

    pub fn to_vec(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.len];
        self.copy_to(&mut bytes)
            .expect("the payload was checked to be inside of its segment");
        bytes
    }
}

/// Result of [`WorkerChannel::next`].
#[derive(Debug)]
pub enum Next {
    Batch(Batch),
    Timeout,
    /// A signal handler has run.
    Interrupted,
    /// The worker must exit. It has received all batches that the agent has sent.
    Stop,
}

/// The worker's side of the channel to its agent.
pub struct WorkerChannel {
    shared: Arc<Shared>,
    agent_doorbell: Doorbell,
    generation: u32,
    state: Mutex<State>,
    control_thread: Option<JoinHandle<()>>,
    /// The process that has attached to the channel.
    process: Pid,
}

struct State {
    requests: Consumer<SharedRing>,
    responses: Producer<SharedRing>,
    /// Batches that were read from the ring while the worker waited for memory or a free slot.
    queue: VecDeque<Batch>,
    /// Unfinished batches, including those in `queue`.
    running: HashMap<u64, RunningBatch>,
    viewed: Arc<ViewedBatches>,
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
        let HelloVersion { version } = datagram.message()?;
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
        } = datagram.message()?
        else {
            return Err(AttachError::Hello("unexpected kind"));
        };
        if !RING_SLOTS.contains(&slots) || !slots.is_power_of_two() {
            return Err(AttachError::Hello("invalid ring size"));
        }
        let [rings, worker_doorbell, agent_doorbell, spec] = <[OwnedFd; 4]>::try_from(datagram.fds)
            .map_err(|_| AttachError::Hello("file descriptors are missing"))?;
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
        let shared = Arc::new(Shared::new(control, Doorbell::from_fd(worker_doorbell)));
        let control_thread = Some(control_thread::spawn(Arc::clone(&shared), on_agent_exit)?);
        let agent_doorbell = Doorbell::from_fd(agent_doorbell);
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

    pub fn generation(&self) -> Generation {
        Generation(self.generation)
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

    /// Returns the next batch if there is one.
    pub fn try_next(&self) -> Result<Option<Batch>, WorkerError> {
        let mut state = self.state.lock();
        self.send_releases(&mut state)?;
        if let Some(batch) = state.queue.pop_front() {
            return Ok(Some(batch));
        }
        while let Some(descriptor) = self.pop(&mut state)? {
            if let Some(batch) = self.handle(&mut state, &descriptor)? {
                return Ok(Some(batch));
            }
        }
        Ok(None)
    }

    /// Waits for the next batch, with an optional timeout.
    pub fn next(&self, timeout: Option<Duration>) -> Result<Next, WorkerError> {
        let deadline = timeout.map(|timeout| Instant::now() + timeout);
        loop {
            // This must be read before the ring. If the agent has asked the worker to stop, all batches are already in
            // the ring.
            let is_stopping = self.shared.is_stopping();
            if let Some(batch) = self.try_next()? {
                return Ok(Next::Batch(batch));
            }
            if is_stopping {
                return Ok(Next::Stop);
            }
            let remaining = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            match self.wait(remaining)? {
                WaitResult::Ready => {}
                WaitResult::Timeout => return Ok(Next::Timeout),
                WaitResult::Interrupted => return Ok(Next::Interrupted),
            }
        }
    }

    /// Returns the current state of an item. Returns `None` if the item does not exist or already has its last
    /// response.
    pub fn watch(&self, batch: u64, item: u32) -> Option<Watch> {
        self.state.lock().running.get_mut(&batch)?.watch(item as usize)
    }

    /// Returns a view of a payload in shared memory. The agent does not reuse this memory while the view exists, even
    /// if the batch is finished.
    ///
    /// Returns `None` if the batch is finished. Also returns `None` if the caller should copy the payload instead,
    /// because the worker already holds too much memory of finished batches, or has already sent `Hold` for this batch.
    pub fn view(&self, batch: &Batch, item: usize) -> Option<View> {
        let state = &mut *self.state.lock();
        let running = state.running.get_mut(&batch.id)?;
        let item = batch.items.get(item)?;
        let bytes = batch.items.iter().map(BatchItem::len).sum();
        let viewed = running.viewed_batch(|| state.viewed.add(batch.id, bytes, &self.shared))?;
        Some(View::new(viewed, &item.segment, item.offset, item.len))
    }

    /// Sends `Release` for batches whose last view was dropped. If the ring is full, the rest is sent later.
    fn send_releases(&self, state: &mut State) -> Result<(), WorkerError> {
        while let Some(batch) = state.viewed.pop_released() {
            if state.responses.free_slots(1)? == 0 {
                state.viewed.push_released(batch);
                break;
            }
            self.push(state, batch, Body::Release)?;
        }
        Ok(())
    }

    /// Returns whether an item needs no further responses or events, because it already has its last response or was
    /// cancelled.
    pub fn is_finished_or_cancelled(&self, batch: u64, item: u32) -> bool {
        let state = self.state.lock();
        let running = state.running.get(&batch);
        running.is_none_or(|running| running.is_finished_or_cancelled(item as usize))
    }

    /// Waits for a message from the agent, or for the free slot or the memory that [`WorkerChannel::try_send`] needs.
    pub fn wait(&self, timeout: Option<Duration>) -> Result<WaitResult, WorkerError> {
        if !self.state.lock().requests.announce_wait() {
            return Ok(WaitResult::Ready);
        }
        let result = self.shared.doorbell.wait(timeout);
        self.state.lock().requests.end_wait();
        result.map_err(|errno| WorkerError::Os(errno.into()))
    }

    /// Removes the next descriptor from the ring.
    fn pop(&self, state: &mut State) -> Result<Option<Descriptor>, WorkerError> {
        let Some((words, agent)) = state.requests.pop()? else {
            return Ok(None);
        };
        self.ring_if_asleep(agent);
        let descriptor = Descriptor::decode(&words).ok_or(WorkerError::InvalidDescriptor)?;
        if descriptor.generation != self.generation {
            return Err(WorkerError::WrongGeneration {
                found: descriptor.generation,
                own: self.generation,
            });
        }
        Ok(Some(descriptor))
    }

    /// Handles a descriptor. Returns the batch if it contains one.
    fn handle(&self, state: &mut State, descriptor: &Descriptor) -> Result<Option<Batch>, WorkerError> {
        let id = descriptor.batch;
        match descriptor.body {
            Body::Batch {
                items,
                table,
                response_memory,
            } => {
                let batch = self.read_batch(id, items, table)?;
                let running = RunningBatch::new(
                    batch.items.len(),
                    batch.table.clone(),
                    self.segment(response_memory)?,
                    response_memory,
                );
                state.running.insert(id, running);
                return Ok(Some(batch));
            }
            Body::Grant { response_memory } => {
                let segment = self.segment(response_memory)?;
                let running = state.running.get_mut(&id).ok_or(WorkerError::InvalidDescriptor)?;
                running.on_grant(segment, response_memory);
            }
            Body::AllocFailed { bytes } => {
                let running = state.running.get_mut(&id).ok_or(WorkerError::InvalidDescriptor)?;
                running.on_alloc_failed(bytes);
            }
            Body::Responses { .. } | Body::Alloc { .. } | Body::Fail { .. } | Body::Hold | Body::Release => {
                return Err(WorkerError::InvalidDescriptor);
            }
        }
        Ok(None)
    }

    /// Reads the item table in `region`, and checks that all payloads are inside of their segments.
    fn read_batch(&self, id: u64, items: u32, region: Region) -> Result<Batch, WorkerError> {
        let segment = self.segment(region)?;
        let table = ItemTable::new(Arc::clone(&segment), region.offset as usize, items as usize)?;
        let items = (0..items as usize).map(|item| {
            let ItemEntry {
                payload,
                flags,
                deadline_micros,
                request_id,
                headers: _, // read by `Watch::new`
            } = table.row(item)?;
            // Most payloads are in the same segment as the table.
            let segment = if payload.segment == region.segment {
                Arc::clone(&segment)
            } else {
                self.segment(payload)?
            };
            let (offset, len) = (payload.offset as usize, payload.len as usize);
            segment.address(offset, len)?;
            Ok(BatchItem {
                flags,
                deadline_micros,
                request_id,
                segment,
                offset,
                len,
            })
        });
        let items = items.collect::<Result<_, WorkerError>>()?;
        Ok(Batch { id, items, table })
    }

    /// Returns the segment of a region, and checks that the region is inside of it.
    fn segment(&self, region: Region) -> Result<Arc<Segment>, WorkerError> {
        let segment = self
            .shared
            .segment(region.segment)
            .ok_or(WorkerError::UnknownSegment(region.segment))?;
        segment.address(region.offset as usize, region.len as usize)?;
        Ok(segment)
    }

    fn ring_if_asleep(&self, agent: PeerState) {
        if agent == PeerState::Asleep {
            self.agent_doorbell.ring();
        }
    }
}

impl Drop for WorkerChannel {
    fn drop(&mut self) {
        if getpid() != self.process {
            // This is a forked child process of user code. The channel belongs to its parent, which also has the
            // thread.
            return std::mem::forget(self.control_thread.take());
        }
        self.shared.close();
        if let Some(thread) = self.control_thread.take() {
            let _ = thread.join();
        }
    }
}

impl std::fmt::Debug for WorkerChannel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WorkerChannel")
            .field("generation", &self.generation)
            .finish_non_exhaustive()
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
