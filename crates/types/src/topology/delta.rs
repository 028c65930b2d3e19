//! Differences between two versions of the topology.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::history::ClusterHistory;
use super::trust::Trust;
use super::{Activity, Deployment, Node, Phase, Placement, Topology};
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
    pub activity: Activity,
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
        let nodes = Changes::between(&older.nodes, &self.nodes, |node| node.id.clone());
        let deployments = Changes::between(&older.deployments, &self.deployments, |it| it.revision);
        let change = |(deployment, is_known)| DeploymentChange::new(deployment, is_known);
        Delta {
            from: older.version,
            version: self.version,
            history: self.history.clone(),
            nodes: nodes.changed.into_iter().map(|(node, _)| node.clone()).collect(),
            removed_nodes: nodes.removed,
            deployments: deployments.changed.into_iter().map(change).collect(),
            removed_deployments: deployments.removed,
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

/// The differences between two lists whose items have unique keys.
struct Changes<'a, T, K> {
    /// Each new or changed item, and whether the older list has its key.
    changed: Vec<(&'a T, bool)>,
    removed: Vec<K>,
}

impl<'a, T: PartialEq, K: Ord> Changes<'a, T, K> {
    fn between(older: &[T], newer: &'a [T], key: impl Fn(&T) -> K) -> Self {
        // Usually one item has changed, so the equal items at both ends are almost all.
        let is_equal = |(old, new): &(&T, &T)| old == new;
        let start = older.iter().zip(newer).take_while(is_equal).count();
        let (older, newer) = (&older[start..], &newer[start..]);
        let end = older
            .iter()
            .rev()
            .zip(newer.iter().rev())
            .take_while(is_equal)
            .count();
        let (older, newer) = (&older[..older.len() - end], &newer[..newer.len() - end]);

        let mut unmatched: BTreeMap<_, _> = older.iter().map(|old| (key(old), old)).collect();
        let change = |new: &'a T| {
            let old = unmatched.remove(&key(new));
            (old != Some(new)).then_some((new, old.is_some()))
        };
        Self {
            changed: newer.iter().filter_map(change).collect(),
            removed: unmatched.into_keys().collect(),
        }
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
            activity,
            placements,
        } = deployment.clone();
        Self {
            revision,
            spec: (!has_known_spec).then_some(spec),
            phase,
            replicas,
            weight,
            activity,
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
            activity: self.activity,
            placements: self.placements,
        }
    }
}
