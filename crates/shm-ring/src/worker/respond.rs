//! Hot path. Sends the responses of a batch to the agent.
//!
//! Responses are written into the memory that the agent has provided with the batch. If they do not fit, the worker
//! requests more. If the arena is too full for this, the largest payloads are dropped one by one, so that only their
//! items fail.

use mosec_types::ErrorCode;

use super::pending::{PendingResponses, RespondError, Response};
use super::running::RunningBatch;
use super::{State, WorkerChannel, WorkerError};
use crate::descriptor::{Body, Descriptor};
use crate::ring::CorruptRing;
use crate::turn::TurnReport;

/// Result of [`WorkerChannel::try_send`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    Sent,
    /// Call [`WorkerChannel::wait`], and then `try_send` again.
    Wait,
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
