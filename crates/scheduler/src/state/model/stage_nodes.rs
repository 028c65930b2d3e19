//! Remembers where stages have served, so that they can return to the nodes that have their model files (ADR 49).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mosec_types::topology::{Activity, Deployment, Phase};
use mosec_types::{NodeId, Revision, StageIndex, StageSpec};

use super::Model;
use crate::state::format::FOURTH;

/// Nodes by stage. A stage without nodes has no entry.
pub type StageNodes = BTreeMap<StageIndex, BTreeSet<NodeId>>;

impl Model {
    /// Adds the placements of a revision to its record, if it serves with model files.
    pub(crate) fn record_stage_nodes(&mut self, revision: Revision) {
        if self.format >= FOURTH
            && let Some(deployment) = self.rollouts.get(&revision).map(|it| &it.deployment)
            && deployment.phase == Phase::Serving
            && deployment.activity == Activity::Active
            && deployment.spec.model_files().next().is_some()
            && let Some(log) = self.revision_logs.get_mut(&deployment.spec.name)
            && let Some(record) = log.find_mut(revision)
        {
            let stages = Arc::make_mut(&mut record.stage_nodes);
            for at in &deployment.placements {
                stages.entry(at.stage).or_default().insert(at.node.clone());
            }
            stages.retain(|_, nodes| {
                nodes.retain(|node| self.nodes.contains_key(node));
                !nodes.is_empty()
            });
        }
    }

    /// Returns the nodes that have served with the model files of each stage, in any revision of the pipeline.
    ///
    /// The other stages get the nodes that they had in those revisions. They thus stay near their neighbors, and do not
    /// take their resources.
    pub(crate) fn stage_nodes(&self, deployment: &Deployment) -> StageNodes {
        let same_files =
            |a: &StageSpec, b: &StageSpec| !a.model_files.is_empty() && a.model_files == b.model_files;
        let has_needed_files =
            |old: &StageSpec| deployment.spec.stages.iter().any(|new| same_files(old, new));
        let log = self.revision_logs.get(&deployment.spec.name);
        let mut earlier = Vec::new();
        for record in log.into_iter().flat_map(|log| log.records()) {
            if !record.stage_nodes.is_empty() && record.spec.stages.iter().any(has_needed_files) {
                let stages = record.stage_nodes.iter();
                earlier.extend(stages.filter_map(|(&index, nodes)| Some((record.spec.stage(index)?, nodes))));
            }
        }
        let nodes_of = |matches: &dyn Fn(&StageSpec) -> bool| {
            let found = earlier.iter().filter(|(old, _)| matches(old));
            let nodes = BTreeSet::from_iter(found.flat_map(|(_, nodes)| nodes.iter().cloned()));
            (!nodes.is_empty()).then_some(nodes)
        };
        let of_stage = |(index, new): (StageIndex, &StageSpec)| {
            let nodes =
                nodes_of(&|old| same_files(old, new)).or_else(|| nodes_of(&|old| old.name == new.name));
            Some((index, nodes?))
        };
        deployment.stages().filter_map(of_stage).collect()
    }
}
