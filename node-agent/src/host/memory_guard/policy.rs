//! Decides when the memory of a container runs out, and which worker ends then. Pure.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Memory runs out if it would be full after this time. Busy processors delay a check by several time slices, and a CPU
/// limit by up to its period of 100 ms.
const REACTION_TIME: Duration = Duration::from_millis(100);
/// The same time while a worker starts. A model that barely fits must still load, and no request repeats this on other nodes.
const REACTION_TIME_AT_START: Duration = Duration::from_millis(30);
/// With less free memory, it runs out however slowly it is used. Two huge pages.
const MIN_FREE_BYTES: u64 = 4 << 20;
/// Memory never runs out while the limit divided by this is free.
const MAX_RESERVE_DIVISOR: u64 = 8;
/// Speed at which workers could fill memory between two checks: several threads with huge pages.
const MAX_BYTES_PER_MILLISECOND: u64 = 16 << 20;
pub(super) const MIN_INTERVAL: Duration = Duration::from_millis(2);
pub(super) const MAX_INTERVAL: Duration = Duration::from_millis(500);
/// A worker whose size has increased by less counts as steady.
const MIN_GROWTH_BYTES: u64 = 16 << 20;

/// The memory of a container, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Memory {
    pub(super) limit: u64,
    /// Includes memory that the kernel can reclaim.
    pub(super) free: u64,
}

/// The memory of one process.
#[derive(Debug, Clone, Copy)]
pub(super) struct ProcessSize {
    /// Anonymous pages, including those that it has shared since a fork.
    pub(super) bytes: u64,
    /// Written pages that no other process maps, including those of files. 0 if the kernel does not tell.
    pub(super) unshared_bytes: u64,
}

/// The memory that the end of a worker and its child processes frees.
#[derive(Debug, Clone, Copy)]
pub(super) struct WorkerSize {
    pub(super) bytes: u64,
    /// A few seconds ago.
    pub(super) earlier_bytes: u64,
    pub(super) rank: KillOrder,
}

impl WorkerSize {
    /// `inherited`: the bytes that the worker got from its template. `earlier`: the sum of all bytes a few seconds ago, or 0.
    pub(super) fn of(processes: &[ProcessSize], inherited: u64, earlier: u64, rank: KillOrder) -> Self {
        let sizes = || processes.iter().map(|process| process.bytes);
        let unshared = processes
            .iter()
            .map(|process| process.unshared_bytes.min(process.bytes));
        // Both are lower bounds. `unshared` misses what a worker shares with its children, and `added` the pages of the
        // template that it has copied.
        let added = sizes().max().unwrap_or(0).saturating_sub(inherited);
        let bytes = added.max(unshared.sum());
        let growth = sizes().sum::<u64>().saturating_sub(earlier);
        Self {
            bytes,
            earlier_bytes: bytes.saturating_sub(growth),
            rank,
        }
    }
}

/// Processes of a later rank end first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KillOrder {
    /// Its forks would keep its memory.
    TemplateWithForks,
    Worker,
    /// Its end fails no request.
    UnusedTemplate,
}

/// The free bytes at the checks within the reaction time, and at the one before. Oldest first.
#[derive(Default)]
pub(super) struct Trend(VecDeque<(Instant, u64)>);

impl Trend {
    /// Records a check, and returns whether a worker has to end. `is_starting`: whether any worker starts.
    pub(super) fn runs_out(&mut self, memory: Memory, is_starting: bool, now: Instant) -> bool {
        let time = if is_starting {
            REACTION_TIME_AT_START
        } else {
            REACTION_TIME
        };
        while self.0.get(1).is_some_and(|&(at, _)| now - at >= time) {
            self.0.pop_front();
        }
        // Growth is never extrapolated from a shorter time, because even small allocations are fast.
        let growths = self.0.iter().map(|&(at, free)| {
            let share = time.div_duration_f64(time.max(now - at));
            (free.saturating_sub(memory.free) as f64 * share) as u64
        });
        let reserve = growths.fold(MIN_FREE_BYTES, u64::max);
        self.0.push_back((now, memory.free));
        memory.free < reserve.min(memory.limit / MAX_RESERVE_DIVISOR)
    }
}

pub(super) fn check_interval(memory: Memory) -> Duration {
    Duration::from_millis(memory.free / MAX_BYTES_PER_MILLISECOND).clamp(MIN_INTERVAL, MAX_INTERVAL)
}

