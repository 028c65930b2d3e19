//! Hot path. Describes the queue of an upstream for nodes that share their [places](crate::places) among several. Pure.

use std::num::NonZeroU32;

use siphasher::sip::SipHasher13;
use tokio::time::Instant;

use super::lane::Lane;
use super::{Queue, Queued, oldest};

impl<T: Queued> Queue<T> {
    /// Returns the number of lanes in which clients wait.
    pub(crate) fn client_lane_count(&self) -> usize {
        self.client_lanes().count()
    }

    /// Returns whether the requests of other upstreams would wait too long if they went after all older ones of this queue.
    ///
    /// This is so if the queue is overloaded or too long for its timeout, if its own lanes take turns, or if a request has
    /// several waiting calls. With `fair_keys`, it is always so.
    pub(crate) fn has_flood(&self, now: Instant) -> bool {
        let is_too_long = |item: &T| {
            let request = item.request();
            self.is_too_long(now + (request.deadline - request.arrived), now)
        };
        self.open.is_some()
            || self.was_overloaded()
            || self.oldest_client().is_some_and(is_too_long)
            || (self.has_turns && self.client_lane_count() > 1)
            || self.has_gathered_calls()
    }

    /// Like [`Queue::oldest`], without jobs.
    pub(crate) fn oldest_client(&self) -> Option<&T> {
        oldest(self.client_lanes()).map(|entry| &entry.first)
    }

    /// As in [`Demand::group`](mosec_link::Demand::group). It is `None` if the length of the queue overstates its requests.
    pub(crate) fn group(&self) -> Option<NonZeroU32> {
        let hash = |lane: &Lane<T>| {
            let key = lane.source.key.map_or(0, NonZeroU32::get);
            let caller = lane.source.caller.map_or(0, |stage| u32::from(stage.0) + 1);
            SipHasher13::new().hash(&(u64::from(key) << 32 | u64::from(caller)).to_le_bytes()) as u32
        };
        if self.has_gathered_calls() {
            return None;
        }
        NonZeroU32::new(self.client_lanes().map(hash).fold(0, u32::wrapping_add))
    }

    fn has_gathered_calls(&self) -> bool {
        self.client_lanes().any(|lane| lane.len > lane.entries.len())
    }

    fn client_lanes(&self) -> impl Iterator<Item = &Lane<T>> {
        self.lanes
            .iter()
            .filter(|lane| !lane.source.is_job && lane.len > 0)
    }
}
