//! Adds up the results of clients across gateways, which distinguish bad jobs from a broken service (ADR 82).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mosec_types::Revision;
use mosec_types::traffic::Counts;

/// Time after which a gateway without a report has ended.
const MAX_AGE: Duration = Duration::from_secs(60);

type ByRevision = BTreeMap<Revision, Counts>;

/// The latest counts of each run of a gateway.
#[derive(Debug, Default)]
pub struct ClientReports(BTreeMap<String, (Instant, ByRevision)>);

impl ClientReports {
    /// Records the counts of a run, and returns the sums of all others for the same revisions.
    pub fn exchange(&mut self, run: &str, own: ByRevision, now: Instant) -> ByRevision {
        self.0
            .retain(|other, (at, _)| other != run && now < *at + MAX_AGE);
        let mut sums = ByRevision::new();
        for revision in own.keys() {
            let sum = sums.entry(*revision).or_default();
            for counts in self.0.values().filter_map(|(_, all)| all.get(revision)) {
                sum.requests = sum.requests.saturating_add(counts.requests);
                sum.errors = sum.errors.saturating_add(counts.errors);
            }
        }
        self.0.insert(run.into(), (now, own));
        sums
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_gets_the_latest_counts_of_the_running_others() {
        let (mut reports, now) = (ClientReports::default(), Instant::now());
        let of = |errors| {
            ByRevision::from([(
                Revision(1),
                Counts {
                    requests: 2 * errors,
                    errors,
                    ..Default::default()
                },
            )])
        };
        assert_eq!(reports.exchange("a", of(1), now), of(0));
        assert_eq!(reports.exchange("a", of(2), now), of(0));
        assert_eq!(reports.exchange("b", of(10), now), of(2));
        assert_eq!(reports.exchange("c", of(0), now), of(12));
        assert_eq!(reports.exchange("c", of(0), now + MAX_AGE), of(0));
    }
}
