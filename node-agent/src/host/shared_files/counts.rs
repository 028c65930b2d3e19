//! Reads how many bytes the processes of each replica have written to files.

use std::collections::HashMap;

use mosec_os::host;
use rustix::process::Pid;

use super::writers::WrittenBytes;

#[derive(Default)]
pub(super) struct CountReader {
    /// The group of each process of the host. Reading all of them again would take longer than the gap between two writes.
    groups: HashMap<Pid, u32>,
}

impl CountReader {
    /// `replicas`: the first process of each, whose ID is also that of its group.
    pub(super) fn read(&mut self, replicas: Vec<u32>) -> WrittenBytes {
        let known = std::mem::take(&mut self.groups);
        let mut members =
            HashMap::<u32, Vec<Pid>>::from_iter(replicas.into_iter().map(|pid| (pid, Vec::new())));
        for pid in host::pids() {
            let read_group = || Some(host::process(pid)?.group.cast_unsigned());
            let Some(group) = known.get(&pid).copied().or_else(read_group) else {
                continue;
            };
            self.groups.insert(pid, group);
            members.entry(group).and_modify(|processes| processes.push(pid));
        }
        let counts = members
            .into_iter()
            .map(|(replica, processes)| (replica, stable_sum(&processes)));
        counts.collect()
    }
}

/// A process gets the count of its child when that ends. Returns `None` if this may have happened during the reading.
fn stable_sum(processes: &[Pid]) -> Option<u64> {
    let read = || {
        processes
            .iter()
            .copied()
            .map(host::written_bytes)
            .sum::<Option<u64>>()
    };
    read().filter(|&sum| processes.len() == 1 || read() == Some(sum))
}
