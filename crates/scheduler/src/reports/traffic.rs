//! Request counts of revisions, as reported by gateways. Kept in the leader's memory. Does not read the
//! clock: the caller passes `now`.

use std::collections::BTreeMap;
use std::time::Instant;

use mosec_types::Revision;
use mosec_types::topology::Phase;
use mosec_types::traffic::Counts;

use super::gateways;
use crate::state::Model;

/// The last report of each gateway. Counts are totals since the gateway's start, so a new leader has complete
/// numbers after the next reports.
#[derive(Debug, Default)]
pub struct Traffic {
    gateways: BTreeMap<String, Report>,
    /// For each revision that rolls out: the serving revision, and its counts when the new one had started.
    before_rollouts: BTreeMap<Revision, (Revision, Counts)>,
}

#[derive(Debug)]
struct Report {
    received: Instant,
    counts: BTreeMap<Revision, Counts>,
    /// When each revision's number of requests without an error last grew.
    last_successes: BTreeMap<Revision, Instant>,
    /// The same for its errors.
    last_errors: BTreeMap<Revision, Instant>,
}

fn successes(counts: &Counts) -> u64 {
    counts.requests.saturating_sub(counts.errors)
}

impl Traffic {
    /// Records a gateway's report. `gateway` identifies one run of the process, because counts restart with
    /// each run.
    pub fn record_report(&mut self, gateway: &str, counts: BTreeMap<Revision, Counts>, now: Instant) {
        let previous = self.gateways.get(gateway);
        let last_growth = |count: fn(&Counts) -> u64, times: fn(&Report) -> &BTreeMap<Revision, Instant>| {
            let of_revision = |(&revision, counts): (&Revision, &Counts)| {
                let before = previous.and_then(|report| report.counts.get(&revision));
                if count(counts) > before.map_or(0, count) {
                    return Some((revision, now));
                }
                Some((revision, *times(previous?).get(&revision)?))
            };
            counts.iter().filter_map(of_revision).collect()
        };
        let last_successes = last_growth(successes, |report| &report.last_successes);
        let last_errors = last_growth(|counts| counts.errors, |report| &report.last_errors);
        let report = Report {
            received: now,
            counts,
            last_successes,
            last_errors,
        };
        self.gateways.insert(gateway.to_owned(), report);
        gateways::remove_oldest(&mut self.gateways, |report| report.received);
    }

    /// Follows the counts of each serving revision until its successor can get requests.
    pub(crate) fn observe(&mut self, model: &Model) {
        self.before_rollouts.retain(|revision, _| {
            model
                .rollouts
                .get(revision)
                .is_some_and(|it| it.deployment.phase.is_rollout())
        });
        for (&revision, rollout) in &model.rollouts {
            if rollout.deployment.phase == Phase::Starting
                && let Some(serving) = model.serving(&rollout.deployment.spec.name)
            {
                let serving = serving.deployment.revision;
                self.before_rollouts
                    .insert(revision, (serving, self.counts(serving)));
            }
        }
    }

    /// Returns the counts of a serving revision since its successor has started, if this leader has seen the start.
    pub fn counts_in_rollout(&self, serving: Revision) -> Option<Counts> {
        let (_, before) = self.before_rollouts.values().find(|it| it.0 == serving)?;
        let all = self.counts(serving);
        Some(Counts {
            requests: all.requests.saturating_sub(before.requests),
            errors: all.errors.saturating_sub(before.errors),
            slow: all.slow.saturating_sub(before.slow),
            abandoned: all.abandoned.saturating_sub(before.abandoned),
        })
    }

    /// Returns when a gateway last reported a request of this revision without an error.
    pub(crate) fn last_success(&self, revision: Revision) -> Option<Instant> {
        let reports = self.gateways.values();
        reports
            .filter_map(|report| report.last_successes.get(&revision).copied())
            .max()
    }

    /// Returns whether a gateway has reported an error of this revision after its last success.
    pub(crate) fn has_failed_last(&self, revision: Revision) -> bool {
        let reports = self.gateways.values();
        let last_error = reports.filter_map(|report| report.last_errors.get(&revision).copied());
        last_error.max() > self.last_success(revision)
    }

    /// Returns the request counts of a revision, summed over all gateways.
    pub fn counts(&self, revision: Revision) -> Counts {
        let mut sum = Counts::default();
        for report in self.gateways.values() {
            sum += report.counts.get(&revision).copied().unwrap_or_default();
        }
        sum
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::reports::gateways::MAX_GATEWAYS;

    fn counts(requests: u64) -> BTreeMap<Revision, Counts> {
        let counts = Counts {
            requests,
            ..Default::default()
        };
        BTreeMap::from([(Revision(5), counts)])
    }

    #[test]
    fn only_the_last_report_of_each_gateway_is_counted() {
        let (mut traffic, now) = (Traffic::default(), Instant::now());
        for (gateway, requests) in [("a", 10), ("b", 5), ("a", 12)] {
            traffic.record_report(gateway, counts(requests), now);
        }
        assert_eq!(traffic.counts(Revision(5)).requests, 17);
        assert_eq!(traffic.counts(Revision(6)), Counts::default());
    }

    #[test]
    fn longest_silent_gateway_is_removed_first() {
        let (mut traffic, start) = (Traffic::default(), Instant::now());
        for number in 0..=MAX_GATEWAYS as u64 {
            traffic.record_report(
                &number.to_string(),
                counts(1),
                start + Duration::from_secs(number),
            );
        }
        assert_eq!(traffic.counts(Revision(5)).requests, MAX_GATEWAYS as u64);
        assert!(!traffic.gateways.contains_key("0"));
    }
}
