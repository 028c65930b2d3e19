//! Decides from the driver's lists of processes whether a replica has left its GPU unused. Pure.
//!
//! The lists often cannot show this, and a wrong warning would make users ignore the right ones:
//! - With MPS, they have its server instead of the clients. An engine may also pass its work to a daemon or a container.
//! - In a container or under WSL, they have the process IDs of the host, or leave processes out.
//! - On a Jetson, and for MIG instances, they are empty or not available.

/// Less than the context of one CUDA process needs.
const MAX_IDLE_BYTES: u64 = 64 << 20;

/// The replica to which a process on a GPU belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProcessOwner {
    /// The replica whose use is in question.
    ThisReplica,
    OtherReplica,
    Unknown,
}

/// The processes that have a context on a GPU.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct GpuProcesses {
    pub(super) compute: Vec<ProcessOwner>,
    /// Programs that use OpenGL or Vulkan, such as a desktop.
    pub(super) graphics: Vec<ProcessOwner>,
    /// Allocated memory, without the reserve of the driver.
    pub(super) used_bytes: Option<u64>,
}

impl GpuProcesses {
    /// Returns whether it is certain that the replica does not use the GPU now.
    ///
    /// `has_host_pids`: whether this process sees the same process IDs as the driver.
    pub(super) fn exclude_replica(&self, has_host_pids: bool) -> bool {
        let are_of_others =
            |owners: &[ProcessOwner]| owners.iter().all(|it| *it == ProcessOwner::OtherReplica);
        if !are_of_others(&self.compute) || self.graphics.contains(&ProcessOwner::ThisReplica) {
            return false;
        }
        if has_host_pids {
            return true;
        }
        // A replica in the list shows that the driver translates the IDs.
        let translates_pids = !self.compute.is_empty();
        let is_empty = self.used_bytes.is_some_and(|bytes| bytes <= MAX_IDLE_BYTES);
        are_of_others(&self.graphics) && (translates_pids || is_empty)
    }
}

#[cfg(test)]
mod tests {
    use super::ProcessOwner::{OtherReplica, ThisReplica, Unknown};
    use super::*;

    #[test]
    fn a_gpu_is_unused_only_if_no_process_can_be_working_for_the_replica() {
        let (idle, full) = (Some(1 << 20), Some(1 << 30));
        // The last two values are the results on the host and in a container.
        let cases = [
            ("no process", vec![], vec![], idle, true, true),
            ("its own process", vec![ThisReplica], vec![], full, false, false),
            ("it renders", vec![], vec![ThisReplica], full, false, false),
            ("a neighbor", vec![OtherReplica], vec![], full, true, true),
            (
                "both",
                vec![OtherReplica, ThisReplica],
                vec![],
                full,
                false,
                false,
            ),
            (
                "MPS, or IDs of the host",
                vec![OtherReplica, Unknown],
                vec![],
                full,
                false,
                false,
            ),
            ("a desktop", vec![], vec![Unknown], full, true, false),
            ("memory without a process", vec![], vec![], full, true, false),
            ("unified memory", vec![], vec![], None, true, false),
        ];
        for (name, compute, graphics, used_bytes, on_host, in_container) in cases {
            let processes = GpuProcesses {
                compute,
                graphics,
                used_bytes,
            };
            assert_eq!(processes.exclude_replica(true), on_host, "{name}");
            assert_eq!(processes.exclude_replica(false), in_container, "{name}");
        }
    }
}
