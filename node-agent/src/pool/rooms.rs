//! Hot path. The reports of free places that one upstream has not received yet.

use std::collections::BTreeMap;

use mosec_dispatch::Room;
use mosec_types::StageKey;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Has at most one report for each stage, because a new one replaces the last.
#[derive(Default)]
pub(crate) struct Rooms {
    unsent: Mutex<BTreeMap<StageKey, Room>>,
    has_new: Notify,
}

impl Rooms {
    pub(super) fn put(&self, stage: StageKey, mut room: Room) {
        let mut unsent = self.unsent.lock();
        if let Some(old) = unsent.get(&stage) {
            room.needs_answer |= old.needs_answer;
            room.last_batch = room.last_batch.max(old.last_batch);
        }
        unsent.insert(stage, room);
        drop(unsent);
        self.has_new.notify_one();
    }

    /// Waits for reports, and removes them.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn next(&self) -> BTreeMap<StageKey, Room> {
        self.has_new.notified().await;
        std::mem::take(&mut self.unsent.lock())
    }
}
