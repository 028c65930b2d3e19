//! Names of segments in `/dev/shm`: `<prefix>-<pid>-<start>-<number>`. `start` is the start time of the process,
//! because a later process may have the same ID.

use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use mosec_os::{host, is_portable};
use rustix::shm;

pub(super) const SHM_DIR: &str = "/dev/shm";

/// Returns a new name, which no running process uses.
pub(super) fn new_name(prefix: &str) -> String {
    static STARTED: OnceLock<u64> = OnceLock::new();
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let pid = std::process::id();
    let started = STARTED.get_or_init(|| start_ticks(pid).unwrap_or(0));
    format!(
        "/{prefix}-{pid}-{started}-{}",
        COUNT.fetch_add(1, Ordering::Relaxed)
    )
}

/// Removes segments of processes that were killed while they created one. Returns the number of removed segments.
///
/// Agents call this when they start. Names of running processes are kept.
pub fn remove_stale_segments(prefix: &str) -> io::Result<usize> {
    if is_portable() {
        return Ok(0);
    }
    let mut removed = 0;
    for name in existing_names(prefix)? {
        let Some((pid, started)) = parse_owner(prefix, &name) else {
            continue;
        };
        // The segment may belong to another user.
        if start_ticks(pid) != Some(started) && shm::unlink(format!("/{name}")).is_ok() {
            removed += 1;
        }
    }
    Ok(removed)
}

/// Returns all names with this prefix.
pub(super) fn existing_names(prefix: &str) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(SHM_DIR)? {
        if let Ok(name) = entry?.file_name().into_string()
            && parse_owner(prefix, &name).is_some()
        {
            names.push(name);
        }
    }
    Ok(names)
}

/// Returns the ID and the start time of the process that created a segment. Returns `None` if `name` has another format
/// or prefix.
fn parse_owner(prefix: &str, name: &str) -> Option<(u32, u64)> {
    let mut parts = name.strip_prefix(prefix)?.strip_prefix('-')?.split('-');
    let owner = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
    let _number: u32 = parts.next()?.parse().ok()?;
    parts.next().is_none().then_some(owner)
}

/// Returns the start time of a process in clock ticks since boot, or `None` if the process does not exist.
fn start_ticks(pid: u32) -> Option<u64> {
    let stat = host::read_proc(&format!("{pid}/stat")).ok()?;
    // The second field is the command in parentheses, which may contain spaces. The start time is field 22.
    stat.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn names_contain_the_process_that_created_them() {
        let name = new_name("mosec-x");
        let pid = std::process::id();
        assert_eq!(
            parse_owner("mosec-x", &name[1..]),
            Some((pid, start_ticks(pid).unwrap()))
        );
        for other in [
            "mosec-y-1-2-3",
            "mosec-x-1-2",
            "mosec-x-1-2-3-4",
            "mosec-x-a-2-3",
            "mosec-x1-2-3",
        ] {
            assert_eq!(parse_owner("mosec-x", other), None, "{other}");
        }
    }

    #[test]
    fn only_names_of_ended_processes_are_removed() {
        let prefix = format!("mosec-stale-{}", std::process::id());
        let pid = std::process::id();
        let started = start_ticks(pid).unwrap();
        let running = format!("{prefix}-{pid}-{started}-0");
        let ended = format!("{prefix}-{pid}-{}-0", started + 1);
        for name in [&running, &ended] {
            std::fs::write(format!("{SHM_DIR}/{name}"), b"").unwrap();
        }
        let removed = remove_stale_segments(&prefix).unwrap();
        let remaining = existing_names(&prefix).unwrap();
        std::fs::remove_file(format!("{SHM_DIR}/{running}")).unwrap();
        assert_eq!((removed, remaining), (1, vec![running]));
    }
}
