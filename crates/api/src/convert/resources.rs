//! Conversions of the resources of replicas and nodes.

use mosec_types::resources::UnusableGpu;
use mosec_types::{Capacity, Gpu, ResourceRequirements};

use crate::generated::proto;

impl From<&ResourceRequirements> for proto::ResourceRequirements {
    fn from(needs: &ResourceRequirements) -> Self {
        Self {
            gpus: needs.gpus,
            gpu_memory: needs.gpu_memory,
            cpus: needs.cpus,
            memory: needs.memory,
        }
    }
}

impl From<proto::ResourceRequirements> for ResourceRequirements {
    fn from(message: proto::ResourceRequirements) -> Self {
        Self {
            gpus: message.gpus,
            gpu_memory: message.gpu_memory,
            cpus: message.cpus,
            memory: message.memory,
        }
    }
}

impl From<&Capacity> for proto::Capacity {
    fn from(capacity: &Capacity) -> Self {
        let gpu = |gpu: &Gpu| proto::Gpu {
            model: gpu.model.clone(),
            memory: gpu.memory,
        };
        let unusable = |gpu: &UnusableGpu| proto::UnusableGpu {
            number: gpu.number,
            reason: gpu.reason.clone(),
        };
        Self {
            gpus: capacity.gpus.iter().map(gpu).collect(),
            unusable_gpus: capacity.unusable_gpus.iter().map(unusable).collect(),
            cpus: capacity.cpus,
            memory: capacity.memory,
        }
    }
}

impl From<proto::Capacity> for Capacity {
    fn from(message: proto::Capacity) -> Self {
        let gpu = |gpu: proto::Gpu| Gpu {
            model: gpu.model,
            memory: gpu.memory,
        };
        let unusable = |proto::UnusableGpu { number, reason }| UnusableGpu { number, reason };
        Self {
            gpus: message.gpus.into_iter().map(gpu).collect(),
            unusable_gpus: message.unusable_gpus.into_iter().map(unusable).collect(),
            cpus: message.cpus,
            memory: message.memory,
        }
    }
}
