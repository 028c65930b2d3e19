//! Hot path. Counts the open requests of each API key, by which a stage with `fair_keys` orders its lanes (ADR 109). Pure.
//!
//! A key whose answers take longer keeps more places, and so gets fewer of the free ones. This shares the time of the stage
//! without measuring it. The counts are not part of the lanes, because a key may have several of them, or none.

use std::collections::HashMap;
use std::num::NonZeroU32;

use super::{Queue, Queued};
use crate::request::class::QueueClass;

/// As in [`QueueClass::key`].
type Key = Option<NonZeroU32>;

/// The number of open requests of each key that has any.
#[derive(Default)]
pub(super) struct OpenCounts(HashMap<Key, usize>);

/// The requests of one batch that count as open, until they are passed to [`Queue::record_end`].
#[derive(Debug, Default)]
pub struct OpenRequests(Vec<Key>);

impl OpenRequests {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<T: Queued> Queue<T> {
    /// Creates an empty queue. `has_fair_keys`: the setting of its stage.
    pub fn new(has_fair_keys: bool) -> Self {
        Self {
            open: has_fair_keys.then(OpenCounts::default),
            has_turns: has_fair_keys,
            ..Self::default()
        }
    }

    /// Counts the clients in a batch as open. Does nothing without `fair_keys`.
    #[inline]
    pub fn record_start(&mut self, batch: &[T]) -> OpenRequests {
        let Some(OpenCounts(counts)) = &mut self.open else {
            return OpenRequests::default();
        };
        let classes = batch.iter().map(|item| item.request().class);
        let keys = Vec::from_iter(classes.filter(|class| !class.is_job).map(|class| class.key));
        for &key in &keys {
            *counts.entry(key).or_default() += 1;
        }
        OpenRequests(keys)
    }

    /// Records that a batch has ended, or has returned to the queue.
    #[inline]
    pub fn record_end(&mut self, requests: &OpenRequests) {
        let Some(OpenCounts(counts)) = &mut self.open else {
            return;
        };
        for key in &requests.0 {
            if let Some(count @ 2..) = counts.remove(key) {
                counts.insert(*key, count - 1);
            }
        }
    }

    /// Returns the number of open requests with the key of a client. `None` for a job, and without `fair_keys`.
    #[inline]
    pub(super) fn open_requests(&self, class: &QueueClass) -> Option<usize> {
        let OpenCounts(counts) = self.open.as_ref().filter(|_| !class.is_job)?;
        Some(counts.get(&class.key).copied().unwrap_or(0))
    }

    /// As in [`Demand::fewest_open`](mosec_link::Demand::fewest_open).
    pub(crate) fn fewest_open(&self) -> Option<usize> {
        self.open.as_ref()?;
        let fronts = self.lanes.iter().filter_map(|lane| lane.entries.front());
        fronts
            .filter_map(|entry| self.open_requests(&entry.first.request().class))
            .min()
    }
}
