//! The compact form of placements in commands.

use std::collections::BTreeMap;

use mosec_types::topology::{Placement, Rank};
use mosec_types::{NodeId, ReplicaId, StageIndex};
use serde::{Deserialize, Serialize};

/// Placements, grouped by node and stage so that hundreds of them fit into one log entry.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PlacementsByNode(BTreeMap<NodeId, BTreeMap<StageIndex, Vec<PlacedReplica>>>);

/// A replica on a node, and the GPUs that it may use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
enum PlacedReplica {
    Plain(ReplicaId),
    OnGpus(ReplicaId, Vec<u32>),
    /// Only for a stage with `nodes`, whose specification already needs format 6.
    Rank(ReplicaId, Vec<u32>, Rank),
}

impl FromIterator<Placement> for PlacementsByNode {
    fn from_iter<I: IntoIterator<Item = Placement>>(placements: I) -> Self {
        let mut places = Self::default();
        for placement in placements {
            let Placement {
                stage,
                replica,
                node,
                gpus,
                rank,
            } = placement;
            let place = match rank {
                Some(rank) => PlacedReplica::Rank(replica, gpus, rank),
                None if gpus.is_empty() => PlacedReplica::Plain(replica),
                None => PlacedReplica::OnGpus(replica, gpus),
            };
            places
                .0
                .entry(node)
                .or_default()
                .entry(stage)
                .or_default()
                .push(place);
        }
        places
    }
}

impl PlacementsByNode {
    /// Returns the placements, sorted by stage and replica.
    pub fn to_placements(&self) -> Vec<Placement> {
        let mut placements = Vec::new();
        for (node, stages) in &self.0 {
            for (&stage, replicas) in stages {
                placements.extend(replicas.iter().map(|place| {
                    let (replica, gpus, rank) = match place {
                        PlacedReplica::Plain(replica) => (*replica, Vec::new(), None),
                        PlacedReplica::OnGpus(replica, gpus) => (*replica, gpus.clone(), None),
                        PlacedReplica::Rank(replica, gpus, rank) => (*replica, gpus.clone(), Some(*rank)),
                    };
                    Placement {
                        stage,
                        replica,
                        node: node.clone(),
                        gpus,
                        rank,
                    }
                }));
            }
        }
        placements.sort();
        placements
    }

    /// Returns the size as JSON, the encoding used in the log.
    pub(crate) fn json_len(&self) -> usize {
        serde_json::to_vec(self).map_or(usize::MAX, |json| json.len())
    }
}
