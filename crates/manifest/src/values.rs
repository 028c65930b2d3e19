//! Converts parts of a specification to the keys and units of manifests, for `plan` and `manifest`.

use std::time::Duration;

use mosec_types::rollout::Thresholds;
use mosec_types::spec::JobSpec;
use mosec_types::{PipelineSpec, RolloutSpec};
use serde_json::{Value, json};

use crate::stage::setting::Shown;

type FormatTime = fn(Duration) -> Value;

/// Returns the settings of a pipeline, except for its name, code, stages and routes. Missing ones are `null`.
pub fn of_pipeline(spec: &PipelineSpec, format_time: FormatTime) -> Value {
    json!({
        "timeout": format_time(spec.timeout),
        "capacity": spec.capacity,
        "max_request_size": format_size(spec.max_request_bytes),
        "drain_timeout": spec.drain_timeout.map(format_time),
        "idle_timeout": spec.idle_timeout.map(format_time),
        "max_start_wait": spec.max_start_wait.map(format_time),
        "priority": (spec.priority > 0).then_some(spec.priority),
        "keys": spec.keys.is_required().then_some(spec.keys),
        "rollout": of_rollout(&spec.rollout, format_time),
    })
}

/// Returns `true` if all settings have their defaults.
pub fn of_jobs(jobs: JobSpec, format_time: FormatTime) -> Value {
    if jobs == JobSpec::default() {
        return true.into();
    }
    let settings = [
        ("keep", jobs.keep.map(format_time)),
        ("parallel", jobs.parallel.map(Value::from)),
    ];
    settings
        .into_iter()
        .filter_map(|(key, value)| Some((key, value?)))
        .collect()
}

pub fn of_setting(shown: Shown, format_time: FormatTime) -> Value {
    match shown {
        Shown::Size(bytes) => format_size(bytes),
        Shown::Time(time) => format_time(time),
        Shown::Plain(value) => value,
    }
}

fn of_rollout(spec: &RolloutSpec, format_time: FormatTime) -> Value {
    let RolloutSpec {
        max_parallel,
        min_healthy_time,
        progress_deadline,
        in_place,
        canary,
        thresholds:
            Thresholds {
                max_errors,
                max_p99,
                min_requests,
            },
    } = spec;
    let count = |replicas: u32| match replicas {
        0 => Value::from("all"),
        _ => Value::from(replicas),
    };
    // Without a canary, return an empty object, so that a new canary is shown with all of its keys.
    let canary = match canary {
        Some(canary) => json!({
            "replicas": count(canary.replicas),
            "weight": format!("{}%", canary.weight),
            "header": canary.header,
            "auto_promote": canary.auto_promote,
        }),
        None => json!({}),
    };
    json!({
        "max_parallel": count(*max_parallel),
        "min_healthy_time": format_time(*min_healthy_time),
        "progress_deadline": progress_deadline.map(format_time),
        "in_place": in_place,
        "canary": canary,
        "thresholds": {
            "max_error_rate": max_errors.map(|share| format!("{}%", f64::from(share) / 100.0)),
            "max_p99": max_p99.map(format_time),
            "min_requests": min_requests,
        },
    })
}

/// Formats a number of bytes in the largest unit that gives a whole number.
fn format_size(bytes: u64) -> Value {
    let units = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    let unit = units.iter().find(|(_, unit)| bytes.is_multiple_of(*unit));
    unit.map_or_else(
        || Value::from(bytes),
        |(name, unit)| Value::from(format!("{}{name}", bytes / unit)),
    )
}
