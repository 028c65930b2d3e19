//! Derives from recent commands whether PostgreSQL is far away, and whether it has work. Pure.

use std::time::Duration;

/// Fewer reads could all have been delayed by a busy host.
const MIN_READS: u32 = 16;
/// More work often follows, and all loops must first see the last change.
const MIN_CALM_PROBES: u32 = 3;

#[derive(Default)]
pub(crate) struct Activity {
    reads: u32,
    fastest_read: Option<Duration>,
    calm_probes: u32,
}

impl Activity {
    pub(super) fn record_read(&mut self, time: Duration) {
        self.reads = self.reads.saturating_add(1);
        self.fastest_read = Some(self.fastest_read.map_or(time, |fastest| fastest.min(time)));
    }

    pub(crate) fn record_work(&mut self) {
        self.calm_probes = 0;
    }

    pub(crate) fn record_calm(&mut self) {
        self.calm_probes = self.calm_probes.saturating_add(1);
    }

    /// Returns zero while it is unknown.
    pub(crate) fn round_trip(&self) -> Duration {
        self.fastest_read
            .filter(|_| self.reads >= MIN_READS)
            .unwrap_or_default()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.calm_probes >= MIN_CALM_PROBES
    }
}
