//! Hot path. Gives each worker of a stage with `affinity` the requests that wait for it (ADR 89).

use std::sync::Arc;
use std::time::Duration;

use mosec_dispatch::affinity::Candidate;
use mosec_dispatch::queue::QueuePosition;
use mosec_shm_ring::now_micros;
use tokio::time::Instant;

use super::worker::Worker;
use super::worker::batch::QueuedRequest;
use super::{Pool, PoolState};
use mosec_failures::outliers::Access;

/// The settings of a pool whose workers have `affinity`.
#[derive(Clone, Copy)]
pub(super) struct AffinityPolicy {
    /// The time for which a slow worker keeps its keys and batches, because it may load a model.
    grace_period: Duration,
}

impl AffinityPolicy {
    /// Half of the shortest timeout leaves as much for a load elsewhere.
    pub(super) fn new(shortest_timeout: Duration) -> Self {
        Self {
            grace_period: shortest_timeout / 2,
        }
    }
}

impl Pool {
    /// Returns the time for which a slow worker keeps its batches in any case.
    pub(super) fn grace_period(&self) -> Duration {
        self.affinity.map_or(Duration::ZERO, |policy| policy.grace_period)
    }
}

impl Worker {
    /// Returns its name in the queue.
    pub(super) fn home(&self) -> u64 {
        self.replica.0.into()
    }
}

impl PoolState {
    /// Returns the workers for which requests may wait: those that are neither in quarantine nor stuck.
    fn homes(&self) -> Vec<Arc<Worker>> {
        let homes = self
            .open_workers()
            .filter(|it| it.access() == Access::Full && it.depth() > 0);
        homes.cloned().collect()
    }

    pub(super) fn push_by_affinity(
        &mut self,
        requests: impl Iterator<Item = QueuedRequest>,
        batch_size: usize,
        now: Instant,
    ) {
        let homes = self.homes();
        for queued in requests {
            let candidates = homes.iter().map(|worker| {
                let candidate = Candidate {
                    name: worker.replica.0.to_le_bytes(),
                    requests: (worker.used_places() + worker.batches_aside()) as usize,
                    capacity: worker.parallel_batches() as usize,
                };
                (worker.home(), candidate)
            });
            let home = queued
                .request
                .affinity
                .and_then(|key| self.queue.pick_home(key, candidates, batch_size));
            self.queue.push_to(home, queued, now);
        }
    }

    /// Returns the first request of the next batch, and its worker.
    pub(super) fn plan_by_affinity(
        &mut self,
        batch_size: usize,
    ) -> Option<((QueuePosition, &QueuedRequest), Arc<Worker>)> {
        let homes = self.homes();
        self.queue
            .retain_homes(|home| homes.iter().any(|it| it.home() == home));
        let queue = &self.queue;
        let mut free = Vec::from_iter(self.open_workers().filter(|it| it.has_free_place()));
        free.sort_by_key(|it| (it.access(), it.used_places(), it.batches_aside()));
        for &worker in &free {
            // An incomplete batch is not prefetched, because it can still grow.
            let accepts = worker.used_places() == 0
                || queue.len_for(worker.home()) >= batch_size && !worker.is_slow(now_micros());
            let next = match worker.access() {
                Access::Trial => queue.next(batch_size, |_| true),
                _ => queue.next_for(worker.home(), batch_size),
            };
            if accepts && let Some(next) = next {
                return Some((next, worker.clone()));
            }
        }
        let mut idle = free
            .into_iter()
            .filter(|it| it.is_unused() || it.has_connections());
        idle.find_map(|it| {
            Some((
                queue.next_to_move(it.home(), |_| true, Instant::now())?,
                it.clone(),
            ))
        })
    }
}
