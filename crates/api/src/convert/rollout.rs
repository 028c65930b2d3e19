//! Conversions of rollout settings.

use std::time::Duration;

use mosec_types::RolloutSpec;
use mosec_types::rollout::{CanarySpec, HeaderMatch, Thresholds};
use mosec_types::units::to_millis;

use crate::generated::proto;

impl From<&RolloutSpec> for proto::RolloutSpec {
    fn from(spec: &RolloutSpec) -> Self {
        let thresholds = proto::Thresholds {
            max_errors: spec.thresholds.max_errors,
            max_p99_ms: spec.thresholds.max_p99.map(to_millis),
            min_requests: spec.thresholds.min_requests,
        };
        Self {
            max_parallel: spec.max_parallel,
            min_healthy_time_ms: to_millis(spec.min_healthy_time),
            canary: spec.canary.as_ref().map(Into::into),
            thresholds: Some(thresholds),
            progress_deadline_ms: spec.progress_deadline.map(to_millis),
            in_place: spec.in_place,
        }
    }
}

impl From<proto::RolloutSpec> for RolloutSpec {
    fn from(message: proto::RolloutSpec) -> Self {
        Self {
            max_parallel: message.max_parallel,
            min_healthy_time: Duration::from_millis(message.min_healthy_time_ms),
            progress_deadline: message.progress_deadline_ms.map(Duration::from_millis),
            canary: message.canary.map(Into::into),
            thresholds: message.thresholds.map(Into::into).unwrap_or_default(),
            in_place: message.in_place,
        }
    }
}

impl From<&CanarySpec> for proto::CanarySpec {
    fn from(canary: &CanarySpec) -> Self {
        let header = canary.header.as_ref().map(|header| proto::HeaderMatch {
            name: header.name.clone(),
            value: header.value.clone(),
        });
        Self {
            replicas: canary.replicas,
            weight: canary.weight,
            header,
            auto_promote: canary.auto_promote,
        }
    }
}

impl From<proto::CanarySpec> for CanarySpec {
    fn from(message: proto::CanarySpec) -> Self {
        let header = message.header.map(|header| HeaderMatch {
            name: header.name,
            value: header.value,
        });
        Self {
            replicas: message.replicas,
            weight: message.weight,
            header,
            auto_promote: message.auto_promote,
        }
    }
}

impl From<proto::Thresholds> for Thresholds {
    fn from(message: proto::Thresholds) -> Self {
        Self {
            max_errors: message.max_errors,
            max_p99: message.max_p99_ms.map(Duration::from_millis),
            min_requests: message.min_requests,
        }
    }
}
