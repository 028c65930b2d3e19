//! Rollout settings: how a new revision replaces the current one. The names follow Nomad's `update` block.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::spec::{MAX_REPLICAS, Problems, is_header_name, millis, optional_millis};

/// Default of [`CanarySpec::weight`], in percent.
pub const DEFAULT_CANARY_WEIGHT: u32 = 10;
/// Default of [`RolloutSpec::min_healthy_time`] for rollouts with a canary, as in Nomad. Without a canary it is zero.
pub const DEFAULT_CANARY_MIN_HEALTHY_TIME: Duration = Duration::from_secs(10);
/// Default of [`Thresholds::min_requests`]. With fewer requests, a single failure could revert a rollout.
pub const DEFAULT_MIN_REQUESTS: u32 = 50;
/// Time limit of a step whose replicas fit on no node, and the least that other steps get. The user can set another limit.
pub const MIN_STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// 100%, in ten-thousandths.
pub const HUNDRED_PERCENT: u32 = 10_000;
/// Maximum length of the value of a [`HeaderMatch`].
const MAX_VALUE_BYTES: usize = 1024;

/// Settings for replacing the replicas of the current revision with those of a new one.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RolloutSpec {
    /// Maximum number of replicas of each stage to replace at the same time. Zero replaces all at once.
    pub max_parallel: u32,
    /// How long all new replicas must be ready before the rollout continues.
    #[serde(with = "millis")]
    pub min_healthy_time: Duration,
    /// Maximum time until another replica of the current step becomes ready. After this time, the rollout fails. If
    /// `None`, all replicas of a step must become ready within the time limit of the deployment.
    #[serde(with = "optional_millis", skip_serializing_if = "Option::is_none")]
    pub progress_deadline: Option<Duration>,
    /// Settings for a canary, which serves a share of the requests until it is promoted.
    pub canary: Option<CanarySpec>,
    /// Error and latency limits for the new revision.
    #[serde(alias = "bounds")]
    pub thresholds: Thresholds,
    /// Whether the serving revision stops first if both revisions do not fit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub in_place: bool,
}

/// Settings for a canary: the first replicas of a new revision, which serve a share of the requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CanarySpec {
    /// Number of replicas of each stage. Zero starts all replicas, which makes this a blue/green deployment.
    pub replicas: u32,
    /// Share of the pipeline's requests that the canary serves, in percent.
    pub weight: u32,
    /// Requests with this header always go to the canary.
    #[serde(default)]
    pub header: Option<HeaderMatch>,
    /// Promotes the canary automatically after it has stayed within its limits for [`RolloutSpec::min_healthy_time`].
    #[serde(default)]
    pub auto_promote: bool,
}

/// Matches requests that have a header with this value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HeaderMatch {
    /// Name of the header, in lower case.
    pub name: String,
    pub value: String,
}

/// Error and latency limits for a new revision while the previous one still serves. If the new revision exceeds a
/// limit, the rollout is reverted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Thresholds {
    /// Maximum share of requests that fail because of the service or the cluster, in ten-thousandths.
    pub max_errors: Option<u32>,
    /// Maximum 99th-percentile latency. The latency of a stream is the time until its first event.
    #[serde(with = "optional_millis")]
    pub max_p99: Option<Duration>,
    /// Number of requests that the new revision must have served before the limits apply.
    pub min_requests: u32,
}

impl Default for Thresholds {
    fn default() -> Self {
        Self {
            max_errors: None,
            max_p99: None,
            min_requests: DEFAULT_MIN_REQUESTS,
        }
    }
}

impl Thresholds {
    pub fn is_empty(&self) -> bool {
        self.max_errors.is_none() && self.max_p99.is_none()
    }
}

