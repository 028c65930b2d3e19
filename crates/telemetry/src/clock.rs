//! The time of day, in the form that messages, log lines and keys use.

use std::time::UNIX_EPOCH;

use mosec_types::units::to_millis;

/// Returns the milliseconds since 1970, or zero if the clock is set to an earlier time.
pub fn now_unix_ms() -> u64 {
    to_millis(UNIX_EPOCH.elapsed().unwrap_or_default())
}