/// Picks the largest worker among those that grow, or among all if none does. After the end of a steady worker, a
/// growing one would fill its memory, too.
pub(super) fn pick_victim<T>(workers: impl Iterator<Item = (T, WorkerSize)>) -> Option<(T, WorkerSize)> {
    let running = workers.filter(|(_, size)| size.bytes > 0);
    running.max_by_key(|(_, size)| {
        (
            size.rank,
            size.bytes >= size.earlier_bytes + MIN_GROWTH_BYTES,
            size.bytes,
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the free MiB of 8 GiB at which a worker ends within 10 s. `free_at`: the free MiB after some milliseconds.
    fn free_at_kill(is_starting: bool, free_at: fn(u64) -> u64) -> Option<u64> {
        let (began, mut elapsed, mut trend) = (Instant::now(), Duration::ZERO, Trend::default());
        while elapsed.as_secs() < 10 {
            let free = free_at(elapsed.as_millis() as u64) << 20;
            let memory = Memory { limit: 8 << 30, free };
            if trend.runs_out(memory, is_starting, began + elapsed) {
                return Some(free >> 20);
            }
            elapsed += check_interval(memory);
        }
        None
    }

    #[test]
    fn the_reserve_follows_the_speed_of_growth() {
        assert_eq!(free_at_kill(false, |millis| 50 - millis / 100), Some(3));
        assert!(matches!(
            free_at_kill(false, |millis| 4000 - millis),
            Some(95..=100)
        ));
        assert!(matches!(
            free_at_kill(false, |millis| 4000 - millis * 10),
            Some(500..=1000)
        ));
    }

    #[test]
    fn a_worker_that_grows_in_bursts_ends_before_the_last_one() {
        assert_eq!(free_at_kill(false, |millis| 1010 - millis / 40 * 20), Some(50));
    }

    #[test]
    fn a_service_may_stay_near_its_limit() {
        assert_eq!(free_at_kill(false, |_| 5), None);
        assert_eq!(free_at_kill(false, |millis| 50 - millis / 10 % 2 * 20), None);
        assert_eq!(free_at_kill(true, |millis| 4000 - millis.min(3960)), None);
        assert_eq!(free_at_kill(false, |millis| 4000 - millis.min(3890)), None);
    }

    #[test]
    fn an_unused_template_ends_first_and_one_with_forks_last() {
        let mut processes = vec![
            (KillOrder::TemplateWithForks, 900),
            (KillOrder::Worker, 10),
            (KillOrder::UnusedTemplate, 1),
        ];
        while !processes.is_empty() {
            let sizes = processes.iter().map(|&(rank, mib)| {
                (
                    (rank, mib),
                    WorkerSize {
                        bytes: mib << 20,
                        earlier_bytes: 0,
                        rank,
                    },
                )
            });
            assert_eq!(pick_victim(sizes).map(|(victim, _)| victim), processes.pop());
        }
    }

    #[test]
    fn a_worker_is_charged_with_what_its_end_frees() {
        for (case, processes, inherited, earlier, expected) in [
            ("idle fork", &[(903, 5)][..], 900, 903, (5, 5)),
            ("new fork", &[(903, 5)], 900, 0, (5, 0)),
            ("leaking fork", &[(1100, 202)], 900, 1000, (202, 102)),
            ("fork that copies", &[(900, 600)], 900, 900, (600, 600)),
            ("no smaps_rollup", &[(1100, 0)], 900, 1100, (200, 200)),
            ("forked children", &[(500, 2), (500, 2)], 0, 1000, (500, 500)),
            ("spawned children", &[(50, 50), (70, 70)], 0, 120, (120, 120)),
            ("written files", &[(50, 400)], 0, 50, (50, 50)),
            ("ended", &[], 900, 903, (0, 0)),
        ] {
            let size = |&(bytes, unshared_bytes)| ProcessSize {
                bytes,
                unshared_bytes,
            };
            let processes = Vec::from_iter(processes.iter().map(size));
            let found = WorkerSize::of(&processes, inherited, earlier, KillOrder::Worker);
            assert_eq!((found.bytes, found.earlier_bytes), expected, "{case}");
        }
    }

    #[test]
    fn a_steady_worker_ends_only_if_none_grows() {
        let pick = |sizes: &[(u64, u64)]| {
            let sizes = sizes.iter().map(|(earlier, now)| WorkerSize {
                bytes: now << 20,
                earlier_bytes: earlier << 20,
                rank: KillOrder::Worker,
            });
            pick_victim(sizes.enumerate()).map(|(index, _)| index)
        };
        assert_eq!(pick(&[(900, 901), (100, 300), (0, 250)]), Some(1));
        assert_eq!(pick(&[(900, 900), (100, 101)]), Some(0));
        assert_eq!(pick(&[(900, 0)]), None);
    }
}
