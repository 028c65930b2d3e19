//! Limits how many workers of a node start at the same time.
//!
//! While Python loads its modules, a start uses a whole processor. Hundreds of starts at the same time would slow down the
//! workers that serve requests, and this agent.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use mosec_telemetry::GaugeGuard;
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::pool::Pool;

/// Maximum time for which a start keeps its permit. Most modules are loaded by then. Loading a large model takes longer, but
/// needs little processor time.
pub(crate) const MAX_PERMIT_TIME: Duration = Duration::from_secs(5);

/// Waiting time after which each worker has priority. Before that, only workers of stages without a ready worker have
/// it. Without this limit, workers that fail at each start could delay the others forever.
const PRIORITY_WAIT: Duration = Duration::from_secs(30);

/// Permits the starts of a node. Clones share the limit.
#[derive(Clone)]
pub(crate) struct StartLimiter(Arc<StartsState>);

struct StartsState {
    queue: Mutex<StartQueue>,
    waiting: IntGauge,
}

struct StartQueue {
    /// Number of permits that are available.
    free: usize,
    waiting: VecDeque<WaitingStart>,
}

struct WaitingStart {
    pool: Arc<Pool>,
    since: Instant,
    permit: oneshot::Sender<StartPermit>,
}

/// Permission to start one worker. Dropping it allows the next one to start.
pub(crate) struct StartPermit(StartLimiter);

impl StartLimiter {
    /// `limit`: maximum number of workers that start at the same time. `waiting`: counts the others.
    pub(crate) fn new(limit: usize, waiting: IntGauge) -> Self {
        let queue = StartQueue {
            free: limit.max(1),
            waiting: VecDeque::new(),
        };
        Self(Arc::new(StartsState {
            queue: Mutex::new(queue),
            waiting,
        }))
    }

    /// Waits until a worker of `pool` may start.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn acquire(&self, pool: &Arc<Pool>) -> StartPermit {
        let permit = {
            let mut queue = self.0.queue.lock();
            if queue.free > 0 {
                queue.free -= 1;
                return StartPermit(self.clone());
            }
            let (sender, permit) = oneshot::channel();
            queue.waiting.push_back(WaitingStart {
                pool: pool.clone(),
                since: Instant::now(),
                permit: sender,
            });
            permit
        };
        let _waiting = GaugeGuard::new(&self.0.waiting);
        match permit.await {
            Ok(permit) => permit,
            // This does not happen, because the queue keeps the sender until this function no longer waits.
            Err(_) => std::future::pending().await,
        }
    }
}

impl Drop for StartPermit {
    fn drop(&mut self) {
        let next = {
            let mut queue = self.0.0.queue.lock();
            queue.waiting.retain(|waiting| !waiting.permit.is_closed());
            let now = Instant::now();
            let has_priority = |waiting: &WaitingStart| {
                now.saturating_duration_since(waiting.since) >= PRIORITY_WAIT || !waiting.pool.has_ready()
            };
            let index = select_next(queue.waiting.iter().map(has_priority));
            let next = index.and_then(|index| queue.waiting.remove(index));
            queue.free += usize::from(next.is_none());
            next
        };
        if let Some(next) = next {
            // If this worker has just stopped waiting, the permit is dropped, and the next worker gets it.
            let _ = next.permit.send(StartPermit(self.0.clone()));
        }
    }
}

/// Returns the index of the next worker to start: the first one with priority, or else the first one.
///
/// `has_priority`: whether each waiting worker has priority, oldest first.
fn select_next(mut has_priority: impl ExactSizeIterator<Item = bool>) -> Option<usize> {
    let is_empty = has_priority.len() == 0;
    has_priority
        .position(|has_priority| has_priority)
        .or((!is_empty).then_some(0))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::tests::TestNode;

    #[test]
    fn the_oldest_worker_with_priority_starts_next() {
        for (has_priority, expected) in [
            (vec![], None),
            (vec![false, false], Some(0)),
            (vec![false, true, true], Some(1)),
        ] {
            assert_eq!(
                select_next(has_priority.iter().copied()),
                expected,
                "{has_priority:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn workers_that_cannot_start_do_not_delay_others_forever() {
        let node = TestNode::new();
        let (serving, failing) = (node.pool(1, 0), node.pool(1, 1));
        let worker = node.add_worker(&serving);
        let limiter = StartLimiter::new(1, IntGauge::new("waiting", "waiting").unwrap());
        let first = limiter.acquire(&failing).await;
        let mut additional = Box::pin(limiter.acquire(&serving));
        assert!((&mut additional).now_or_never().is_none());
        tokio::time::advance(PRIORITY_WAIT).await;
        let mut again = Box::pin(limiter.acquire(&failing));
        assert!((&mut again).now_or_never().is_none());
        drop(first);
        drop(additional.now_or_never().expect("it has waited long enough"));
        worker.kill();
    }

    #[tokio::test]
    async fn a_worker_starts_when_another_one_releases_its_permit() {
        let node = TestNode::new();
        let (serving, down) = (node.pool(1, 0), node.pool(1, 1));
        let worker = node.add_worker(&serving);
        let waiting = IntGauge::new("waiting", "waiting").unwrap();
        let limiter = StartLimiter::new(1, waiting.clone());
        let first = limiter.acquire(&serving).await;
        let mut cancelled = Box::pin(limiter.acquire(&down));
        let mut second = Box::pin(limiter.acquire(&serving));
        let mut urgent = Box::pin(limiter.acquire(&down));
        for start in [&mut cancelled, &mut second, &mut urgent] {
            assert!(start.now_or_never().is_none());
        }
        assert_eq!(waiting.get(), 3);
        drop(cancelled);
        drop(first);
        assert!((&mut second).now_or_never().is_none());
        drop(urgent.now_or_never().expect("its stage has no ready worker"));
        drop(second.now_or_never().expect("it is the only one"));
        assert_eq!(waiting.get(), 0);
        drop(
            limiter
                .acquire(&serving)
                .now_or_never()
                .expect("no other worker is starting"),
        );
        worker.kill();
    }
}
