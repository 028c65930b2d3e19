//! Tracks the resources that replicas use on each node, and checks whether a node has enough for another one.

use std::collections::BTreeMap;
use std::fmt;

use mosec_types::resources::{WHOLE_CPU, WHOLE_GPU};
use mosec_types::topology::{Node, Placement};
use mosec_types::{Capacity, Gpu, NodeId, PipelineSpec, ResourceRequirements};

/// Resources that replicas use on all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Usage(BTreeMap<NodeId, NodeUsage>);

/// Resources that replicas use on one node, in the units of [`ResourceRequirements`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct NodeUsage {
    replicas: u32,
    cpus: u32,
    memory: u64,
    gpus: BTreeMap<u32, GpuUsage>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct GpuUsage {
    /// In hundredths of a GPU.
    share: u32,
    memory: u64,
}

/// The resource that a node does not have enough of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Shortage {
    /// Too few unused GPUs with at least `memory` bytes. `all` includes those in use.
    Gpus {
        wanted: u32,
        free: u32,
        all: u32,
        memory: u64,
    },
    /// No GPU has `wanted` hundredths of its capacity and `memory` bytes free. `all` is the node's number of GPUs.
    GpuShare {
        wanted: u32,
        memory: u64,
        all: u32,
    },
    /// Even the `largest` GPU has less than `wanted` bytes. Drivers report less than the size in the name of a product.
    GpuSize {
        wanted: u64,
        largest: u64,
    },
    Cpus {
        wanted: u32,
        free: u32,
        all: u32,
    },
    Memory {
        wanted: u64,
        free: u64,
        all: u64,
    },
}

impl Usage {
    /// Adds the resources of a replica.
    pub fn add(&mut self, placement: &Placement, needs: &ResourceRequirements) {
        let node = self.0.entry(placement.node.clone()).or_default();
        node.replicas += 1;
        node.cpus = node.cpus.saturating_add(needs.cpus);
        node.memory = node.memory.saturating_add(needs.memory);
        for &gpu in &placement.gpus {
            let gpu = node.gpus.entry(gpu).or_default();
            gpu.share = gpu.share.saturating_add(needs.gpus.min(WHOLE_GPU));
            gpu.memory = gpu.memory.saturating_add(needs.gpu_memory);
        }
    }

    /// Subtracts the resources of a replica. Expects the same arguments as the earlier call of
    /// [`add`](Self::add).
    pub fn remove(&mut self, placement: &Placement, needs: &ResourceRequirements) {
        let Some(node) = self.0.get_mut(&placement.node) else {
            return;
        };
        node.replicas = node.replicas.saturating_sub(1);
        node.cpus = node.cpus.saturating_sub(needs.cpus);
        node.memory = node.memory.saturating_sub(needs.memory);
        for number in &placement.gpus {
            if let Some(gpu) = node.gpus.get_mut(number) {
                gpu.share = gpu.share.saturating_sub(needs.gpus.min(WHOLE_GPU));
                gpu.memory = gpu.memory.saturating_sub(needs.gpu_memory);
            }
        }
    }

    /// Adds the resources of replicas of one revision.
    pub fn add_all(&mut self, spec: &PipelineSpec, placements: &[Placement]) {
        for placement in placements {
            self.add(placement, &needs_of(spec, placement));
        }
    }

    /// Adds hundredths of a node's GPUs that no placement accounts for.
    pub(super) fn add_gpu_shares(&mut self, node: &NodeId, shares: &BTreeMap<u32, u32>) {
        let node = self.0.entry(node.clone()).or_default();
        for (&gpu, &share) in shares {
            node.gpus.entry(gpu).or_default().share += share.min(WHOLE_GPU);
        }
    }

    /// Marks the GPUs that no replica uses as full.
    pub(crate) fn fill_unused_gpus(&mut self, node: &Node) {
        let usage = self.0.entry(node.id.clone()).or_default();
        for (number, _) in node.capacity.offered_gpus() {
            let gpu = usage.gpus.entry(number).or_default();
            if gpu.share == 0 {
                gpu.share = WHOLE_GPU;
            }
        }
    }