impl RolloutSpec {
    pub(crate) fn validate(&self, problems: &mut Problems) {
        let deadline = self.progress_deadline;
        problems.check(
            deadline.is_none_or(|time| !time.is_zero()),
            "rollout.progress_deadline",
            || "expected a time above zero, found 0".into(),
        );
        if let Some(canary) = &self.canary {
            problems.check(canary.weight <= 100, "rollout.canary.weight", || {
                format!("expected 0% to 100%, found {}%", canary.weight)
            });
            problems.check(canary.replicas <= MAX_REPLICAS, "rollout.canary.replicas", || {
                format!("expected at most {MAX_REPLICAS}, found {}", canary.replicas)
            });
            if let Some(HeaderMatch { name, value }) = &canary.header {
                problems.check(is_header_name(name), "rollout.canary.header", || {
                    format!("expected a valid header name in lower case, found {name:?}")
                });
                let is_printable =
                    value.len() <= MAX_VALUE_BYTES && value.bytes().all(|b| (0x20..0x7f).contains(&b));
                problems.check(is_printable, "rollout.canary.header", || {
                    format!("expected a value of at most {MAX_VALUE_BYTES} printable ASCII characters, found {value:?}")
                });
            }
        }
        let thresholds = &self.thresholds;
        problems.check(
            thresholds.max_errors.is_none_or(|limit| limit <= HUNDRED_PERCENT),
            "rollout.thresholds.max_error_rate",
            || {
                let found = f64::from(thresholds.max_errors.unwrap_or_default()) / 100.0;
                format!("expected 0% to 100%, found {found}%")
            },
        );
        problems.check(
            thresholds.max_p99.is_none_or(|limit| !limit.is_zero()),
            "rollout.thresholds.max_p99",
            || "expected a time above zero, found 0".into(),
        );
        problems.check(
            thresholds.min_requests >= 1,
            "rollout.thresholds.min_requests",
            || "expected at least 1, found 0".into(),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_invalid_key() {
        fn canary(spec: &mut RolloutSpec, weight: u32, header: Option<[&str; 2]>) {
            let header = header.map(|[name, value]| HeaderMatch {
                name: name.into(),
                value: value.into(),
            });
            spec.canary = Some(CanarySpec {
                replicas: 1,
                weight,
                header,
                auto_promote: false,
            });
        }
        type Edit = fn(&mut RolloutSpec);
        let invalid_key = |edit: Edit| {
            let (mut spec, mut problems) = (RolloutSpec::default(), Problems::with_limit(1));
            edit(&mut spec);
            spec.validate(&mut problems);
            problems.into_result().map_err(|error| error.path)
        };
        assert_eq!(invalid_key(|s| canary(s, 10, Some(["x-canary", "1"]))), Ok(()));
        let cases: &[(&str, Edit)] = &[
            ("progress_deadline", |s| {
                s.progress_deadline = Some(Duration::ZERO)
            }),
            ("canary.weight", |s| canary(s, 101, None)),
            ("canary.header", |s| canary(s, 10, Some(["X-Canary", "1"]))),
            ("canary.header", |s| canary(s, 10, Some(["x", "a\nb"]))),
            ("thresholds.max_error_rate", |s| {
                s.thresholds.max_errors = Some(HUNDRED_PERCENT + 1)
            }),
            ("thresholds.min_requests", |s| s.thresholds.min_requests = 0),
        ];
        for (key, edit) in cases {
            assert_eq!(invalid_key(*edit), Err(format!("rollout.{key}")));
        }
    }

    #[test]
    fn a_rollout_spec_can_be_serialized_and_deserialized() {
        let spec = RolloutSpec {
            max_parallel: 2,
            min_healthy_time: Duration::from_millis(1500),
            progress_deadline: Some(Duration::from_secs(600)),
            canary: None,
            thresholds: Thresholds {
                max_p99: Some(Duration::from_millis(250)),
                ..Default::default()
            },
            in_place: true,
        };
        let json = serde_json::to_string(&spec).unwrap();
        assert_eq!(serde_json::from_str::<RolloutSpec>(&json).unwrap(), spec);
        assert_eq!(
            serde_json::from_str::<RolloutSpec>("{}").unwrap(),
            RolloutSpec::default()
        );
    }
}
