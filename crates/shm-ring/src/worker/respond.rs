//! Hot path. Sends the responses of a batch to the agent.
//!
//! Responses are written into the memory that the agent has provided with the batch. If they do not fit, the worker
//! requests more. If the arena is too full for this, the largest payloads are dropped one by one, so that only their
//! items fail.

use mosec_types::ErrorCode;

use super::running::RunningBatch;
use super::{State, WorkerChannel, WorkerError};
use crate::descriptor::{Body, Descriptor, PAYLOAD_ALIGN, RESPONSE_ENTRY_BYTES};
use crate::ring::CorruptRing;
use crate::turn::TurnReport;

/// Errors from sending responses.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RespondError {
    #[error("batch {0} is unknown or already finished")]
    UnknownBatch(u64),
    #[error("item {item} is not in batch {batch} or already has its final response")]
    ItemNotOpen { batch: u64, item: u32 },
    #[error("the response has no items")]
    Empty,
    #[error(transparent)]
    Channel(#[from] WorkerError),
}

/// The response to one item, or an event of its stream.
#[derive(Clone, Copy)]
pub struct Response<'a> {
    /// Position in the batch.
    pub item: u32,
    /// An `ErrorCode` as a number.
    pub code: u16,
    /// False for an event, which is followed by further responses to the same item. A batch is finished when each item
    /// has its last response.
    pub last: bool,
    pub payload: Payload<'a>,
}

/// The payload of a [`Response`].
#[derive(Clone, Copy)]
pub enum Payload<'a> {
    Bytes(&'a [u8]),
    /// A payload that only its owner can copy, such as a Python buffer. `fill` must overwrite a slice of `len` bytes,
    /// which has arbitrary contents. If it returns false, the item fails with `Internal`.
    Fill {
        len: usize,
        fill: &'a dyn Fn(&mut [u8]) -> bool,
    },
}

impl Payload<'_> {
    fn len(&self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::Fill { len, .. } => *len,
        }
    }
}

/// Responses that [`WorkerChannel::try_send`] sends.
pub struct PendingResponses<'a> {
    batch: u64,
    pub(super) responses: &'a [Response<'a>],
    nanos: u64,
    is_checked: bool,
    /// Whether the last call of `try_send` returned `Wait`.
    has_waited: bool,
    /// For each response, whether its payload was dropped because the arena is full. Empty if none was dropped.
    dropped: Vec<bool>,
    /// Whether there is not even enough memory for a response table. All items then fail, with one descriptor each.
    has_no_memory: bool,
}

/// Result of [`WorkerChannel::try_send`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    Sent,
    /// Call [`WorkerChannel::wait`], and then `try_send` again.
    Wait,
}

impl<'a> PendingResponses<'a> {
    /// `responses`: at least one, for items of `batch`. `nanos`: time since the worker received the batch.
    pub fn new(batch: u64, responses: &'a [Response<'a>], nanos: u64) -> Self {
        Self {
            batch,
            responses,
            nanos,
            is_checked: false,
            has_waited: false,
            dropped: Vec::new(),
            has_no_memory: false,
        }
    }

    /// Returns whether the payload of a response was dropped.
    pub(super) fn is_dropped(&self, index: usize) -> bool {
        self.dropped.get(index).copied().unwrap_or(false)
    }

    /// Returns the length of a payload, or zero if it was dropped.
    pub(super) fn payload_len(&self, index: usize) -> usize {
        if self.is_dropped(index) {
            0
        } else {
            self.responses[index].payload.len()
        }
    }

    pub(super) fn table_bytes(&self) -> usize {
        self.responses.len() * RESPONSE_ENTRY_BYTES
    }

    /// Returns the maximum size of the table and its payloads. The sum saturates, because a payload can have any
    /// length.
    pub(super) fn total_bytes(&self) -> usize {
        (0..self.responses.len())
            .map(|index| self.payload_len(index))
            .filter(|&len| len > 0)
            .fold(self.table_bytes(), |end, len| {
                end.saturating_add(len).saturating_add(PAYLOAD_ALIGN - 1)
            })
    }

    /// Drops the largest payloads until the rest needs at most half of `failed_bytes`. Returns false if all payloads
    /// were dropped without reaching this.
    fn drop_largest(&mut self, failed_bytes: usize) -> bool {
        self.dropped.resize(self.responses.len(), false);
        loop {
            let largest = (0..self.responses.len()).max_by_key(|&index| self.payload_len(index));
            let Some(largest) = largest.filter(|&index| self.payload_len(index) > 0) else {
                return false;
            };
            self.dropped[largest] = true;
            if self.total_bytes() <= failed_bytes / 2 {
                return true;
            }
        }
    }
}

