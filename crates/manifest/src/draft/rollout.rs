//! Reads the key `rollout` of a manifest.

use std::time::Duration;

use mosec_types::RolloutSpec;
use mosec_types::rollout::{
    CanarySpec, DEFAULT_CANARY_MIN_HEALTHY_TIME, DEFAULT_CANARY_WEIGHT, DEFAULT_MIN_REQUESTS,
    HUNDRED_PERCENT, HeaderMatch, Thresholds,
};

use crate::keys;
use crate::read::{FromNode, Reader, Share};
use crate::yaml::{Node, Scalar, Value};

/// Number of replicas of a stage, with 0 for all of them.
struct ReplicaCount(u32);

impl FromNode for ReplicaCount {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        match &node.value {
            Value::Scalar(Scalar { text, .. }) if text.eq_ignore_ascii_case("all") => Some(Self(0)),
            Value::Scalar(_) => match u32::read(reader, path, node)? {
                0 => {
                    reader.record(path, node.position, "expected a whole number above 0, or all");
                    None
                }
                count => Some(Self(count)),
            },
            _ => {
                let found = node.value.describe();
                reader.record(
                    path,
                    node.position,
                    format!("expected a whole number, or all, found {found}"),
                );
                None
            }
        }
    }
}

impl FromNode for RolloutSpec {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        let fields = reader.fields(path, node, &keys::rollout())?;
        let max_parallel: Option<ReplicaCount> = reader.optional(&fields, "max_parallel");
        let canary: Option<CanarySpec> = reader.optional(&fields, "canary");
        let min_healthy_time: Option<Duration> = reader.optional(&fields, "min_healthy_time");
        let progress_deadline = reader.optional(&fields, "progress_deadline");
        let thresholds: Option<Thresholds> = reader.optional(&fields, "thresholds");
        let default_time = if canary.is_some() {
            DEFAULT_CANARY_MIN_HEALTHY_TIME
        } else {
            Duration::ZERO
        };
        Some(Self {
            max_parallel: max_parallel.map_or(0, |ReplicaCount(count)| count),
            min_healthy_time: min_healthy_time.unwrap_or(default_time),
            progress_deadline,
            canary,
            thresholds: thresholds.unwrap_or_default(),
            in_place: reader.optional(&fields, "in_place").unwrap_or_default(),
        })
    }
}

impl FromNode for CanarySpec {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        let fields = reader.fields(path, node, &keys::canary())?;
        let replicas: Option<ReplicaCount> = reader.optional(&fields, "replicas");
        let weight: Option<Share> = reader.optional(&fields, "weight");
        let header = reader.optional(&fields, "header");
        let auto_promote: Option<bool> = reader.optional(&fields, "auto_promote");
        // Gateways distribute requests in whole percentages.
        const PERCENT: u32 = HUNDRED_PERCENT / 100;
        let weight = match weight {
            Some(Share(share)) if share % PERCENT != 0 => {
                reader.record(
                    format!("{path}.weight"),
                    node.position,
                    "expected a whole percentage",
                );
                return None;
            }
            Some(Share(share)) => share / PERCENT,
            None => DEFAULT_CANARY_WEIGHT,
        };
        Some(Self {
            replicas: replicas.map_or(1, |ReplicaCount(count)| count),
            weight,
            header,
            auto_promote: auto_promote.unwrap_or_default(),
        })
    }
}

impl FromNode for HeaderMatch {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        let fields = reader.fields(path, node, &keys::header())?;
        let name: Option<String> = reader.required(&fields, "name", "the header's name, such as x-canary");
        let value = reader.required(&fields, "value", "the header's value");
        Some(Self {
            name: name?.to_ascii_lowercase(),
            value: value?,
        })
    }
}

impl FromNode for Thresholds {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        let fields = reader.fields(path, node, &keys::thresholds())?;
        let max_errors: Option<Share> = reader.optional(&fields, "max_error_rate");
        let max_p99 = reader.optional(&fields, "max_p99");
        let min_requests: Option<u32> = reader.optional(&fields, "min_requests");
        Some(Self {
            max_errors: max_errors.map(|Share(share)| share),
            max_p99,
            min_requests: min_requests.unwrap_or(DEFAULT_MIN_REQUESTS),
        })
    }
}
