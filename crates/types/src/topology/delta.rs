//! Differences between two versions of the topology.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::history::ClusterHistory;
use super::trust::Trust;
use super::{Deployment, Node, Phase, Placement, Topology};
use crate::id::{NodeId, Revision};
use crate::key::KeySet;
use crate::spec::PipelineSpec;

/// The changes from one version of the topology to a later one.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Delta {
    /// The version that the changes apply to.
    pub from: u64,
    /// The version after the changes.
    pub version: u64,
    /// The history of the later version.
    pub history: Option<ClusterHistory>,
    /// New and changed nodes.
    pub nodes: Vec<Node>,
    pub removed_nodes: Vec<NodeId>,
    /// New and changed deployments.
    pub deployments: Vec<DeploymentChange>,
    /// Revisions of removed deployments.
    pub removed_deployments: Vec<Revision>,
    /// All API keys, or `None` if they have not changed.
    pub keys: Option<Arc<KeySet>>,
    /// `None` if it has not changed.
    pub trust: Option<Arc<Trust>>,
}

/// The current state of a new or changed deployment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeploymentChange {
    pub revision: Revision,
    /// `None` if the earlier version contains the deployment, because a revision's specification never changes and
    /// can be large.
    pub spec: Option<Arc<PipelineSpec>>,
    pub phase: Phase,
    pub replicas: Vec<u32>,
    pub weight: u32,
    pub placements: Vec<Placement>,
}

/// Error when a delta does not apply to a topology.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeltaError {
    #[error("the change applies to version {from}, but the current version is {current}")]
    Version { from: u64, current: u64 },
    #[error("the change refers to revision {0}, which is unknown")]
    UnknownRevision(Revision),
}

impl Topology {
    /// Returns the changes since `older`.
    pub fn since(&self, older: &Self) -> Delta {
        let older_nodes: BTreeMap<_, _> = older.nodes.iter().map(|node| (&node.id, node)).collect();
        let changed = |node: &&Node| older_nodes.get(&node.id) != Some(node);
        let nodes = self.nodes.iter().filter(changed).cloned().collect();
        let is_removed = |node: &&Node| self.node(&node.id).is_none();
        let removed_nodes = older
            .nodes
            .iter()
            .filter(is_removed)
            .map(|node| node.id.clone())
            .collect();
        let change = |deployment: &Deployment| match older.deployment(deployment.revision) {
            Some(before) if before == deployment => None,
            before => Some(DeploymentChange::new(deployment, before.is_some())),
        };
        let is_removed = |deployment: &&Deployment| self.deployment(deployment.revision).is_none();
        let removed_deployments = older.deployments.iter().filter(is_removed);
        Delta {
            from: older.version,
            version: self.version,
            history: self.history.clone(),
            nodes,
            removed_nodes,
            deployments: self.deployments.iter().filter_map(change).collect(),
            removed_deployments: removed_deployments
                .map(|deployment| deployment.revision)
                .collect(),
            keys: (self.keys != older.keys).then(|| self.keys.clone()),
            trust: (self.trust != older.trust).then(|| self.trust.clone()),
        }
    }

    /// Applies a delta.
    ///
    /// # Errors
    ///
    /// Returns an error if the delta does not apply to this version. The topology is then unchanged.
    pub fn apply(&mut self, delta: Delta) -> Result<(), DeltaError> {
        if delta.from != self.version {
            return Err(DeltaError::Version {
                from: delta.from,
                current: self.version,
            });
        }
        let mut changed = Vec::new();
        for change in delta.deployments {
            let known_spec = self
                .deployment(change.revision)
                .map(|deployment| deployment.spec.clone());
            let spec = change.spec.clone().or(known_spec);
            let spec = spec.ok_or(DeltaError::UnknownRevision(change.revision))?;
            changed.push(change.into_deployment(spec));
        }
        // Nodes and deployments stay sorted, because topologies are compared for equality.
        let mut nodes: BTreeMap<_, _> = self.nodes.drain(..).map(|node| (node.id.clone(), node)).collect();
        for id in &delta.removed_nodes {
            nodes.remove(id);
        }
        nodes.extend(delta.nodes.into_iter().map(|node| (node.id.clone(), node)));
        self.nodes = nodes.into_values().collect();
        let keyed = |deployment: Deployment| (deployment.revision, deployment);
        let mut deployments: BTreeMap<_, _> = self.deployments.drain(..).map(keyed).collect();
        for revision in &delta.removed_deployments {
            deployments.remove(revision);
        }
        deployments.extend(changed.into_iter().map(keyed));
        self.deployments = deployments.into_values().collect();
        if let Some(keys) = delta.keys {
            self.keys = keys;
        }
        if let Some(trust) = delta.trust {
            self.trust = trust;
        }
        self.version = delta.version;
        self.history = delta.history;
        Ok(())
    }
}

impl DeploymentChange {
    fn new(deployment: &Deployment, has_known_spec: bool) -> Self {
        let Deployment {
            revision,
            spec,
            phase,
            replicas,
            weight,
            placements,
        } = deployment.clone();
        Self {
            revision,
            spec: (!has_known_spec).then_some(spec),
            phase,
            replicas,
            weight,
            placements,
        }
    }

    fn into_deployment(self, spec: Arc<PipelineSpec>) -> Deployment {
        Deployment {
            revision: self.revision,
            spec,
            phase: self.phase,
            replicas: self.replicas,
            weight: self.weight,
            placements: self.placements,
        }
    }
}
