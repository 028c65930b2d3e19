//! Keeps the node registered with the GPUs that it currently offers.

use std::sync::Arc;
use std::time::Duration;

use mosec_api::{ControlClient, HeartbeatError, Heartbeats, Registration};
use mosec_types::Topology;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::gpus::{Device, with_gpus};

/// Intervals at which the registration is compared with the topology. They grow while registering again does not help.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Sends heartbeats until `done`, and registers the node again whenever its GPUs change.
///
/// # Errors
///
/// Returns an error if the control plane no longer accepts this agent.
pub(crate) async fn keep_registered(
    control: &ControlClient,
    mut heartbeats: Heartbeats,
    mut devices: watch::Receiver<Vec<Device>>,
    topology: watch::Receiver<Arc<Topology>>,
    done: CancellationToken,
) -> Result<(), HeartbeatError> {
    let mut interval = MIN_CHECK_INTERVAL;
    loop {
        let node = &mut heartbeats.node;
        node.capacity = with_gpus(&node.capacity, &devices.borrow());
        let node = &heartbeats.node;
        let capacity = &heartbeats.node.capacity;
        let has_changed = async {
            let changed = devices.wait_for(|devices| with_gpus(capacity, devices) != *capacity);
            changed.await.is_ok()
        };
        tokio::select! {
            result = control.run_heartbeats(heartbeats.clone(), done.clone()) => return result,
            true = has_changed => interval = MIN_CHECK_INTERVAL,
            () = wait_until_different(node, &topology, interval) => {
                interval = (interval * 2).min(MAX_CHECK_INTERVAL);
            }
        }
    }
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
    loop {
        tokio::time::sleep(interval).await;
        let topology = topology.borrow();
        let known = topology
            .node(&node.id)
            .filter(|known| known.incarnation == node.incarnation);
        if known.is_some_and(|known| known.capacity != node.capacity || known.build.is_none()) {
            return;
        }
    }
}
