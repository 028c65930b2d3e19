//! Hot path. The worker's side of the channel to its agent.
//!
//! One thread receives batches and sends responses. A second one reads the control socket: it maps new segments of the
//! arena, and kills the process when the agent has ended. Workers therefore never outlive their agent.

mod attach;
mod control_thread;
mod item_table;
mod pending;
mod respond;
mod running;
mod skipped_items;
mod view;

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

pub use attach::AttachError;
pub use control_thread::OnAgentExit;
use control_thread::Shared;
use item_table::ItemTable;
pub use item_table::Watch;
use mosec_os::doorbell::{Doorbell, WaitResult};
use mosec_types::Generation;
use parking_lot::Mutex;
pub use pending::{Payload, PendingResponses, RespondError, Response};
pub use respond::Progress;
use running::RunningBatch;
use rustix::process::{Pid, getpid};
pub use skipped_items::SkippedItems;
pub use view::View;
use view::ViewedBatches;

use crate::channel::layout::SharedRing;
use crate::descriptor::{Body, Descriptor, ItemEntry, Region};
use crate::ring::{Consumer, CorruptRing, PeerState, Producer};
use crate::segment::{OutOfBounds, Segment};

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
    pub fn generation(&self) -> Generation {
        Generation(self.generation)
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

    /// Returns whether a batch was received and is not finished.
    pub fn is_open(&self, batch: u64) -> bool {
        self.state.lock().running.contains_key(&batch)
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
            Body::Responses { .. }
            | Body::Alloc { .. }
            | Body::Fail { .. }
            | Body::Hold
            | Body::Release
            | Body::Turn(_) => {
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
