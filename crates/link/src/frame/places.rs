//! Hot path. The bodies of the frames that the ALPN name `mosec/3` adds to version 6.
//!
//! | kind | body |
//! |---|---|
//! | `Demand` | number (8 bytes), last batch (8), requests (4), lanes (4), group (4), fewest open plus one, or 0 (4), microseconds waited (8), caller plus one, or 0 (2), only jobs (1), needs turns (1), needs an answer (1) |
//! | `Room` | last batch (8 bytes), requests (4), whether that number is known (1), needs an answer (1) |

use std::num::NonZeroU32;
use std::time::Duration;

use mosec_types::StageIndex;

use super::FrameError;
use super::fields::{FieldReader, FrameBuffer};
use crate::values::{Demand, Room};

pub(super) const DEMAND_BYTES: usize = 45;
pub(super) const ROOM_BYTES: usize = 14;

pub(super) fn encode_demand(demand: &Demand, buffer: &mut FrameBuffer) {
    buffer.put(&demand.number.to_le_bytes());
    buffer.put(&demand.last_batch.to_le_bytes());
    buffer.put(&demand.requests.to_le_bytes());
    buffer.put(&demand.lanes.to_le_bytes());
    buffer.put(&demand.group.map_or(0, NonZeroU32::get).to_le_bytes());
    let fewest_open = demand.fewest_open.map_or(0, |count| count.saturating_add(1));
    buffer.put(&fewest_open.to_le_bytes());
    buffer.put(
        &u64::try_from(demand.waited.as_micros())
            .unwrap_or(u64::MAX)
            .to_le_bytes(),
    );
    buffer.put(
        &demand
            .caller
            .map_or(0, |stage| stage.0.saturating_add(1))
            .to_le_bytes(),
    );
    buffer.put(&[
        demand.has_only_jobs.into(),
        demand.needs_turns.into(),
        demand.needs_answer.into(),
    ]);
}

pub(super) fn decode_demand(mut fields: FieldReader<'_>) -> Result<Demand, FrameError> {
    Ok(Demand {
        number: fields.u64()?,
        last_batch: fields.u64()?,
        requests: fields.u32()?,
        lanes: fields.u32()?,
        group: NonZeroU32::new(fields.u32()?),
        fewest_open: fields.u32()?.checked_sub(1),
        waited: Duration::from_micros(fields.u64()?),
        caller: fields.u16()?.checked_sub(1).map(StageIndex),
        has_only_jobs: fields.flag()?,
        needs_turns: fields.flag()?,
        needs_answer: fields.flag()?,
    })
}

pub(super) fn encode_room(room: &Room, buffer: &mut FrameBuffer) {
    buffer.put(&room.last_batch.to_le_bytes());
    buffer.put(&room.requests.unwrap_or(0).to_le_bytes());
    buffer.put(&[room.requests.is_some().into(), room.needs_answer.into()]);
}

pub(super) fn decode_room(mut fields: FieldReader<'_>) -> Result<Room, FrameError> {
    Ok(Room {
        last_batch: fields.u64()?,
        requests: match (fields.u32()?, fields.flag()?) {
            (requests, true) => Some(requests),
            (0, false) => None,
            (_, false) => return Err(FrameError::InvalidField),
        },
        needs_answer: fields.flag()?,
    })
}
