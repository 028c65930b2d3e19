//! Request counts of a revision, and their comparison with the limits of its rollout.

use serde::{Deserialize, Serialize};

use crate::spec::rollout::{HUNDRED_PERCENT, Thresholds};

/// Request counts of one revision since its gateway started. Counts of several gateways can be added.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Counts {
    /// Requests with a response, except those rejected because the cluster was overloaded or shutting down.
    pub requests: u64,
    /// Requests that failed because of the service or the cluster.
    pub errors: u64,
    /// Requests that took longer than the rollout's [`Thresholds::max_p99`].
    pub slow: u64,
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
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn exceeded_limits_are_reported() {
        let counts = |requests, errors, slow| Counts {
            requests,
            errors,
            slow,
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
