//! Prepares code before its workers start, and removes code that is no longer used.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mosec_types::topology::Deployment;
use mosec_types::{NodeId, PipelineSpec, Revision, Topology};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::space::SpaceWatch;
use super::{CodeStore, prepare};
use crate::secrets::StageSecrets;

/// Pause between a change of the topology and the removal of unused code. Workers that the change stops still use their code
/// for a moment.
pub const REMOVAL_DELAY: Duration = Duration::from_secs(2);

/// Adapts the stored code to each new topology, until `stop` or the end of `topology`.
///
/// Code is prepared in advance, because some nodes have no capacity for the workers of two revisions. There, the old
/// workers end first, and the new ones start sooner if their code is ready.
pub fn sync_with_topology(
    store: CodeStore,
    node: NodeId,
    python: String,
    mut topology: watch::Receiver<Arc<Topology>>,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let keep_headroom = keep_headroom(&store, topology.clone());
        let sync = async {
            let mut preparations: HashMap<Revision, AbortOnDropHandle<()>> = HashMap::new();
            let mut removal_time = None;
            loop {
                let current = topology.borrow_and_update().clone();
                // Before the first topology is known, any code may be required.
                if current.version > 0 {
                    let sources = sources_for_node(&current, &node);
                    preparations.retain(|revision, _| sources.contains_key(revision));
                    for (revision, spec) in sources {
                        preparations
                            .entry(revision)
                            .or_insert_with(|| spawn_preparation(&store, spec, &python));
                    }
                    // A change must release the code of a deleted pipeline at once, in case the disk is full.
                    let time = *removal_time.get_or_insert_with(|| Instant::now() + REMOVAL_DELAY);
                    if let Ok(Ok(())) = tokio::time::timeout_at(time, topology.changed()).await {
                        continue;
                    }
                    removal_time = None;
                    store.forget_deleted_pipelines(&current);
                    store.remove_unused(required_bundles(&store, &current)).await;
                }
                if topology.changed().await.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            () = sync => {}
            () = keep_headroom => {}
            () = stop.cancelled() => {}
        }
    })
}

/// Removes unused code whenever the disk fills up.
///
/// Environments give way only here, because those of running pipelines are not yet known when the agent starts.
async fn keep_headroom(store: &CodeStore, topology: watch::Receiver<Arc<Topology>>) {
    let mut space = SpaceWatch::new(store.0.dir.clone());
    loop {
        space.shrunk().await;
        let current = topology.borrow().clone();
        if current.version > 0 {
            store.remove_unused(required_bundles(store, &current)).await;
            let required = store.0.last_environments.lock().values().cloned().collect();
            store
                .remove(move |inner| inner.environments.restore_headroom(0, &required))
                .await;
        }
    }
}

/// Prepares code, and keeps it in the cache until the handle is dropped.
fn spawn_preparation(store: &CodeStore, spec: Arc<PipelineSpec>, python: &str) -> AbortOnDropHandle<()> {
    let (store, python) = (store.clone(), python.to_owned());
    AbortOnDropHandle::new(mosec_tasks::spawn(async move {
        // A node gets secrets only for its replicas, so requirements that need one are installed later.
        match prepare(Some(&store), &spec, &python, &StageSecrets::default()).await {
            Ok(_code) => std::future::pending().await,
            // If a worker needs the code, it reports the same error.
            Err(error) => tracing::debug!(%error, "cannot prepare code in advance"),
        }
    }))
}

/// Returns the specifications of all revisions that this node runs, and of other revisions of the same pipelines, because the node
/// may run them soon.
fn sources_for_node(topology: &Topology, node: &NodeId) -> HashMap<Revision, Arc<PipelineSpec>> {
    let running = || {
        topology
            .deployments
            .iter()
            .filter(|deployment| deployment.phase.needs_replicas())
    };
    let is_here = |deployment: &&Deployment| deployment.placements.iter().any(|place| place.node == *node);
    let pipelines: BTreeSet<_> = running()
        .filter(is_here)
        .map(|deployment| &deployment.spec.name)
        .collect();
    running()
        .filter(|deployment| pipelines.contains(&deployment.spec.name))
        .map(|deployment| (deployment.revision, deployment.spec.clone()))
        .filter(|(_, spec)| spec.source.bundle.is_some() || !spec.source.requirements.is_empty())
        .collect()
}

/// Returns the names of the bundles that revisions of the topology run.
pub(super) fn required_bundles(store: &CodeStore, topology: &Topology) -> BTreeSet<String> {
    let running = topology
        .deployments
        .iter()
        .filter(|deployment| deployment.phase.needs_replicas());
    running
        .map(|deployment| &deployment.spec)
        .filter_map(|spec| Some(store.of_pipeline(&spec.name).bundle_entry(spec.source.bundle?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use mosec_types::topology::{Phase, Placement};
    use mosec_types::{BundleId, ReplicaId, StageIndex};

    use super::*;

    #[test]
    fn a_node_prepares_its_own_revisions_and_their_possible_successors() {
        let node = |name: &str| NodeId::new(name).unwrap();
        let topology = |phase: Phase, placed: &str| {
            let mut topology = crate::fixtures::topology();
            let first = &mut topology.deployments[0];
            Arc::make_mut(&mut first.spec).source.bundle = Some(BundleId::from_digest([1; 32]));
            let mut second = first.clone();
            first.placements = vec![Placement {
                stage: StageIndex(0),
                replica: ReplicaId(1),
                node: node(placed),
                gpus: Vec::new(),
                rank: None,
            }];
            second.revision = Revision(2);
            second.phase = phase;
            second.placements.clear();
            topology.deployments.push(second);
            topology
        };
        let prepared = |topology: &Topology| {
            let mut revisions: Vec<_> = sources_for_node(topology, &node("here")).into_keys().collect();
            revisions.sort();
            revisions
        };
        let starting = topology(Phase::Starting, "here");
        assert_eq!(prepared(&starting), [Revision(1), Revision(2)]);
        let failed = Phase::Failed {
            reason: String::new(),
        };
        assert_eq!(prepared(&topology(failed, "here")), [Revision(1)]);
        assert_eq!(prepared(&topology(Phase::Starting, "there")), []);
    }
}
