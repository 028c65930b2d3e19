//! Checksums that show whether two topologies of the same version are equal.

use std::collections::BTreeMap;

use mosec_types::topology::delta::Delta;
use mosec_types::{NodeId, Revision, Topology};
use prost::Message as _;

use crate::generated::proto;

/// Returns the checksum of a topology.
pub fn topology_checksum(topology: &Topology) -> u32 {
    // Maps are serialized in a deterministic order, so equal topologies have equal bytes.
    crc32fast::hash(&proto::Topology::from(topology).encode_to_vec())
}

/// Computes [`topology_checksum`] of successive topologies, and encodes only the nodes and deployments that have changed.
///
/// This relies on the encoding of a message: it is that of its fields, in the order of their numbers.
#[derive(Default)]
pub struct RunningChecksum {
    nodes: BTreeMap<NodeId, Vec<u8>>,
    deployments: BTreeMap<Revision, Vec<u8>>,
}

impl RunningChecksum {
    /// Returns the checksum of `topology`, whose nodes and deployments must be sorted. `delta` has its changes since the
    /// previous call, or since the empty topology.
    pub fn update(&mut self, topology: &Topology, delta: &Delta) -> u32 {
        for id in &delta.removed_nodes {
            self.nodes.remove(id);
        }
        for node in &delta.nodes {
            let bytes = encode(|part| part.nodes.push(node.into()));
            self.nodes.insert(node.id.clone(), bytes);
        }
        for revision in &delta.removed_deployments {
            self.deployments.remove(revision);
        }
        let deployments = &topology.deployments;
        for change in &delta.deployments {
            if let Ok(at) = deployments.binary_search_by_key(&change.revision, |it| it.revision) {
                let bytes = encode(|part| part.deployments.push((&deployments[at]).into()));
                self.deployments.insert(change.revision, bytes);
            }
        }
        let later_fields = Topology {
            version: 0,
            nodes: Vec::new(),
            deployments: Vec::new(),
            history: topology.history.clone(),
            keys: topology.keys.clone(),
            trust: topology.trust.clone(),
        };
        let mut crc = crc32fast::Hasher::new();
        crc.update(&encode(|part| part.version = topology.version));
        for bytes in self.nodes.values().chain(self.deployments.values()) {
            crc.update(bytes);
        }
        crc.update(&proto::Topology::from(&later_fields).encode_to_vec());
        crc.finalize()
    }
}

/// Encodes a message with only the fields that `fill` sets.
fn encode(fill: impl FnOnce(&mut proto::Topology)) -> Vec<u8> {
    let mut part = proto::Topology::default();
    fill(&mut part);
    part.encode_to_vec()
}
