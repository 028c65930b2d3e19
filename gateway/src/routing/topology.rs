//! Applies each new topology to the routes, the API keys, the dispatchers of first stages, and the links to nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use mosec_dispatch::{Links, StageConfig};
use mosec_types::Topology;
use mosec_types::topology::Node;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::Router;
use super::table::RouteTable;
use crate::keys::Keys;

/// Applies each new topology until `stop` is cancelled.
///
/// `links` is `None` if the workers are in this process, because they register with the dispatchers directly.
pub(crate) async fn follow(
    router: &Router,
    keys: &Keys,
    mut topology: watch::Receiver<Arc<Topology>>,
    mut links: Option<Links>,
    stop: CancellationToken,
) {
    let mut was_received = false;
    let mut session_nodes = router.session_nodes.used.subscribe();
    loop {
        let current = {
            let current = topology.borrow_and_update();
            was_received |= current.has_changed();
            current.clone()
        };
        apply(router, keys, &current, links.as_mut());
        // The version does not show whether there is a topology. It is 0 in a new cluster, but also before
        // the first topology.
        if was_received {
            router.has_topology.store(true, Ordering::Relaxed);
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
            Ok(()) = session_nodes.changed() => {}
            never = router.move_queued_requests(&current) => match never {},
            () = stop.cancelled() => return,
        }
    }
}

/// Applies a topology. Replaces the routes after their dispatchers have been created.
pub(crate) fn apply(router: &Router, keys: &Keys, topology: &Topology, links: Option<&mut Links>) {
    let previous_routes = router.routes.load_full();
    let routes = RouteTable::new(topology, &previous_routes, &router.families);
    let routes = Arc::new(routes.with_health_paths(&router.health_paths, &previous_routes));
    for (stage, route) in routes.first_stages() {
        if let Some(config) = StageConfig::of(&route.pipeline, stage, router.replica_grace)
            && let Some(deployment) = topology.deployment(stage.revision)
        {
            router.dispatchers.ensure(config).follow(deployment);
        }
    }
    if let Some(links) = links {
        links.follow(
            topology,
            [first_stage_nodes(topology), router.session_nodes.follow(topology)].concat(),
        );
    }
    tracing::debug!(version = topology.version, "topology applied");
    keys.apply(&topology.keys);
    let has_jobs = topology
        .deployments
        .iter()
        .any(|it| it.spec.has_jobs() && !it.is_finished());
    router.has_jobs.store(has_jobs, Ordering::Relaxed);
    router.set_routes(&routes);
    router.gates.apply(topology);
    router.prefixes.apply(topology);
    if topology.version > 0 {
        router.has_topology.store(true, Ordering::Relaxed);
    }
    // Requests in the queues of replaced revisions move to their successors. They could otherwise wait for
    // slow or broken replicas.
    for stage in routes.replaced_stages(&previous_routes) {
        router.dispatchers.migrate_queued(stage);
    }
    // Dispatchers of finished revisions are removed as soon as they have no requests.
    router.dispatchers.retire(|stage| {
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
