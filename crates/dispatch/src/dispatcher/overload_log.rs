//! Warns once when a stage begins to lose requests. Losses only set a flag, which the timer task reads.

use std::time::Duration;

use tokio::time::Instant;

use super::config::StageConfig;

/// An overload has ended after this time without a loss.
const QUIET_TIME: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct OverloadLog {
    /// Whether the queue has rejected a request, or one has expired in an overloaded queue.
    pub(super) has_loss: bool,
    last_loss: Option<Instant>,
}

impl OverloadLog {
    /// Returns whether an overload has begun since the last call. A stage without replicas has another problem.
    pub(super) fn has_begun(&mut self, has_replicas: bool, now: Instant) -> bool {
        std::mem::take(&mut self.has_loss)
            && has_replicas
            && self
                .last_loss
                .replace(now)
                .is_none_or(|last| now >= last + QUIET_TIME)
    }
}

#[cold]
pub(super) fn write(config: &StageConfig) {
    let subject = if config.waits_for_other_stages {
        "stage, or one that it waits for,"
    } else {
        "stage"
    };
    tracing::warn!(
        pipeline = %config.pipeline,
        stage = config.name,
        hint = "add replicas (`replicas` or `num`), or let each take more requests at once: `mosectl bench`, and \
                `mosectl status` on a cluster, name the stage and the setting",
        "{subject} is overloaded, and requests are lost"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_overload_is_logged_once() {
        let (mut log, start) = (OverloadLog::default(), Instant::now());
        let logged = (0..1000).filter(|&second| {
            log.has_loss |= matches!(second, 0..5 | 20..300 | 350 | 500..600);
            log.has_begun(second >= 10, start + Duration::from_secs(second))
        });
        assert_eq!(Vec::from_iter(logged), [20, 500]);
    }
}
