//! Hot path. The header field that the ALPN name `mosec/2` adds to version 6.
//!
//! In a `Window`, it is the number of the offer, and with `mosec/3`, bit 2 marks a shared window. In a `Batch`, bit 15 marks
//! a part, bit 14 makes it returnable, and the other bits are its waiting time. If only bit 14 is set, it marks a whole
//! batch whose lists are movable.

use super::{Frame, FrameKind};
use crate::values::{Offer, PartialBatch};

const PART: u16 = 1 << 15;
const RETURNABLE: u16 = 1 << 14;
const OFFER: u16 = 0b11;
const SHARED: u16 = 1 << 2;

pub(super) fn encode(frame: &Frame) -> u16 {
    match frame {
        Frame::Batch(batch) if batch.is_movable => RETURNABLE,
        Frame::Batch(batch) => batch.part.map_or(0, |part| {
            PART | (RETURNABLE * u16::from(part.is_returnable)) | part.wait.min(PartialBatch::MAX_WAIT)
        }),
        Frame::Window { window, .. } => {
            let offer = match window.offer {
                None => 0,
                Some(Offer::Open) => 1,
                Some(Offer::Busy) => 2,
                Some(Offer::Collecting) => 3,
            };
            offer | (SHARED * u16::from(window.is_shared))
        }
        _ => 0,
    }
}

pub(super) fn is_valid(kind: FrameKind, field: u16) -> bool {
    field == 0
        || (kind == FrameKind::Batch && (is_movable(field) || part(field).is_some()))
        || (kind == FrameKind::Window && field & !(OFFER | SHARED) == 0)
}

pub(super) fn is_movable(field: u16) -> bool {
    field == RETURNABLE
}

pub(super) fn part(field: u16) -> Option<PartialBatch> {
    (field & PART != 0).then_some(PartialBatch {
        wait: field & PartialBatch::MAX_WAIT,
        is_returnable: field & RETURNABLE != 0,
    })
}

pub(super) fn is_shared(field: u16) -> bool {
    field & SHARED != 0
}

pub(super) fn offer(field: u16) -> Option<Offer> {
    match field & OFFER {
        1 => Some(Offer::Open),
        2 => Some(Offer::Busy),
        3 => Some(Offer::Collecting),
        _ => None,
    }
}
