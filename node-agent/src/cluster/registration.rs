//! Keeps the node registered with the GPUs that it currently offers.

use std::sync::Arc;
use std::time::Duration;

use mosec_api::{ControlClient, HeartbeatError, Heartbeats, Registration};
use mosec_types::topology::{Node, NodeHealth};
use mosec_types::{Incarnation, NodeId, Topology};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::incarnation::after_refusal;
use crate::gpus::{Device, with_gpus};

/// Intervals at which the registration is compared with the topology. They grow while registering again does not help.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Time for which a new agent that is refused waits for the other run to count as stopped. That takes three seconds, or
/// six after an election. If it does not happen, two agents have the same name.
const OTHER_RUN_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends heartbeats until `done`, and registers the node again whenever its GPUs change. Updates `incarnation` if an
/// earlier run had a higher one.
///
/// # Errors
///
/// Returns an error if the control plane no longer accepts this agent.
pub(crate) async fn keep_registered(
    control: &ControlClient,
    mut heartbeats: Heartbeats,
    incarnation: watch::Sender<Incarnation>,
    mut devices: watch::Receiver<Vec<Device>>,
    topology: watch::Receiver<Arc<Topology>>,
    done: CancellationToken,
) -> Result<(), HeartbeatError> {
    let (mut interval, mut deadline) = (MIN_CHECK_INTERVAL, None);
    loop {
        let node = &mut heartbeats.node;
        node.capacity = with_gpus(&node.capacity, &devices.borrow());
        node.incarnation = *incarnation.borrow();
        let node = &heartbeats.node;
        let capacity = &heartbeats.node.capacity;
        let has_changed = async {
            let changed = devices.wait_for(|devices| with_gpus(capacity, devices) != *capacity);
            changed.await.is_ok()
        };
        tokio::select! {
            result = control.run_heartbeats(heartbeats.clone(), done.clone()) => {
                let is_new = heartbeats.acknowledged.borrow().is_none();
                if !(is_new && matches!(result, Err(HeartbeatError::Replaced(_) | HeartbeatError::Copy(_)))) {
                    return result;
                }
                let deadline = *deadline.get_or_insert(Instant::now() + OTHER_RUN_TIMEOUT);
                let stopped = timeout_at(deadline, wait_until_stopped(&node.id, topology.clone()));
                if !matches!(done.run_until_cancelled(stopped).await, Some(Ok(()))) {
                    return result;
                }
                let next = after_refusal(&node.id, node.incarnation, &topology.borrow());
                if let Some(next) = next {
                    tracing::warn!("an earlier run of this agent had a later time: check the clock of this host");
                    incarnation.send_replace(next);
                }
            }
            true = has_changed => interval = MIN_CHECK_INTERVAL,
            () = wait_until_different(node, &topology, interval) => {
                interval = (interval * 2).min(MAX_CHECK_INTERVAL);
            }
        }
    }
}

async fn wait_until_stopped(node: &NodeId, mut topology: watch::Receiver<Arc<Topology>>) {
    // The topology may not have the other run yet.
    tokio::time::sleep(MIN_CHECK_INTERVAL).await;
    let is_up = |known: &Node| known.health == NodeHealth::Up;
    let _ = topology
        .wait_for(|topology| !topology.node(node).is_some_and(is_up))
        .await;
}

/// Waits until the topology has other GPUs for this agent than it has registered, or lacks its build.
///
/// Members drop the build and the reasons for unusable GPUs until they have upgraded their format, also in a new cluster.
/// An abandoned registration can also arrive after a later one.
async fn wait_until_different(
    node: &Registration,
    topology: &watch::Receiver<Arc<Topology>>,
    interval: Duration,
) {
    let differs = |known: &Node| {
        known.incarnation == node.incarnation && (known.capacity != node.capacity || known.build.is_none())
    };
    tokio::time::sleep(interval).await;
    while !topology.borrow().node(&node.id).is_some_and(differs) {
        mosec_tasks::tick(interval).await;
    }
}
