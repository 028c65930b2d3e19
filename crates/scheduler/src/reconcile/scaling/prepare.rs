//! Decides whether the nodes have the packages and model files of a revision, so that others may give way to it (ADR 57).

use std::collections::BTreeMap;
use std::time::Instant;

use mosec_types::topology::{NodeHealth, Phase, Placement};
use mosec_types::{NodeId, StageKey};

use super::cluster::Cluster;
use crate::reconcile::view::printable_end;
use crate::state::Rollout;

/// The stages that nodes were asked to prepare for a waiting revision, with the deadline of each request.
#[derive(Clone, Default)]
pub(super) struct Preparation(BTreeMap<NodeId, BTreeMap<StageKey, Instant>>);

/// Why a revision cannot use its planned places yet.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Unprepared {
    Pending { node: NodeId, download: String },
    Failed(String),
}

impl Preparation {
    /// Asks the nodes of new placements to prepare them. Returns `None` if all have finished.
    pub(super) fn request(
        &mut self,
        cluster: &Cluster<'_>,
        rollout: &Rollout,
        planned: &[Placement],
    ) -> Option<Unprepared> {
        let deployment = &rollout.deployment;
        let spec = &deployment.spec;
        let revision = deployment.revision;
        let failed = cluster.failed_nodes(revision);
        let stage_nodes = cluster.model.stage_nodes(deployment);
        let limit = match rollout.time_limit() {
            Some(limit) if deployment.phase.is_rollout() => limit,
            _ => spec.step_timeout(),
        };
        let mut check = |at: &Placement| {
            let (stage, node, key) = (
                spec.stage(at.stage)?,
                &at.node,
                StageKey {
                    revision,
                    stage: at.stage,
                },
            );
            let has_run = deployment.phase == Phase::Serving
                && stage_nodes
                    .get(&at.stage)
                    .unwrap_or(&rollout.warm_nodes)
                    .contains(node)
                && !failed.contains(node);
            if has_run || (spec.source.requirements.is_empty() && stage.model_files.is_empty()) {
                return None;
            }
            let deadline = *self
                .0
                .entry(node.clone())
                .or_default()
                .entry(key)
                .or_insert(cluster.now + limit);
            let lease = cluster.leases.get(cluster.model.nodes.get(node)?)?;
            let result = match lease.last_heartbeat {
                Some(_) => lease.settings.prepared.as_ref()?.get(&key),
                None => None,
            };
            let error = match result {
                Some(result) => printable_end(result.as_ref().err()?),
                None if cluster.now >= deadline => format!("not finished within {limit:?}"),
                None => {
                    let download = lease
                        .settings
                        .downloads
                        .get(&key)
                        .map(|it| printable_end(it))
                        .unwrap_or_default();
                    return Some(Unprepared::Pending {
                        node: node.clone(),
                        download,
                    });
                }
            };
            Some(Unprepared::Failed(format!(
                "node {node} cannot prepare stage {}: {error}",
                stage.name
            )))
        };
        let new = Vec::from_iter(
            planned
                .iter()
                .filter(|at| deployment.placements.binary_search(at).is_err()),
        );
        let of_stage = |places: &[&Placement]| {
            let states = places.iter().map(|at| check(at));
            // A rollout needs all its replicas, but a serving revision can use any of them.
            if deployment.phase.is_rollout() {
                states.max()?
            } else {
                states.min()?
            }
        };
        new.chunk_by(|a, b| a.stage == b.stage).filter_map(of_stage).max()
    }

    /// Returns whether all nodes that were asked are still at work.
    pub(super) fn is_pending(&self, cluster: &Cluster<'_>) -> bool {
        let works = |(node, stages): (&NodeId, &BTreeMap<StageKey, Instant>)| {
            let node = cluster
                .model
                .nodes
                .get(node)
                .filter(|it| it.health == NodeHealth::Up)?;
            let results = cluster.leases.get(node)?.settings.prepared.as_ref()?;
            Some(
                stages
                    .iter()
                    .any(|(key, &deadline)| !results.contains_key(key) && cluster.now < deadline),
            )
        };
        !self.0.is_empty() && self.0.iter().all(|it| works(it) == Some(true))
    }

    pub(super) fn stages_on(&self, node: &NodeId) -> impl Iterator<Item = StageKey> {
        self.0
            .get(node)
            .into_iter()
            .flat_map(|stages| stages.keys().copied())
    }
}
