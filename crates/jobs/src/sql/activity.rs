//! Derives from recent commands whether PostgreSQL is far away, and whether it has work. Pure.

use std::time::Duration;

use tokio::time::Instant;

use super::value::millis;

/// Fewer reads could all have been delayed by a busy host.
const MIN_READS: u32 = 16;
/// More work often follows, and all loops must first see the last change.
const MIN_CALM_PROBES: u32 = 3;
/// Time for which the local clock continues that of the server, which may be set.
const CLOCK_AGE: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct StoreActivity {
    reads: u32,
    fastest_read: Option<Duration>,
    calm_probes: u32,
    /// The latest time of the server, and its arrival.
    pub(super) clock: Option<(i64, Instant)>,
}

impl StoreActivity {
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

    /// Returns a time that the server has reached, if it has reported one recently.
    pub(super) fn server_time(&self, now: Instant) -> Option<i64> {
        let (time, arrived) = self.clock?;
        (now < arrived + CLOCK_AGE).then(|| time + millis(now - arrived))
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.calm_probes >= MIN_CALM_PROBES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_the_server_continues_only_briefly() {
        let now = Instant::now();
        let activity = StoreActivity {
            clock: Some((7000, now)),
            ..StoreActivity::default()
        };
        assert_eq!(activity.server_time(now + Duration::from_millis(500)), Some(7500));
        assert_eq!(activity.server_time(now + CLOCK_AGE), None);
    }
}
