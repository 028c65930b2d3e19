//! The settings with which the control plane changes the number of replicas.

use std::time::Duration;

use super::rollout::HUNDRED_PERCENT;
use super::{MAX_REPLICAS, PipelineSpec, Problems, StageSpec};

/// Default of [`PipelineSpec::max_start_wait`]. The `openai` client waits for ten minutes.
pub const DEFAULT_MAX_START_WAIT: Duration = Duration::from_secs(300);
/// Default of [`StageSpec::target_load`]. Above 70 %, random arrivals cause long queues.
pub const DEFAULT_TARGET_LOAD: u32 = 7000;
/// Gateways report once per second, so a shorter time cannot be measured.
const MIN_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Limits how long a request keeps its memory and delays the shutdown of a gateway.
const MAX_START_WAIT: Duration = Duration::from_secs(24 * 3600);

impl PipelineSpec {
    /// Returns whether the control plane may stop the pipeline or change its size.
    pub fn scales(&self) -> bool {
        self.idle_timeout.is_some() || self.stages.iter().any(|stage| stage.max_replicas.is_some())
    }

    pub(super) fn validate_scaling(&self, problems: &mut Problems) {
        if let Some(time) = self.idle_timeout {
            problems.check(time >= MIN_IDLE_TIMEOUT, "idle_timeout", || {
                format!("expected at least 1s, found {time:?}: omit the key to keep the pipeline running")
            });
        }
        if let Some(time) = self.max_start_wait {
            problems.check(self.idle_timeout.is_some(), "max_start_wait", || {
                "only applies to pipelines that stop: add `idle_timeout`, or remove this key".into()
            });
            problems.check(
                (MIN_IDLE_TIMEOUT..=MAX_START_WAIT).contains(&time),
                "max_start_wait",
                || format!("expected 1s to 24h, found {time:?}"),
            );
        }
    }
}

impl StageSpec {
    pub(super) fn validate_scaling(&self, at: &str, problems: &mut Problems) {
        if let Some(max) = self.max_replicas {
            let (at, min) = (format!("{at}.max_replicas"), self.replicas);
            problems.check((min..=MAX_REPLICAS).contains(&max), &at, || {
                format!("expected {min} (`replicas`) to {MAX_REPLICAS}, found {max}")
            });
            problems.check(self.has_one_env(), &at, || {
                "needs the same `env` for all replicas: write one map, and assign GPUs with `gpus`".into()
            });
        }
        if let Some(share) = self.target_load {
            let at = format!("{at}.target_load");
            problems.check(self.max_replicas.is_some(), &at, || {
                "only applies to stages that scale: add `max_replicas`, or remove this key".into()
            });
            problems.check(
                (HUNDRED_PERCENT / 100..=HUNDRED_PERCENT).contains(&share),
                &at,
                || format!("expected 1% to 100%, found {}%", f64::from(share) / 100.0),
            );
        }
    }
}

pub(super) fn is_zero(priority: &u32) -> bool {
    *priority == 0
}
