//! Parts: groups of valid lines that wait to become jobs. They are stored as JSON.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::routes::BulkTarget;
use crate::{Error, Result};

/// Few, because the lines of a part are queued together, and other batches wait behind them.
pub(super) const PART_LINES: u64 = 25;
const PART_BYTES: usize = 128 << 10;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct LineGroup {
    pub(super) routes: Vec<RouteLines>,
    pub(super) lines: u64,
    #[serde(skip)]
    bytes: usize,
}

#[derive(Serialize, Deserialize)]
pub(super) struct RouteLines {
    pub(super) route: String,
    pub(super) head: Vec<u8>,
    pub(super) max_attempts: u32,
    /// The index in the batch, the `custom_id` and the body of each line.
    pub(super) lines: Vec<(u64, String, Box<RawValue>)>,
}

impl LineGroup {
    pub(super) fn push(&mut self, target: &BulkTarget, index: u64, custom_id: String, body: &RawValue) {
        self.bytes += custom_id.len() + body.get().len();
        self.add(RouteLines {
            route: target.route.clone(),
            head: target.head.clone(),
            max_attempts: target.max_attempts,
            lines: vec![(index, custom_id, body.to_owned())],
        });
    }

    pub(super) fn add(&mut self, more: RouteLines) {
        self.lines += more.lines.len() as u64;
        match self.routes.iter_mut().find(|known| known.route == more.route) {
            Some(known) => known.lines.extend(more.lines),
            None => self.routes.push(more),
        }
    }

    /// Depends only on the lines, so that all gateways divide a file at the same places.
    pub(super) fn is_full(&self) -> bool {
        self.lines >= PART_LINES || self.bytes >= PART_BYTES
    }
}

pub(super) fn encode(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("the keys of all maps are strings")
}

pub(super) fn decode<T: DeserializeOwned>(json: &[u8]) -> Result<T> {
    serde_json::from_slice(json).map_err(Error::query)
}