impl WorkerChannel {
    /// Sends responses to items of a batch. Waits for free slots and memory if necessary.
    pub fn respond(&self, batch: u64, responses: &[Response<'_>], nanos: u64) -> Result<(), RespondError> {
        let mut pending = PendingResponses::new(batch, responses, nanos);
        while self.try_send(&mut pending)? == Progress::Wait {
            self.wait(None)?;
        }
        Ok(())
    }

    /// Sends responses if this is possible without waiting. Otherwise, requests the necessary memory.
    pub fn try_send(&self, pending: &mut PendingResponses<'_>) -> Result<Progress, RespondError> {
        if self.shared.has_agent_exited() {
            return Err(WorkerError::AgentExited.into());
        }
        let state = &mut *self.state.lock();
        if pending.has_waited {
            // The wait may have ended because of a `Grant`. It may also have ended because of a new batch, and each
            // further wait would end immediately if that stayed in the ring.
            self.read_ring(state)?;
        }
        let Some(mut running) = state.running.remove(&pending.batch) else {
            return Err(RespondError::UnknownBatch(pending.batch));
        };
        let progress = self.try_send_for(state, &mut running, pending);
        pending.has_waited = matches!(progress, Ok(Progress::Wait));
        if matches!(progress, Ok(Progress::Sent)) {
            running.finish_aborted_items(pending);
        }
        if running.open_items > 0 || running.aborted_items > 0 {
            state.running.insert(pending.batch, running);
        }
        progress
    }

    /// Sends a report about a batch if this is possible without waiting.
    pub fn try_report_turn(&self, batch: u64, report: TurnReport) -> Result<Progress, WorkerError> {
        if self.shared.has_agent_exited() {
            return Err(WorkerError::AgentExited);
        }
        let state = &mut *self.state.lock();
        if !self.has_free_slot(state)? {
            // The wait would end immediately if a batch stayed in the ring.
            self.read_ring(state)?;
            return Ok(Progress::Wait);
        }
        self.push(state, batch, Body::Turn(report))?;
        Ok(Progress::Sent)
    }

    fn try_send_for(
        &self,
        state: &mut State,
        running: &mut RunningBatch,
        pending: &mut PendingResponses<'_>,
    ) -> Result<Progress, RespondError> {
        if !pending.is_checked {
            running.check(pending.batch, pending.responses)?;
            pending.is_checked = true;
        }
        loop {
            let Some(first) = running.first_open(pending) else {
                return Ok(Progress::Sent);
            };
            if running.is_waiting_for_memory || !self.has_free_slot(state)? {
                return Ok(Progress::Wait);
            }
            if self.hold_payloads(state, running, pending)? && !self.has_free_slot(state)? {
                return Ok(Progress::Wait);
            }
            if pending.has_no_memory {
                let item = first.item;
                running.finish_item(item, first.last);
                let code = ErrorCode::ArenaFull.to_wire();
                self.push(
                    state,
                    pending.batch,
                    Body::Fail {
                        item,
                        code,
                        nanos: pending.nanos,
                    },
                )?;
            } else if running.has_space(pending) {
                let (count, region) = running.write(pending).map_err(WorkerError::from)?;
                self.push(
                    state,
                    pending.batch,
                    Body::Responses {
                        count,
                        region,
                        nanos: pending.nanos,
                    },
                )?;
                return Ok(Progress::Sent);
            } else {
                let failed_alloc = running.failed_alloc.take();
                match failed_alloc {
                    Some(bytes) if bytes <= pending.total_bytes() => {
                        pending.has_no_memory = !pending.drop_largest(bytes) && !running.has_space(pending);
                    }
                    // If a failed `Alloc` was larger than necessary, the next one only requests the necessary memory.
                    _ => self.request_memory(state, running, pending, failed_alloc.is_some())?,
                }
            }
        }
    }

    /// Sends `Hold` if there are views of payloads and the next descriptor may contain the last response of the batch.
    /// Without `Hold`, the agent would then free the payloads. Returns whether `Hold` was sent, because this uses a
    /// slot.
    fn hold_payloads(
        &self,
        state: &mut State,
        running: &mut RunningBatch,
        pending: &PendingResponses<'_>,
    ) -> Result<bool, CorruptRing> {
        let may_finish = pending.responses.iter().any(|response| response.last)
            || pending.has_no_memory
            || !pending.dropped.is_empty();
        let viewed = running.viewed.as_ref().filter(|_| may_finish && !running.is_held);
        if !viewed.is_some_and(|viewed| viewed.hold()) {
            return Ok(false);
        }
        running.is_held = true;
        self.push(state, pending.batch, Body::Hold)?;
        Ok(true)
    }

    /// Requests memory for the responses. For events, requests at least as much as before, because more events will
    /// follow and should not all have to wait. `is_exact`: requests only the necessary memory.
    fn request_memory(
        &self,
        state: &mut State,
        running: &mut RunningBatch,
        pending: &PendingResponses<'_>,
        is_exact: bool,
    ) -> Result<(), CorruptRing> {
        let has_events = pending.responses.iter().any(|response| !response.last);
        let min_bytes = if has_events && !is_exact {
            running.response_memory.len as usize
        } else {
            0
        };
        let bytes = pending.total_bytes().max(min_bytes) as u64;
        running.is_waiting_for_memory = true;
        self.push(state, pending.batch, Body::Alloc { bytes })
    }

    /// Handles all descriptors in the ring. New batches are kept in the queue.
    fn read_ring(&self, state: &mut State) -> Result<(), WorkerError> {
        while let Some(descriptor) = self.pop(state)? {
            if let Some(batch) = self.handle(state, &descriptor)? {
                state.queue.push_back(batch);
            }
        }
        Ok(())
    }

    /// Returns whether the response ring has a free slot. If not, the agent rings the worker's doorbell when there is
    /// one.
    fn has_free_slot(&self, state: &mut State) -> Result<bool, CorruptRing> {
        Ok(state.responses.free_slots(1)? > 0 || !state.responses.announce_wait()?)
    }

    /// Adds a descriptor to the response ring, which must have a free slot.
    pub(super) fn push(&self, state: &mut State, batch: u64, body: Body) -> Result<(), CorruptRing> {
        let words = Descriptor {
            generation: self.generation,
            batch,
            body,
        }
        .encode();
        if let Some(agent) = state.responses.push(&words)? {
            self.ring_if_asleep(agent);
        }
        Ok(())
    }
}

impl From<CorruptRing> for RespondError {
    fn from(error: CorruptRing) -> Self {
        Self::Channel(error.into())
    }
}