    /// Undoes [`add_all`](Self::add_all).
    pub fn remove_all(&mut self, spec: &PipelineSpec, placements: &[Placement]) {
        for placement in placements {
            self.remove(placement, &needs_of(spec, placement));
        }
    }

    /// Returns the number of replicas on a node, of all revisions.
    pub fn replica_count(&self, node: &NodeId) -> u32 {
        self.0.get(node).map_or(0, |usage| usage.replicas)
    }

    /// Returns whether a replica fits on the node with the GPUs of its placement.
    pub(super) fn admits(&self, node: &Node, at: &Placement, needs: &ResourceRequirements) -> bool {
        let mut node = node.clone();
        for (_, gpu) in (0..)
            .zip(&mut node.capacity.gpus)
            .filter(|(number, _)| !at.gpus.contains(number))
        {
            *gpu = Gpu::gap();
        }
        self.fit(&node, needs).is_ok()
    }

    /// Returns the GPUs that a new replica would use on the node. The list is empty if it needs no GPU.
    ///
    /// # Errors
    ///
    /// Returns the resource that the node does not have enough of.
    pub fn fit(&self, node: &Node, needs: &ResourceRequirements) -> Result<Vec<u32>, Shortage> {
        let nothing = NodeUsage::default();
        let usage = self.0.get(&node.id).unwrap_or(&nothing);
        let Capacity { cpus, memory, .. } = node.capacity;
        let free = cpus.saturating_sub(usage.cpus);
        // A capacity of zero means unknown and unlimited.
        if cpus > 0 && needs.cpus > free {
            let wanted = needs.cpus;
            let all = cpus;
            return Err(Shortage::Cpus { wanted, free, all });
        }
        let free = memory.saturating_sub(usage.memory);
        if memory > 0 && needs.memory > free {
            let wanted = needs.memory;
            let all = memory;
            return Err(Shortage::Memory { wanted, free, all });
        }
        let largest = || node.capacity.offered_gpus().map(|(_, gpu)| gpu.memory).max();
        if needs.gpu_memory > 0
            && let Some(largest) = largest().filter(|&largest| largest < needs.gpu_memory)
        {
            let wanted = needs.gpu_memory;
            return Err(Shortage::GpuSize { wanted, largest });
        }
        match needs.gpus {
            0 => Ok(Vec::new()),
            share if share < WHOLE_GPU => usage.choose_shared_gpu(&node.capacity, needs),
            _ => usage.choose_whole_gpus(&node.capacity, needs),
        }
    }
}

impl NodeUsage {
    fn gpu_usage(&self, number: u32) -> GpuUsage {
        self.gpus.get(&number).copied().unwrap_or_default()
    }

    /// Returns GPUs for a replica that needs whole GPUs. Chooses the smallest suitable GPUs that are unused, so that
    /// larger GPUs stay free for replicas that need them. Prefers GPUs of one kind, because engines split a model evenly.
    fn choose_whole_gpus(
        &self,
        capacity: &Capacity,
        needs: &ResourceRequirements,
    ) -> Result<Vec<u32>, Shortage> {
        let wanted = needs.gpus / WHOLE_GPU;
        let large = || {
            capacity
                .offered_gpus()
                .filter(|(_, gpu)| gpu.memory >= needs.gpu_memory)
        };
        let mut free: Vec<_> = large()
            .filter(|(number, _)| self.gpu_usage(*number).share == 0)
            .collect();
        free.sort_unstable_by_key(|&(number, gpu)| (gpu.memory, number));
        if free.len() < wanted as usize {
            return Err(Shortage::Gpus {
                wanted,
                free: count(free.len()),
                all: count(large().count()),
                memory: needs.gpu_memory,
            });
        }
        let has_enough = |kind: &&Gpu| free.iter().filter(|(_, gpu)| gpu == kind).count() >= wanted as usize;
        let kind = free.iter().map(|&(_, gpu)| gpu).find(has_enough);
        let mut chosen: Vec<_> = free
            .into_iter()
            .filter(|&(_, gpu)| kind.is_none_or(|kind| kind == gpu))
            .take(wanted as usize)
            .map(|(number, _)| number)
            .collect();
        chosen.sort_unstable();
        Ok(chosen)
    }

