//! The lease of a node agent, and its health check.

use std::time::Duration;

use mosec_telemetry::MetricsRegistry;
use tokio::sync::watch;
use tokio::time::Instant;

/// Time between heartbeats. After three missed ones, the control plane marks the node as suspect.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which an acknowledged heartbeat extends the lease. When the lease expires, the control plane marks the node as
/// suspect.
const LEASE_TIME: Duration = HEARTBEAT_INTERVAL.saturating_mul(3);

/// Registers `mosec_agent_lease_held`. `last_acknowledged`: time of the last acknowledged heartbeat.
pub(crate) fn register_lease(
    metrics: &MetricsRegistry,
    last_acknowledged: watch::Receiver<Option<Instant>>,
) -> prometheus::Result<()> {
    metrics.gauge_read(
        "mosec_agent_lease_held",
        "Whether the control plane has confirmed a heartbeat of this node in the last three seconds: 1 for yes, 0 for \
         no. Workers keep running in both cases.",
        move || {
            let last = *last_acknowledged.borrow();
            is_lease_held(last, Instant::now()).into()
        },
    )
}

fn is_lease_held(last_acknowledged: Option<Instant>, now: Instant) -> bool {
    last_acknowledged.is_some_and(|last| now.saturating_duration_since(last) < LEASE_TIME)
}

/// Returns an error if the health check of the agent should fail.
///
/// The agent stays healthy while the control plane is unavailable, because its workers still serve requests, and a restart
/// would interrupt them. For the same reason, it is healthy if it has started with a saved topology.
pub(crate) fn check_health(
    has_registered: bool,
    has_saved_topology: bool,
    is_stopping: bool,
) -> Result<(), String> {
    if is_stopping {
        Err("the agent is stopping: it finishes its batches and accepts no new ones".into())
    } else if has_registered || has_saved_topology {
        Ok(())
    } else {
        Err("the agent has not registered with the control plane yet".into())
    }
}

#[cfg(test)]
mod tests {
    use mosec_telemetry::render;

    use super::*;

    #[test]
    fn an_agent_is_unhealthy_until_it_can_serve_and_while_it_stops() {
        // Whether the agent has registered, has a saved topology and is stopping, and the expected error.
        let cases = [
            (false, false, false, Some("has not registered")),
            (true, false, false, None),
            (false, true, false, None),
            (true, true, true, Some("is stopping")),
            (false, false, true, Some("is stopping")),
        ];
        for (has_registered, has_saved_topology, is_stopping, expected) in cases {
            let error = check_health(has_registered, has_saved_topology, is_stopping).err();
            let case = format!("{has_registered} {has_saved_topology} {is_stopping}: {error:?}");
            match expected {
                Some(text) => assert!(error.is_some_and(|error| error.contains(text)), "{case}"),
                None => assert!(error.is_none(), "{case}"),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_is_held_while_heartbeats_are_acknowledged() {
        let (acknowledge, acknowledged) = watch::channel(None);
        let metrics = MetricsRegistry::default();
        register_lease(&metrics, acknowledged).unwrap();
        let is_held = || render(&[&metrics]).contains("\nmosec_agent_lease_held 1\n");
        assert!(!is_held());
        acknowledge.send_replace(Some(Instant::now()));
        assert!(is_held());
        tokio::time::advance(LEASE_TIME - Duration::from_millis(1)).await;
        assert!(is_held(), "the control plane may be electing a new leader");
        tokio::time::advance(Duration::from_millis(1)).await;
        assert!(!is_held());
        acknowledge.send_replace(Some(Instant::now()));
        assert!(is_held());
    }
}
