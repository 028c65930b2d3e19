//! Applies each new topology to the routes, the dispatchers of first stages, and the links to nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use mosec_dispatch::{Links, StageConfig};
use mosec_types::Topology;
use mosec_types::topology::Node;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::request::Shared;
use crate::routing::table::RouteTable;

/// Applies each new topology until `stop` is cancelled.
///
/// `links` is `None` if the workers are in this process, because they register with the dispatchers directly.
pub(crate) async fn follow(
    shared: Arc<Shared>,
    mut topology: watch::Receiver<Arc<Topology>>,
    mut links: Option<Links>,
    stop: CancellationToken,
) {
    let mut was_received = false;
    loop {
        let current = {
            let current = topology.borrow_and_update();
            was_received |= current.has_changed();
            current.clone()
        };
        apply(&shared, &current, links.as_mut());
        // The version does not show whether there is a topology. It is 0 in a new cluster, but also before
        // the first topology.
        if was_received {
            shared.has_topology.store(true, Ordering::Relaxed);
        }
        tokio::select! {
            changed = topology.changed() => {
                if changed.is_err() {
                    // There will be no newer topology. Keep the links of the last one open.
                    stop.cancelled().await;
                    return;
                }
                was_received = true;
            }
            () = stop.cancelled() => return,
        }
    }
}

/// Applies a topology. Replaces the routes after their dispatchers have been created.
pub(crate) fn apply(shared: &Shared, topology: &Topology, links: Option<&mut Links>) {
    let previous_routes = shared.routes.load_full();
    let families = &shared.metrics.of_revisions;
    let routes = Arc::new(RouteTable::new(topology, &previous_routes, families));
    for (stage, route) in routes.first_stages() {
        if let Some(config) = StageConfig::of(&route.pipeline, stage, shared.config.replica_grace) {
            shared.dispatchers.ensure(config);
        }
    }
    if let Some(links) = links {
        links.set_nodes(first_stage_nodes(topology));
    }
    tracing::debug!(version = topology.version, "topology applied");
    shared.keys.apply(&topology.keys);
    shared.routes.store(routes.clone());
    if topology.version > 0 {
        shared.has_topology.store(true, Ordering::Relaxed);
    }
    // Requests in the queues of replaced revisions move to their successors. They could otherwise wait for
    // slow or broken replicas.
    for stage in routes.replaced_stages(&previous_routes) {
        shared.dispatchers.migrate_queued(stage);
    }
    // Dispatchers of finished revisions are removed as soon as they have no requests.
    shared.dispatchers.retire(|stage| {
        topology
            .deployment(stage.revision)
            .is_some_and(|deployment| !deployment.is_finished())
    });
}

/// Returns the nodes that run first stages.
///
/// This includes revisions that are starting, so that their links are open before the first request, and
/// revisions that are retiring, so that their requests can finish.
fn first_stage_nodes(topology: &Topology) -> Vec<Node> {
    let nodes = topology.deployments.iter().flat_map(|deployment| {
        let first_stages = deployment.spec.routes.iter().filter_map(|route| route.first());
        first_stages.flat_map(|stage| deployment.nodes_of(stage))
    });
    let ids: BTreeSet<_> = nodes.collect();
    ids.into_iter()
        .filter_map(|id| topology.node(id))
        .cloned()
        .collect()
}