    /// Returns the GPU for a replica that needs a part of one. Chooses the most used GPU with enough
    /// capacity, so that other GPUs stay free for replicas that need whole ones.
    fn choose_shared_gpu(
        &self,
        capacity: &Capacity,
        needs: &ResourceRequirements,
    ) -> Result<Vec<u32>, Shortage> {
        let fits = |(number, gpu): &(u32, &Gpu)| {
            let used = self.gpu_usage(*number);
            used.share + needs.gpus <= WHOLE_GPU && used.memory.saturating_add(needs.gpu_memory) <= gpu.memory
        };
        let by_usage = |(number, gpu): &(u32, &Gpu)| {
            (
                self.gpu_usage(*number).share,
                std::cmp::Reverse((gpu.memory, *number)),
            )
        };
        let gpus = capacity.offered_gpus().filter(fits);
        match gpus.max_by_key(by_usage) {
            Some((number, _)) => Ok(vec![number]),
            None => Err(Shortage::GpuShare {
                wanted: needs.gpus,
                memory: needs.gpu_memory,
                all: count(capacity.offered_gpus().count()),
            }),
        }
    }
}

fn needs_of(spec: &PipelineSpec, placement: &Placement) -> ResourceRequirements {
    spec.stage(placement.stage)
        .map(|stage| stage.needs)
        .unwrap_or_default()
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Formats a size in GiB, such as `1.5 GiB`.
fn gib(bytes: u64) -> String {
    let tenths = bytes.saturating_mul(10) >> 30;
    format!("{}.{} GiB", tenths / 10, tenths % 10)
}

/// Returns `part` as a fraction of `whole`, such as `0.25`.
fn fraction(part: u32, whole: u32) -> f64 {
    f64::from(part) / f64::from(whole)
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let of_memory = |memory: u64| match memory {
            0 => String::new(),
            memory => format!(" of {}", gib(memory)),
        };
        match *self {
            Self::Gpus { all: 0, memory, .. } => write!(f, "has no GPU{}", of_memory(memory)),
            Self::Gpus {
                wanted,
                free,
                all,
                memory,
            } => write!(
                f,
                "has {free} of {all} GPUs{} free (needed: {wanted})",
                of_memory(memory)
            ),
            Self::GpuShare { all: 0, .. } => f.write_str("has no GPU"),
            Self::GpuShare { wanted, memory, all } => {
                write!(
                    f,
                    "has {all} GPUs, but none has enough capacity for {}",
                    fraction(wanted, WHOLE_GPU)
                )?;
                match memory {
                    0 => Ok(()),
                    memory => write!(f, " and {}", gib(memory)),
                }
            }
            Self::GpuSize { wanted, largest } => write!(
                f,
                "has no GPU of {} (its largest has {}: set gpu_memory to at most {}MiB)",
                gib(wanted),
                gib(largest),
                largest >> 20
            ),
            Self::Cpus { wanted, free, all } => {
                let of = |cpus| fraction(cpus, WHOLE_CPU);
                write!(
                    f,
                    "has {} of {} CPUs free (needed: {})",
                    of(free),
                    of(all),
                    of(wanted)
                )
            }
            Self::Memory { wanted, free, all } => write!(
                f,
                "has {} of {} memory free (needed: {})",
                gib(free),
                gib(all),
                gib(wanted)
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{placement, up_node};

    const GIB: u64 = 1 << 30;

    fn host(gpus: &[u64]) -> Node {
        let gpu = |&gib: &u64| Gpu {
            model: "test".into(),
            memory: gib * GIB,
        };
        Node {
            capacity: Capacity {
                gpus: gpus.iter().map(gpu).collect(),
                cpus: 4000,
                memory: 16 * GIB,
                ..Default::default()
            },
            ..up_node("a")
        }
    }

    fn gpus(gpus: u32, gib: u64) -> ResourceRequirements {
        ResourceRequirements {
            gpus,
            gpu_memory: gib * GIB,
            ..Default::default()
        }
    }

    /// Places replicas one after another on one node. Returns the GPUs of each, or the shortage.
    fn place(node: &Node, needs: &[ResourceRequirements]) -> Vec<Result<Vec<u32>, String>> {
        let mut usage = Usage::default();
        let mut results = Vec::new();
        for needs in needs {
            let fit = usage.fit(node, needs);
            if let Ok(gpus) = &fit {
                let mut at = placement(0, 1, "a");
                at.gpus = gpus.clone();
                usage.add(&at, needs);
            }
            results.push(fit.map_err(|shortage| shortage.to_string()));
        }
        results
    }

    #[test]
    fn whole_gpus_are_not_shared() {
        let found = place(
            &host(&[80, 40, 80]),
            &[
                gpus(100, 0),
                gpus(100, 60),
                gpus(200, 0),
                gpus(100, 0),
                gpus(50, 0),
            ],
        );
        let expected = [
            Ok(vec![1]),
            Ok(vec![0]),
            Err("has 1 of 3 GPUs free (needed: 2)".into()),
            Ok(vec![2]),
            Err("has 3 GPUs, but none has enough capacity for 0.5".into()),
        ];
        assert_eq!(found, expected);
        assert_eq!(place(&host(&[]), &[gpus(25, 0)]), [Err("has no GPU".to_owned())]);
    }

    #[test]
    fn a_gpu_below_its_nominal_size_is_named_with_its_real_size() {
        let mut node = host(&[40, 80, 80]);
        node.capacity.gpus[1].memory = 81_559 << 20;
        node.capacity.gpus[2] = Gpu::gap();
        let text = "has no GPU of 80.0 GiB (its largest has 79.6 GiB: set gpu_memory to at most 81559MiB)";
        for share in [50, 100] {
            assert_eq!(place(&node, &[gpus(share, 80)]), [Err(text.to_owned())]);
        }
    }

    #[test]
    fn gaps_are_never_chosen_or_counted() {
        let mut node = host(&[80, 80, 80]);
        node.capacity.gpus[0] = Gpu::gap();
        let expected = [
            Ok(vec![1]),
            Ok(vec![2]),
            Err("has 0 of 2 GPUs free (needed: 1)".into()),
            Err("has 2 GPUs, but none has enough capacity for 0.6".into()),
        ];
        assert_eq!(
            place(&node, &[100, 50, 100, 60].map(|share| gpus(share, 0))),
            expected
        );
    }

    #[test]
    fn a_replica_gets_gpus_of_one_kind_if_possible() {
        let found = place(&host(&[24, 80, 40, 80]), &[gpus(200, 0); 2]);
        assert_eq!(found, [Ok(vec![1, 3]), Ok(vec![0, 2])]);
    }

    #[test]
    fn gpu_shares_fill_one_gpu_before_the_next() {
        let found = place(
            &host(&[40, 40]),
            &[gpus(50, 0), gpus(25, 0), gpus(50, 30), gpus(25, 20), gpus(100, 0)],
        );
        let expected = [
            Ok(vec![0]),
            Ok(vec![0]),
            Ok(vec![1]),
            Ok(vec![0]),
            Err("has 0 of 2 GPUs free (needed: 1)".into()),
        ];
        assert_eq!(found, expected);
        assert_eq!(
            place(&host(&[40]), &[gpus(10, 30), gpus(10, 20)])[1],
            Err("has 1 GPUs, but none has enough capacity for 0.1 and 20.0 GiB".into())
        );
    }

    #[test]
    fn known_cpu_and_memory_capacity_limits_replicas() {
        let half = ResourceRequirements {
            cpus: 2500,
            memory: 9 * GIB,
            ..Default::default()
        };
        let heavy = ResourceRequirements {
            memory: 9 * GIB,
            ..Default::default()
        };
        assert_eq!(
            place(&host(&[]), &[half, half, heavy]),
            [
                Ok(vec![]),
                Err("has 1.5 of 4 CPUs free (needed: 2.5)".into()),
                Err("has 7.0 GiB of 16.0 GiB memory free (needed: 9.0 GiB)".into()),
            ]
        );
        assert!(place(&up_node("a"), &[half; 100]).iter().all(Result::is_ok));
    }
}
