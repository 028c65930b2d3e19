//! Finds the stages that can use GPUs which other stages have reserved.

use std::collections::BTreeSet;
use std::fmt;

use super::Deployment;
use crate::id::NodeId;
use crate::resources::VISIBLE_DEVICES;

/// A stage that can use GPUs which other stages have reserved on its node. Displayed as a warning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnreservedGpuUser<'a> {
    pub deployment: &'a Deployment,
    pub stage: &'a str,
    pub node: &'a NodeId,
}

/// Returns an entry for each replica that neither reserves nor selects GPUs, on a node where others reserve some.
pub fn unreserved_gpu_users(deployments: &[Deployment]) -> impl Iterator<Item = UnreservedGpuUser<'_>> {
    let placements = || {
        let active = deployments
            .iter()
            .filter(|deployment| deployment.phase.needs_replicas());
        active.flat_map(|deployment| deployment.placements.iter().map(move |at| (deployment, at)))
    };
    let reserving = placements().filter(|(_, at)| !at.gpus.is_empty());
    let nodes: BTreeSet<_> = reserving.map(|(_, at)| &at.node).collect();
    let others = placements().filter(move |(_, at)| at.gpus.is_empty() && nodes.contains(&at.node));
    others.filter_map(|(deployment, at)| {
        let stage = deployment.spec.stage(at.stage)?;
        let selects = stage
            .env_of(at.replica)
            .is_some_and(|env| env.contains_key(VISIBLE_DEVICES));
        // A container sees only the GPUs that it has reserved.
        (!selects && stage.image().is_none()).then_some(UnreservedGpuUser {
            deployment,
            stage: &stage.name,
            node: &at.node,
        })
    })
}

impl fmt::Display for UnreservedGpuUser<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            deployment,
            stage,
            node,
        } = self;
        write!(
            f,
            "stage {stage} of {} does not set `gpus`, so it can use GPUs that others have reserved on node {node}: \
             set `gpus`, to 0 if it needs none",
            deployment.spec.name
        )
    }
}
