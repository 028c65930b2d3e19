//! Hot path. The agent's side of the channel to a worker.
//!
//! 1. [`AgentChannel::create`] returns the channel and the worker's end of the control socket. This end becomes the
//!    standard input of the worker process.
//! 2. After [`AgentChannel::send_hello`], the worker starts and reports [`WorkerEvent::Ready`].
//! 3. [`AgentChannel::prepare`] and [`AgentChannel::submit`] send a batch, and [`AgentChannel::poll_responses`]
//!    receives responses. If there are none and [`AgentChannel::announce_wait`] returns true, the agent can sleep until
//!    the doorbell rings.
//! 4. After the process has ended, [`AgentChannel::reclaim`] frees its memory.
//!
//! Several tasks can use a channel at the same time. No method waits for the worker.

mod in_flight;
mod prepare;

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

pub use in_flight::{BatchResponse, ProtocolViolation, ResponseItem};
use in_flight::{HeldPayloads, InFlightBatch};
use mosec_os::doorbell::Doorbell;
use mosec_os::{is_portable, memory};
use mosec_types::Generation;
use parking_lot::Mutex;
pub use prepare::{ItemPayload, PreparedBatch, RequestItem};
use rustc_hash::FxHashMap;

use crate::arena::{Arena, ArenaFull};
use crate::channel::control::{AgentMessage, ControlError, ControlSocket, WorkerMessage, parse_message};
use crate::channel::layout::{SharedRing, channel_bytes};
use crate::channel::{PROTOCOL_VERSION, RING_SLOTS};
use crate::descriptor::{Body, Descriptor, Words};
use crate::ring::{Consumer, CorruptRing, PeerState, Producer};
use crate::segment::{Segment, SegmentError};

/// Options of a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChannelConfig {
    /// Number of slots in each ring. Rounded up to a power of two. The default is much more than the number of batches
    /// that a worker gets, so that the worker can stream many events before the agent reads them.
    pub ring_slots: u32,
}

impl Default for ChannelConfig {
    fn default() -> Self {
        Self { ring_slots: 64 }
    }
}

