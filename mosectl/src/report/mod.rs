//! Formats the responses of the control plane as tables and JSON, without side effects.

pub(crate) mod audit;
pub(crate) mod describe;
pub(crate) mod former_history;
pub(crate) mod history;
pub(crate) mod identities;
pub(crate) mod images;
pub(crate) mod jobs;
pub(crate) mod keys;
pub(crate) mod logs;
pub(crate) mod members;
pub(crate) mod rollout;
pub(crate) mod secrets;
pub mod status;
pub(crate) mod tokens;

use serde::Serialize;

/// Value that can be compared with an earlier one to find changes.
pub(crate) trait Watchable: Serialize + Clone {
    /// Returns the value without fields that change all the time, such as the time since the last heartbeat and the
    /// memory usage. Most types have no such fields.
    #[must_use]
    fn without_volatile_fields(&self) -> Self {
        self.clone()
    }
}

impl<T: Watchable> Watchable for Vec<T> {
    fn without_volatile_fields(&self) -> Self {
        self.iter().map(T::without_volatile_fields).collect()
    }
}
