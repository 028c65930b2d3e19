//! Remembers the stages without a ready worker. Requests depend on this only during a rollout.

use std::collections::HashMap;
use std::time::Duration;

use mosec_types::StageKey;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Stages without a ready worker, as reported by the control plane. Each has the time since which all reports
/// have included it.
///
/// Gateways need these reports for later stages, because they have links only to the nodes of first stages.
#[derive(Default)]
pub(crate) struct UnreadyStages(Mutex<HashMap<StageKey, Instant>>);

impl UnreadyStages {
    /// Replaces the stages with those of a new report.
    pub(crate) fn replace(&self, reported: impl IntoIterator<Item = StageKey>, now: Instant) {
        let mut stages = self.0.lock();
        let with_time = |stage| (stage, stages.get(&stage).copied().unwrap_or(now));
        let reported = reported.into_iter().map(with_time).collect();
        *stages = reported;
    }

    /// Returns whether the stage has had no ready worker for at least `grace`.
    pub(super) fn contains(&self, stage: StageKey, grace: Duration, now: Instant) -> bool {
        let stages = self.0.lock();
        stages
            .get(&stage)
            .is_some_and(|since| now.saturating_duration_since(*since) >= grace)
    }
}

#[cfg(test)]
mod tests {
    use mosec_types::{Revision, StageIndex};

    use super::*;

    #[test]
    fn a_stage_is_unready_after_the_grace_period_until_a_report_without_it() {
        let [one, two] = [0, 1].map(|stage| StageKey {
            revision: Revision(1),
            stage: StageIndex(stage),
        });
        let (start, grace) = (Instant::now(), Duration::from_secs(5));
        let at = |seconds| start + Duration::from_secs(seconds);
        let stages = UnreadyStages::default();
        stages.replace([one], at(0));
        stages.replace([one, two], at(3));
        let unready = |seconds| [one, two].map(|stage| stages.contains(stage, grace, at(seconds)));
        assert_eq!(unready(4), [false, false]);
        assert_eq!(unready(5), [true, false]);
        assert_eq!(unready(8), [true, true]);
        stages.replace([two], at(9));
        assert_eq!(unready(9), [false, true]);
        stages.replace([one, two], at(10));
        assert_eq!(unready(10), [false, true], "the grace period starts again");
    }
}
