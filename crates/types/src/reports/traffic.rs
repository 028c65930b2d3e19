//! Request counts of a revision, and their comparison with the limits of its rollout.

use serde::{Deserialize, Serialize};

use crate::spec::rollout::{HUNDRED_PERCENT, Thresholds};

/// Standard errors by which two shares must differ. Chance rarely reaches this, although each report repeats the comparison.
const SIGNIFICANCE: f64 = 4.0;

/// Request counts of one revision since its gateway started. Counts of several gateways can be added.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Counts {
    /// Requests with a response, except those rejected because the cluster was overloaded or shutting down.
    pub requests: u64,
    /// Requests that failed because of the service or the cluster.
    pub errors: u64,
    /// Requests that took longer than the rollout's [`Thresholds::max_p99`].
    pub slow: u64,
    /// Calls of gRPC with a deadline whose client stopped waiting. Only the `slow` ones are among the `requests`.
    #[serde(default)]
    pub abandoned: u64,
}

/// Result of comparing request counts with the limits of a rollout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ThresholdResult {
    /// The counts are within the limits.
    WithinLimits,
    /// There are fewer requests than [`Thresholds::min_requests`].
    TooFewRequests,
    /// A limit was exceeded. Contains a description for users.
    Exceeded(String),
}

impl std::ops::AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.errors = self.errors.saturating_add(other.errors);
        self.slow = self.slow.saturating_add(other.slow);
        self.abandoned = self.abandoned.saturating_add(other.abandoned);
    }
}

impl Counts {
    /// Compares the counts with the limits of a rollout.
    pub fn check_thresholds(&self, thresholds: &Thresholds) -> ThresholdResult {
        if thresholds.is_empty() {
            return ThresholdResult::WithinLimits;
        }
        let Self {
            requests,
            errors,
            slow,
            ..
        } = *self;
        if requests < u64::from(thresholds.min_requests) {
            return ThresholdResult::TooFewRequests;
        }
        // 128-bit numbers cannot overflow here.
        let (all, whole) = (u128::from(requests), u128::from(HUNDRED_PERCENT));
        if let Some(limit) = thresholds.max_errors
            && u128::from(errors) * whole > all * u128::from(limit)
        {
            let percent = |parts: u128| parts as f64 / whole as f64 * 100.0;
            let rate = percent(u128::from(errors) * whole / all.max(1));
            let limit = percent(limit.into());
            return ThresholdResult::Exceeded(format!(
                "{errors} of {requests} requests failed ({rate:.2}%), but max_error_rate is {limit}%"
            ));
        }
        if let Some(limit) = thresholds.max_p99
            && u128::from(slow) * 100 > all
        {
            return ThresholdResult::Exceeded(format!(
                "{slow} of {requests} requests took longer than {limit:?}, but max_p99 allows this only for 1%"
            ));
        }
        ThresholdResult::WithinLimits
    }

    /// Returns a description if clients abandon clearly more calls than with the `serving` revision. An impatient client
    /// abandons those of both.
    pub fn check_deadlines(&self, serving: &Self, thresholds: &Thresholds) -> Option<String> {
        let [(new, all_new), (old, all_old)] =
            [self, serving].map(|it| (it.abandoned as f64, it.abandoned as f64 + it.requests as f64));
        if thresholds.is_empty() || all_new < f64::from(thresholds.min_requests.max(1)) || all_old < 1.0 {
            return None;
        }
        let parts = thresholds.max_errors.unwrap_or(HUNDRED_PERCENT / 100);
        let excess = new / all_new - old / all_old - f64::from(parts) / f64::from(HUNDRED_PERCENT);
        // The larger variance keeps a few calls from being significant if the share is small.
        let variance = |share: f64| share * (1.0 - share) * (1.0 / all_new + 1.0 / all_old);
        let variance = variance((new + old) / (all_new + all_old)).max(variance(new / all_new));
        (excess > SIGNIFICANCE * variance.sqrt()).then(|| {
            format!("{new} of {all_new} requests missed their deadline, but {old} of {all_old} with the serving revision")
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn missed_deadlines_count_only_beyond_those_of_the_serving_revision() {
        let thresholds = Thresholds {
            max_errors: Some(100),
            max_p99: None,
            min_requests: 20,
        };
        for (new, old, fails) in [
            ((20, 20), (0, 180), true),
            ((50, 1000), (9, 9000), true),
            ((600, 1000), (2700, 9000), true),
            ((19, 19), (0, 180), false),
            ((20, 20), (180, 180), false),
            ((20, 20), (0, 0), false),
            ((10, 20), (54, 180), false),
            ((2, 20), (2, 2000), false),
            ((900, 100_000), (0, 900_000), false),
        ] {
            let [new, old] = [new, old].map(|(abandoned, all)| Counts {
                abandoned,
                requests: all - abandoned,
                ..Counts::default()
            });
            assert_eq!(
                new.check_deadlines(&old, &thresholds).is_some(),
                fails,
                "{new:?} {old:?}"
            );
            assert_eq!(new.check_deadlines(&old, &Thresholds::default()), None);
        }
    }

    #[test]
    fn exceeded_limits_are_reported() {
        let counts = |requests, errors, slow| Counts {
            requests,
            errors,
            slow,
            abandoned: 0,
        };
        let thresholds = Thresholds {
            max_errors: Some(100),
            max_p99: Some(Duration::from_millis(500)),
            min_requests: 50,
        };
        let check_thresholds =
            |requests, errors, slow| counts(requests, errors, slow).check_thresholds(&thresholds);
        assert_eq!(check_thresholds(49, 49, 49), ThresholdResult::TooFewRequests);
        assert_eq!(check_thresholds(1000, 10, 10), ThresholdResult::WithinLimits);
        let ThresholdResult::Exceeded(reason) = check_thresholds(1000, 11, 0) else {
            panic!()
        };
        assert_eq!(
            reason,
            "11 of 1000 requests failed (1.10%), but max_error_rate is 1%"
        );
        let ThresholdResult::Exceeded(reason) = check_thresholds(1000, 0, 11) else {
            panic!()
        };
        assert!(
            reason.starts_with("11 of 1000 requests took longer than 500ms"),
            "{reason}"
        );
        assert_eq!(
            counts(0, 0, 0).check_thresholds(&Thresholds::default()),
            ThresholdResult::WithinLimits
        );
        assert!(matches!(
            check_thresholds(u64::MAX, u64::MAX, 0),
            ThresholdResult::Exceeded(_)
        ));
    }
}
