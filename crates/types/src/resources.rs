//! Resources that replicas require and that nodes provide.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::spec::Problems;
use crate::topology::Deployment;

/// Value of [`ResourceRequirements::gpus`] for one whole GPU.
pub const WHOLE_GPU: u32 = 100;
/// Value of [`ResourceRequirements::cpus`] for one whole CPU.
pub const WHOLE_CPU: u32 = 1000;
/// Maximum number of GPUs of a node or replica: twice the number in the largest hosts.
pub const MAX_GPUS: usize = 32;
/// Variable with the GPUs that a process may use. Without it, CUDA uses all GPUs. If it is empty, CUDA uses none.
pub const VISIBLE_DEVICES: &str = "CUDA_VISIBLE_DEVICES";

/// Resources that one replica of a stage requires. Zero means that the resource is not required.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ResourceRequirements {
    /// GPUs, in hundredths. A replica either shares one GPU (less than 100) or has whole GPUs (multiples of 100).
    pub gpus: u32,
    /// Memory that the replica requires on each of its GPUs, in bytes.
    pub gpu_memory: u64,
    /// CPUs, in thousandths.
    pub cpus: u32,
    /// Memory, in bytes.
    pub memory: u64,
}

/// Resources that a node provides for replicas.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Capacity {
    /// The node's GPUs. Placements refer to them by position, so one that is not offered leaves a [`Gpu::gap`].
    pub gpus: Vec<Gpu>,
    /// Reasons for the gaps in `gpus`, except for GPUs that belong to others. Only for display.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unusable_gpus: Vec<UnusableGpu>,
    /// CPUs, in thousandths. Zero means unknown and unlimited.
    pub cpus: u32,
    /// Memory, in bytes. Zero means unknown and unlimited.
    pub memory: u64,
}

/// One GPU of a node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Gpu {
    /// Model name as reported by the driver, such as `NVIDIA H100 80GB HBM3`.
    pub model: String,
    /// Memory, in bytes.
    pub memory: u64,
}

/// A GPU that belongs to a node, but cannot run replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UnusableGpu {
    /// Position in [`Capacity::gpus`].
    pub number: u32,
    /// Such as `it has fallen off the bus`.
    pub reason: String,
}

impl Capacity {
    /// Returns the GPUs that replicas may use, with their numbers.
    pub fn offered_gpus(&self) -> impl Iterator<Item = (u32, &Gpu)> {
        (0..).zip(&self.gpus).filter(|(_, gpu)| !gpu.is_gap())
    }
}

impl Gpu {
    /// Returns the entry for a number whose GPU is not offered.
    ///
    /// Members of release 0.1.0 take it for a GPU. Because of its size, they choose it last.
    pub fn gap() -> Self {
        Self {
            model: String::new(),
            memory: u64::MAX,
        }
    }

    pub fn is_gap(&self) -> bool {
        *self == Self::gap()
    }
}

impl ResourceRequirements {
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn validate(&self, at: &str, problems: &mut Problems) {
        let limit = MAX_GPUS as u32 * WHOLE_GPU;
        let is_valid_share = self.gpus < WHOLE_GPU || self.gpus.is_multiple_of(WHOLE_GPU);
        problems.check(is_valid_share && self.gpus <= limit, &format!("{at}.gpus"), || {
            let gpus = f64::from(self.gpus) / f64::from(WHOLE_GPU);
            format!(
                "expected a fraction of one GPU, such as 0.25, or 1 to {MAX_GPUS} whole GPUs, found {gpus}"
            )
        });
        problems.check(
            self.gpu_memory == 0 || self.gpus > 0,
            &format!("{at}.gpu_memory"),
            || "requires gpus: set the number of GPUs that each replica uses".into(),
        );
    }
}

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
        (!selects).then_some(UnreservedGpuUser {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_cannot_use_one_gpu_and_a_fraction() {
        let invalid_key = |gpus, gpu_memory| {
            let needs = ResourceRequirements {
                gpus,
                gpu_memory,
                ..Default::default()
            };
            let mut problems = Problems::with_limit(1);
            needs.validate("s", &mut problems);
            problems.into_result().map_err(|error| error.path)
        };
        for gpus in [0, 1, 99, 100, 800, 3200] {
            assert_eq!(invalid_key(gpus, 0), Ok(()), "{gpus}");
        }
        for gpus in [101, 250, 3300] {
            assert_eq!(invalid_key(gpus, 0), Err("s.gpus".into()), "{gpus}");
        }
        assert_eq!(invalid_key(0, 1), Err("s.gpu_memory".into()));
        assert_eq!(invalid_key(50, 1), Ok(()));
    }
}