/// Errors from creating a channel.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CreateError {
    #[error("cannot create the rings of a worker channel")]
    Segment(#[from] SegmentError),
    #[error("cannot create the file descriptors of a worker channel")]
    Descriptors(#[source] io::Error),
}

/// Errors from sending a batch to a worker.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SubmitError {
    #[error("the request ring is full")]
    RingFull,
    #[error(transparent)]
    ArenaFull(#[from] ArenaFull),
    #[error("a batch needs at least one item")]
    Empty,
    #[error("batch {0} is already in flight")]
    Duplicate(u64),
    #[error("the channel's memory has been reclaimed")]
    Reclaimed,
    #[error("cannot send a memory segment to the worker")]
    Control(#[from] ControlError),
    #[error(transparent)]
    Corrupt(#[from] CorruptRing),
}

/// Errors after which a channel cannot be used any longer. The worker must be killed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ChannelError {
    #[error(transparent)]
    Corrupt(#[from] CorruptRing),
    #[error("the worker violated the protocol")]
    Violation(#[from] ProtocolViolation),
    #[error("cannot send a memory segment to the worker")]
    Control(#[from] ControlError),
}

/// An event on the control socket of a worker.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum WorkerEvent {
    /// The worker runs its examples.
    WarmingUp,
    /// The worker splits its requests into items. This precedes [`WorkerEvent::Ready`].
    SplitsRequests,
    /// The time with requests since the last report of an async worker, and the part in which its event loop was blocked.
    LoopTime { watched_ms: u32, blocked_ms: u32 },
    /// A request has failed with this server error. Workers report only a few each second.
    Exception { text: String },
    /// The worker has a fault that its responses do not show. If it `has_ended`, the same text was sent before.
    Warning { text: String, has_ended: bool },
    /// The worker accepts batches.
    Ready,
    /// The engine that the process has started accepts connections. `address`: path of a Unix socket, or `host:port`.
    EngineReady { address: String },
    /// The job whose request has this id has finished a share of its work.
    Progress { request: u64, thousandths: u16 },
    /// The worker could not start, or its engine has failed. The process will exit.
    Failed { traceback: String },
    /// The worker cannot run further requests, and waits until it is killed. `started`: ids of the unfinished requests for
    /// which it has run user code. `None` if they are too many for a message.
    Broken {
        reason: String,
        started: Option<Vec<u64>>,
    },
    /// The process has ended, and so have all child processes that inherited its socket.
    Disconnected,
}

/// The agent's side of the channel to a worker.
pub struct AgentChannel {
    arena: Arena,
    generation: u32,
    ring_slots: u32,
    rings: Arc<Segment>,
    worker_doorbell: Doorbell,
    /// Wakes the agent. Used by the worker and the arena.
    agent_doorbell: Arc<Doorbell>,
    control: ControlSocket,
    state: Mutex<State>,
}

struct State {
    requests: Producer<SharedRing>,
    responses: Consumer<SharedRing>,
    batches: FxHashMap<u64, InFlightBatch>,
    /// Payloads of finished batches that the worker still uses. The worker limits their size, see
    /// `WorkerChannel::view`.
    held: FxHashMap<u64, HeldPayloads>,
    /// Batches that need more memory for responses, each with the requested size. They wait until the arena has grown.
    waiting_for_memory: Vec<(u64, u64)>,
    /// Number of arena segments that were sent to the worker. `None` before `Hello`.
    sent_segments: Option<usize>,
    /// Whether the worker has been asked to ring the agent's doorbell.
    is_waiting: bool,
    is_reclaimed: bool,
}

impl AgentChannel {
    /// Creates a channel. Also returns the worker's end of the control socket.
    ///
    /// Pass this end to `Command::stdin`, so that no other child process inherits it. Drop the `Command` after the
    /// start of the process, because it keeps a copy of the socket. Until then, the agent does not notice that the
    /// process has ended.
    pub fn create(
        arena: &Arena,
        generation: Generation,
        config: &ChannelConfig,
    ) -> Result<(Self, OwnedFd), CreateError> {
        let descriptors = CreateError::Descriptors;
        let ring_slots = config
            .ring_slots
            .clamp(*RING_SLOTS.start(), *RING_SLOTS.end())
            .next_power_of_two();
        let rings = Arc::new(Segment::create(&arena.config().shm, channel_bytes(ring_slots))?);
        let (requests, responses) =
            SharedRing::pair(&rings, ring_slots).expect("the segment has the size of both rings");
        let (control, worker_end) = ControlSocket::pair().map_err(descriptors)?;
        let state = State {
            requests: Producer::new(requests, ring_slots),
            responses: Consumer::new(responses, ring_slots),
            batches: FxHashMap::default(),
            held: FxHashMap::default(),
            waiting_for_memory: Vec::new(),
            sent_segments: None,
            is_waiting: false,
            is_reclaimed: false,
        };
        let channel = Self {
            arena: arena.clone(),
            generation: generation.0,
            ring_slots,
            rings,
            worker_doorbell: Doorbell::new().map_err(descriptors)?,
            agent_doorbell: Arc::new(Doorbell::new().map_err(descriptors)?),
            control,
            state: Mutex::new(state),
        };
        Ok((channel, worker_end))
    }

    /// Sends the worker its rings and its specification. Must be called once, before the first batch.
    pub fn send_hello(&self, spec_json: &str) -> Result<(), ControlError> {
        let spec = spec_file(spec_json).map_err(ControlError::Socket)?;
        let hello = AgentMessage::Hello {
            version: PROTOCOL_VERSION,
            generation: self.generation,
            slots: self.ring_slots,
            spec_bytes: spec_json.len() as u64,
        };
        let mut state = self.state.lock();
        let (worker, agent) = (&self.worker_doorbell, &self.agent_doorbell);
        let mut fds = vec![self.rings.fd(), worker.fd(), agent.fd(), spec.as_fd()];
        fds.extend(worker.writer().into_iter().chain(agent.writer()));
        self.control.send(&hello, &fds)?;
        state.sent_segments = Some(0);
        // The worker maps the existing segments while it starts, so that this does not delay the first batch.
        let segments = self.arena.stats().segments;
        self.send_segments(&mut state, segments)
    }

    /// Copies a batch into the arena, except for payloads that are already there. This may take long, so no lock is
    /// held.
    ///
    /// `response_bytes`: expected size of all responses together. If they need more, the worker has to request more
    /// memory.
    pub fn prepare(
        &self,
        items: &[RequestItem<'_>],
        response_bytes: usize,
    ) -> Result<PreparedBatch, SubmitError> {
        if items.is_empty() {
            return Err(SubmitError::Empty);
        }
        // If the ring is full, nothing needs to be copied.
        self.state.lock().check_submit()?;
        Ok(prepare::prepare(&self.arena, items, response_bytes)?)
    }

    /// Adds a prepared batch to the ring. Its responses refer to it by `number`, which must differ from the numbers of
    /// all batches in flight.
    ///
    /// The memory of the batch stays in use until all of its items have their last response, or until
    /// [`AgentChannel::reclaim`]. A worker can keep the payloads for longer.
    pub fn submit(&self, number: u64, batch: PreparedBatch) -> Result<(), SubmitError> {
        let mut state = self.state.lock();
        state.check_submit()?;
        if state.batches.contains_key(&number) {
            return Err(SubmitError::Duplicate(number));
        }
        self.send_segments(&mut state, batch.highest_segment + 1)?;
        let pushed = state
            .requests
            .push(&self.encode(number, batch.descriptor_body()))?;
        let worker = pushed.ok_or(SubmitError::RingFull)?;
        state.batches.insert(number, InFlightBatch::new(batch));
        drop(state);
        ring_if_asleep(&self.worker_doorbell, worker);
        Ok(())
    }

    /// Marks items whose responses are no longer needed. Each one is identified by its batch and its position in the
    /// batch.
    ///
    /// The worker does not wake up for this, but can read the marks at any time. Items of finished batches are ignored.
    pub fn cancel(&self, items: impl IntoIterator<Item = (u64, u32)>) {
        let state = self.state.lock();
        for (batch, item) in items {
            if let Some(in_flight) = state.batches.get(&batch) {
                in_flight.cancel(item);
            }
        }
    }

    /// Changes the deadline of an item. Does nothing if its batch is finished.
    pub fn set_deadline(&self, batch: u64, item: u32, deadline_micros: u64) {
        if let Some(in_flight) = self.state.lock().batches.get(&batch) {
            in_flight.set_deadline(item, deadline_micros);
        }
    }

    /// Appends new responses to `out`, and allocates memory for which the worker has asked.
    ///
    /// # Errors
    /// After an error, the worker must be killed. The responses that were read before the error are valid, and are in
    /// `out`.
    pub fn poll_responses(&self, out: &mut Vec<BatchResponse>) -> Result<(), ChannelError> {
        let mut state = self.state.lock();
        if std::mem::take(&mut state.is_waiting) {
            state.responses.end_wait();
            if is_portable() {
                // A full pipe would end no wait. The rest of this function handles the reasons for all rings so far.
                self.agent_doorbell.clear();
            }
        }
        for (batch, bytes) in std::mem::take(&mut state.waiting_for_memory) {
            self.grant_memory(&mut state, batch, bytes)?;
        }
        // The number of descriptors is limited, because the worker may add new ones as fast as this loop reads them.
        for _ in 0..self.ring_slots {
            let Some((words, worker)) = state.responses.pop()? else {
                break;
            };
            ring_if_asleep(&self.worker_doorbell, worker);
            let descriptor = Descriptor::decode(&words).ok_or(ProtocolViolation::UnexpectedKind)?;
            if descriptor.generation != self.generation {
                return Err(ProtocolViolation::WrongGeneration(descriptor.generation).into());
            }
            self.handle(&mut state, &descriptor, out)?;
        }
        Ok(())
    }

    /// Asks the worker to ring the agent's doorbell for its next response. Returns false if there already is a
    /// response. The caller must not wait then.
    pub fn announce_wait(&self) -> bool {
        let mut state = self.state.lock();
        state.is_waiting = state.responses.announce_wait();
        state.is_waiting
    }

    /// Returns the agent's doorbell. It rings when there are responses after [`AgentChannel::announce_wait`], or memory
    /// for which the worker has asked. Callers need not reset it: [`Readable`](crate::Readable) reports each ring.
    pub fn doorbell_fd(&self) -> BorrowedFd<'_> {
        self.agent_doorbell.fd()
    }

    /// Returns the control socket. It becomes readable when [`AgentChannel::poll_event`] has an event.
    pub fn control_fd(&self) -> BorrowedFd<'_> {
        self.control.fd()
    }

    /// Returns the next event of the worker if there is one. After `Disconnected`, always returns `Disconnected`.
    pub fn poll_event(&self) -> Result<Option<WorkerEvent>, ControlError> {
        match self.control.recv() {
            Ok(datagram) => Ok(Some(match parse_message(&datagram)? {
                WorkerMessage::WarmingUp => WorkerEvent::WarmingUp,
                WorkerMessage::SplitsRequests => WorkerEvent::SplitsRequests,
                WorkerMessage::Exception { text } => WorkerEvent::Exception { text },
                WorkerMessage::Warning { text, has_ended } => WorkerEvent::Warning { text, has_ended },
                WorkerMessage::LoopTime {
                    watched_ms,
                    blocked_ms,
                } => WorkerEvent::LoopTime {
                    watched_ms,
                    blocked_ms,
                },
                WorkerMessage::Ready => WorkerEvent::Ready,
                WorkerMessage::EngineReady { address } => WorkerEvent::EngineReady { address },
                WorkerMessage::Progress { request, thousandths } => {
                    WorkerEvent::Progress { request, thousandths }
                }
                WorkerMessage::Failed { traceback } => WorkerEvent::Failed { traceback },
                WorkerMessage::Broken { reason, started } => WorkerEvent::Broken { reason, started },
            })),
            Err(ControlError::WouldBlock) => Ok(None),
            Err(ControlError::Closed) => Ok(Some(WorkerEvent::Disconnected)),
            Err(error) => Err(error),
        }
    }

    /// Asks the worker to process the batches in its ring, and then to exit.
    pub fn stop(&self) -> Result<(), ControlError> {
        self.control.send(&AgentMessage::Stop, &[])
    }

    /// Returns the number of batches that are not finished.
    pub fn in_flight_batches(&self) -> usize {
        self.state.lock().batches.len()
    }

    /// Frees all memory that the worker used. Returns the batches that were not finished, in ascending order.
    ///
    /// Must only be called after the process has ended. Otherwise, it could still write to memory that other requests
    /// use.
    pub fn reclaim(&self) -> Vec<u64> {
        let mut state = self.state.lock();
        state.is_reclaimed = true;
        state.held.clear();
        state.waiting_for_memory.clear();
        let mut unfinished: Vec<_> = state.batches.drain().map(|(batch, _)| batch).collect();
        unfinished.sort_unstable();
        unfinished
    }

    fn handle(
        &self,
        state: &mut State,
        descriptor: &Descriptor,
        out: &mut Vec<BatchResponse>,
    ) -> Result<(), ChannelError> {
        let batch = descriptor.batch;
        if descriptor.body == Body::Release {
            return Ok(state.release(batch)?);
        }
        if let Body::Turn(report) = descriptor.body {
            out.push(BatchResponse {
                batch,
                items: Vec::new(),
                worker_nanos: 0,
                done: false,
                turn: Some(report),
            });
            return Ok(());
        }
        let in_flight = state
            .batches
            .get_mut(&batch)
            .ok_or(ProtocolViolation::UnknownBatch(batch))?;
        let (items, worker_nanos) = match descriptor.body {
            Body::Responses { count, region, nanos } => (in_flight.read_responses(count, region)?, nanos),
            Body::Fail { item, code, nanos } => (vec![in_flight.fail_item(item, code)?], nanos),
            Body::Alloc { bytes } => {
                if state
                    .waiting_for_memory
                    .iter()
                    .any(|(waiting, _)| *waiting == batch)
                {
                    return Err(ProtocolViolation::RepeatedAlloc.into());
                }
                return self.grant_memory(state, batch, bytes);
            }
            Body::Hold => {
                in_flight.set_held(true);
                return Ok(());
            }
            Body::Batch { .. }
            | Body::Grant { .. }
            | Body::AllocFailed { .. }
            | Body::Release
            | Body::Turn(_) => {
                return Err(ProtocolViolation::UnexpectedKind.into());
            }
        };
        let done = in_flight.is_done();
        if done {
            let held = state.batches.remove(&batch).and_then(InFlightBatch::into_held);
            state.held.extend(held.map(|held| (batch, held)));
        }
        out.push(BatchResponse {
            batch,
            items,
            worker_nanos,
            done,
            turn: None,
        });
        Ok(())
    }

    /// Allocates larger response memory for a batch. Informs the worker if the arena is too full.
    ///
    /// If the arena has to grow first, the next call of [`AgentChannel::poll_responses`] tries again.
    fn grant_memory(&self, state: &mut State, batch: u64, bytes: u64) -> Result<(), ChannelError> {
        let size = usize::try_from(bytes).unwrap_or(usize::MAX);
        let body = match self.arena.alloc_or_wait(size, &self.agent_doorbell) {
            Err(_) => Body::AllocFailed { bytes },
            Ok(None) => {
                state.waiting_for_memory.push((batch, bytes));
                return Ok(());
            }
            Ok(Some(extent)) => {
                self.send_segments(state, extent.segment() + 1)?;
                let response_memory = extent.region();
                // A faulty worker may have finished the batch while it waited. It must not write to this memory then.
                let Some(in_flight) = state.batches.get_mut(&batch) else {
                    return Ok(());
                };
                in_flight.replace_response_memory(extent);
                Body::Grant { response_memory }
            }
        };
        // `submit` leaves one slot free for this. So the ring is only full if the worker has requested memory again
        // before it received the first result.
        let pushed = state.requests.push(&self.encode(batch, body))?;
        ring_if_asleep(
            &self.worker_doorbell,
            pushed.ok_or(ProtocolViolation::RepeatedAlloc)?,
        );
        Ok(())
    }

    /// Sends arena segments until the worker has the first `count` of them.
    fn send_segments(&self, state: &mut State, count: usize) -> Result<(), ControlError> {
        let sent = state.sent_segments.as_mut().ok_or(ControlError::NoHello)?;
        while *sent < count {
            let Some(segment) = self.arena.segment(*sent) else {
                break;
            };
            let index = u32::try_from(*sent).expect("an arena has few segments");
            let message = AgentMessage::Segment {
                index,
                bytes: segment.len() as u64,
            };
            self.control.send(&message, &[segment.fd()])?;
            *sent += 1;
        }
        Ok(())
    }

    fn encode(&self, batch: u64, body: Body) -> Words {
        Descriptor {
            generation: self.generation,
            batch,
            body,
        }
        .encode()
    }
}

impl State {
    /// Handles `Release`: the worker no longer uses the payloads of a batch. The batch may or may not be finished.
    fn release(&mut self, batch: u64) -> Result<(), ProtocolViolation> {
        match self.batches.get_mut(&batch) {
            Some(in_flight) => in_flight.set_held(false),
            None => drop(
                self.held
                    .remove(&batch)
                    .ok_or(ProtocolViolation::NothingToRelease(batch))?,
            ),
        }
        Ok(())
    }

    /// Returns an error if no batch can be submitted now.
    fn check_submit(&mut self) -> Result<(), SubmitError> {
        if self.is_reclaimed {
            return Err(SubmitError::Reclaimed);
        }
        if self.sent_segments.is_none() {
            return Err(ControlError::NoHello.into());
        }
        // One slot for the batch, and one for the result of an `Alloc`, for which the worker may be waiting.
        if self.requests.free_slots(2)? < 2 {
            return Err(SubmitError::RingFull);
        }
        Ok(())
    }
}

impl Drop for AgentChannel {
    fn drop(&mut self) {
        let state = self.state.get_mut();
        if !state.batches.is_empty() {
            // The worker may still be running and write to this memory. So the memory is leaked instead of used for
            // other requests.
            tracing::error!(
                batches = state.batches.len(),
                "a channel was dropped before it was reclaimed"
            );
            state.batches.drain().for_each(std::mem::forget);
        }
        // The worker may still read these payloads. A reclaimed channel has none.
        state.held.drain().for_each(std::mem::forget);
    }
}

impl std::fmt::Debug for AgentChannel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AgentChannel")
            .field("generation", &self.generation)
            .finish_non_exhaustive()
    }
}

fn ring_if_asleep(doorbell: &Doorbell, peer: PeerState) {
    if peer == PeerState::Asleep {
        doorbell.ring();
    }
}

/// Writes the specification into an anonymous file, because it may be larger than a message.
fn spec_file(spec_json: &str) -> io::Result<std::fs::File> {
    let file = std::fs::File::from(memory::create_file(spec_json.len())?);
    file.write_all_at(spec_json.as_bytes(), 0)?;
    Ok(file)
}

#[cfg(test)]
mod tests;
