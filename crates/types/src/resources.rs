//! Resources that replicas require and that nodes provide.

use serde::{Deserialize, Serialize};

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
}
