//! Keeps room for the pipelines that start on demand, because a request may arrive for them during a move.

use std::collections::BTreeMap;

use mosec_types::topology::{Deployment, Node, Phase, Placement};
use mosec_types::{NodeId, PipelineSpec, ReplicaId, StageIndex};

use crate::planner::{Avoid, Usage, node_obstacle};

pub(super) struct StoppedPipelines<'a> {
    nodes: &'a BTreeMap<NodeId, Node>,
    /// The resources of the pipelines that never stop. The others can give way.
    permanent: Usage,
    /// The stopped pipelines that have room before the moves.
    specs: Vec<&'a PipelineSpec>,
}

impl<'a> StoppedPipelines<'a> {
    pub(super) fn new(deployments: &[&'a Deployment], nodes: &'a BTreeMap<NodeId, Node>) -> Self {
        let mut permanent = Usage::default();
        for it in deployments.iter().filter(|it| it.spec.idle_timeout.is_none()) {
            permanent.add_all(&it.spec, &it.placements);
        }
        let stopped = deployments
            .iter()
            .filter(|it| it.phase == Phase::Serving && it.placements.is_empty());
        let specs = stopped
            .map(|&it| &*it.spec)
            .filter(|spec| has_room(spec, nodes, &mut permanent))
            .collect();
        Self {
            nodes,
            permanent,
            specs,
        }
    }

    /// Adds the new placements of a pipeline, unless a stopped one would then have no room.
    pub(super) fn try_to_add(&mut self, spec: &PipelineSpec, targets: &[Placement]) -> bool {
        if spec.idle_timeout.is_some() {
            return true;
        }
        self.permanent.add_all(spec, targets);
        let all_have_room = self
            .specs
            .iter()
            .all(|stopped| has_room(stopped, self.nodes, &mut self.permanent));
        if !all_have_room {
            self.permanent.remove_all(spec, targets);
        }
        all_have_room
    }
}

/// Returns whether one replica of each stage fits. `usage` is the same afterwards.
fn has_room(spec: &PipelineSpec, nodes: &BTreeMap<NodeId, Node>, usage: &mut Usage) -> bool {
    let (avoid, mut placements) = (Avoid::default(), Vec::new());
    let mut fits = true;
    for (index, stage) in (0u16..).map(StageIndex).zip(&spec.stages) {
        let suitable = nodes
            .values()
            .filter(|node| node_obstacle(stage, node, &avoid).is_none());
        let places = suitable.filter_map(|node| {
            Some(Placement {
                stage: index,
                replica: ReplicaId(1),
                node: node.id.clone(),
                gpus: usage.fit(node, &stage.needs).ok()?,
                rank: None,
            })
        });
        let wanted = stage.nodes().unwrap_or(1) as usize;
        let places = Vec::from_iter(places.take(wanted));
        fits &= places.len() == wanted;
        usage.add_all(spec, &places);
        placements.extend(places);
    }
    usage.remove_all(spec, &placements);
    fits
}
