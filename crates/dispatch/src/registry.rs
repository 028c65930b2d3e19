//! The dispatchers of a process by stage, and the windows that targets have reported.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mosec_link::{Room, Window};
use mosec_types::load::QueueLoad;
use mosec_types::recent::StageWork;
use mosec_types::{ErrorCode, NodeId, StageKey};
use parking_lot::RwLock;
use rustc_hash::FxHashMap;
use tokio::time::Instant;

use crate::dispatcher::Dispatcher;
use crate::dispatcher::config::StageConfig;
use crate::dispatcher::sessions::SessionTarget;
use crate::metrics::DispatchMetrics;
use crate::metrics::stage::BatchMetrics;
use crate::policy::credit::STARTING;
use crate::policy::targets::TargetId;
use crate::request::pin;
use crate::target::Target;

/// A dispatcher that is no longer needed is removed at the latest after the maximum duration of a request plus this
/// time, which is for responses in transit.
const RETIRE_MARGIN: Duration = Duration::from_secs(5);
const RETIRE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Connects dispatchers with the targets of their stage. Clones share the same dispatchers and windows.
///
/// Nodes may report the window of a stage before or after its dispatcher is created.
#[derive(Clone)]
pub struct Registry {
    inner: Arc<RwLock<RegistryState>>,
    metrics: DispatchMetrics,
    /// The directory in which links receive large results. If `None`, these stay in memory.
    pub spool_dir: Option<Arc<Path>>,
}

#[derive(Default)]
struct RegistryState {
    dispatchers: FxHashMap<StageKey, Arc<Dispatcher>>,
    windows: HashMap<StageKey, HashMap<TargetId, TargetWindow>>,
    /// The newest open link to each node, by the [`pin::short_hash`] of its name.
    links: HashMap<u32, SessionTarget>,
    /// Dispatchers that are no longer needed, each with the time at which it is removed even if it has requests.
    retiring: HashMap<StageKey, Instant>,
    /// Whether a task waits until the retiring dispatchers have finished.
    has_task: bool,
}

type TargetWindow = (Arc<dyn Target>, Window);

impl Registry {
    pub fn new(metrics: DispatchMetrics) -> Self {
        Self {
            inner: Arc::default(),
            spool_dir: None,
            metrics,
        }
    }

    /// Returns a node to which this process cannot connect, if it has no link at all.
    pub fn cut_off_from(&self) -> Option<NodeId> {
        let outages = &self.metrics().outages;
        let unreachable = outages.list(1).pop()?;
        outages.linked().borrow().is_empty().then_some(unreachable.node)
    }

    pub(crate) fn metrics(&self) -> &DispatchMetrics {
        &self.metrics
    }

    /// Returns the metrics for the batches that a node forms of parts.
    pub fn batch_metrics(&self, pipeline: &str, stage: &str) -> BatchMetrics {
        self.metrics.stages.batches(&[pipeline, stage])
    }

    pub fn dispatcher(&self, stage: StageKey) -> Option<Arc<Dispatcher>> {
        self.inner.read().dispatchers.get(&stage).cloned()
    }

    /// Returns the dispatcher of a stage. Creates it if there is none, and keeps it if it was about to be removed.
    pub fn ensure(&self, config: StageConfig) -> Arc<Dispatcher> {
        let mut inner = self.inner.write();
        let key = config.key;
        inner.retiring.remove(&key);
        if let Some(dispatcher) = inner.dispatchers.get(&key) {
            dispatcher.reinstate();
            return dispatcher.clone();
        }
        let dispatcher = Dispatcher::new(config, &self.metrics);
        for (&id, (target, window)) in inner.windows.get(&key).into_iter().flatten() {
            dispatcher.set_target(id, target, *window);
        }
        inner.dispatchers.insert(key, dispatcher.clone());
        dispatcher
    }

    /// Removes the dispatchers for which `keep` returns false, each as soon as it has no requests. If a later call keeps such a
    /// dispatcher, it stays.
    pub fn retire(&self, keep: impl Fn(StageKey) -> bool) {
        let now = Instant::now();
        let mut inner = self.inner.write();
        let inner = &mut *inner;
        inner.retiring.retain(|&key, _| !keep(key));
        for (&key, dispatcher) in inner.dispatchers.iter().filter(|&(&key, _)| !keep(key)) {
            let end = now + dispatcher.config().longest + RETIRE_MARGIN;
            inner.retiring.entry(key).or_insert(end);
        }
        if !inner.retiring.is_empty() && !inner.has_task {
            inner.has_task = true;
            let registry = self.clone();
            tokio::spawn(async move {
                while registry.remove_retired() {
                    tokio::time::sleep(RETIRE_CHECK_INTERVAL).await;
                }
            });
        }
    }

    /// Returns the queued requests of a stage to their senders, because another revision has replaced it.
    pub fn migrate_queued(&self, stage: StageKey) {
        // The lock is released first, because the senders look up the dispatcher of the other revision.
        if let Some(dispatcher) = self.dispatcher(stage) {
            dispatcher.migrate_queued();
        }
    }

    /// Removes the retiring dispatchers that have finished. Returns whether there are others.
    fn remove_retired(&self) -> bool {
        let now = Instant::now();
        let (removed, has_others) = {
            let inner = &mut *self.inner.write();
            let is_finished = |key: &StageKey, dispatcher: &mut Arc<Dispatcher>| {
                let end = inner.retiring.get(key);
                end.is_some_and(|&end| now >= end || !dispatcher.has_requests())
            };
            let removed: Vec<_> = inner.dispatchers.extract_if(is_finished).collect();
            for (key, _) in &removed {
                inner.retiring.remove(key);
            }
            inner.has_task = !inner.retiring.is_empty();
            (removed, inner.has_task)
        };
        for (_, dispatcher) in removed {
            dispatcher.close(ErrorCode::Draining);
        }
        has_others
    }

    /// Records the window of a target for one stage.
    pub fn set_window(&self, stage: StageKey, id: TargetId, target: &Arc<dyn Target>, window: Window) {
        let dispatcher = {
            let mut inner = self.inner.write();
            let windows = inner.windows.entry(stage).or_default();
            if window == Window::default() {
                windows.remove(&id);
            } else {
                windows.insert(id, (target.clone(), window));
            }
            inner.dispatchers.get(&stage).cloned()
        };
        if let Some(dispatcher) = dispatcher {
            dispatcher.set_target(id, target, window);
        }
    }

    pub(crate) fn add_link(&self, id: TargetId, link: Arc<dyn Target>) {
        self.inner
            .write()
            .links
            .insert(pin::short_hash(link.name()), (id, link));
    }

    /// Returns the link to the node of a session, or the workers of `stage` if they are in this process.
    pub fn session_target(&self, stage: StageKey, node: u32) -> Option<SessionTarget> {
        let inner = self.inner.read();
        inner.links.get(&node).cloned().or_else(|| {
            let mut targets = inner.windows.get(&stage)?.iter();
            targets.find_map(|(&id, (target, _))| target.name().is_empty().then(|| (id, target.clone())))
        })
    }

    /// Records that a replica of the stage is idle at a target.
    pub(crate) fn report_idle(&self, stage: StageKey, id: TargetId) {
        if let Some(dispatcher) = self.dispatcher(stage) {
            dispatcher.report_idle(id);
        }
    }

    /// Records the free places that a target has reported for a stage.
    pub fn set_room(&self, stage: StageKey, id: TargetId, room: Room) {
        if let Some(dispatcher) = self.dispatcher(stage) {
            dispatcher.set_room(id, room);
        }
    }

    /// Returns the maximum time from the arrival of a request to the end of its response, for all stages.
    pub fn longest_request(&self) -> Duration {
        let inner = self.inner.read();
        let timeouts = inner
            .dispatchers
            .values()
            .map(|dispatcher| dispatcher.config().longest);
        timeouts.max().unwrap_or_default()
    }

    /// Returns the load of the stages with `max_replicas`. Call this about once per second, because it takes the samples.
    pub fn sample_loads(&self) -> Vec<QueueLoad> {
        let inner = self.inner.read();
        let now = Instant::now();
        inner
            .dispatchers
            .values()
            .filter_map(|dispatcher| dispatcher.sample_load(now))
            .collect()
    }

    /// Returns the recent waits of all stages that are not idle. It takes samples, like [`Self::sample_loads`].
    pub fn sample_recent(&self) -> Vec<(StageKey, StageWork)> {
        let inner = self.inner.read();
        let now = Instant::now();
        let dispatchers = inner.dispatchers.iter();
        dispatchers
            .filter_map(|(&key, it)| Some((key, it.sample_recent(now)?)))
            .collect()
    }

    /// Returns whether the target has batches, or may receive requests that are already queued.
    pub(crate) fn is_busy(&self, id: TargetId) -> bool {
        self.inner
            .read()
            .dispatchers
            .values()
            .any(|dispatcher| dispatcher.is_busy_with(id))
    }

    /// Takes all credits from a target. Its replicas still count as ready, so requests wait for them. Returns its previous
    /// windows, with which [`set_window`](Self::set_window) resumes it.
    pub(crate) fn suspend(&self, id: TargetId, target: &Arc<dyn Target>) -> Vec<(StageKey, Window)> {
        let windows: Vec<_> = {
            let inner = self.inner.read();
            let stages = inner.windows.iter();
            stages
                .filter_map(|(&stage, windows)| Some((stage, windows.get(&id)?.1)))
                .collect()
        };
        for &(stage, window) in windows.iter().filter(|(_, window)| *window != STARTING) {
            self.set_window(stage, id, target, Window { limit: 0, ..window });
        }
        windows
    }

    /// Sends no further batches to a target. It finishes those that it has.
    pub(crate) fn close_windows(&self, id: TargetId) {
        for dispatcher in self.forget_windows(id) {
            dispatcher.close_window(id);
        }
    }

    /// Removes a target from all dispatchers.
    pub fn remove_target(&self, id: TargetId) {
        for dispatcher in self.forget_windows(id) {
            dispatcher.remove_target(id);
        }
    }

    /// Removes the windows of a target, and returns all dispatchers.
    fn forget_windows(&self, id: TargetId) -> Vec<Arc<Dispatcher>> {
        let mut inner = self.inner.write();
        inner.links.retain(|_, (other, _)| *other != id);
        inner.windows.retain(|_, windows| {
            windows.remove(&id);
            !windows.is_empty()
        });
        inner.dispatchers.values().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use tokio::runtime::Handle;
    use tokio::sync::oneshot;

    use super::*;
    use crate::dispatcher::tests::{DEADLINE, GRACE, KEY, Kept, echo, request, spec, window};
    use crate::request::{FailureCause, Outcome, Request};

    struct Bench {
        registry: Registry,
        config: StageConfig,
        kept: Arc<Kept>,
        outcome: Option<oneshot::Receiver<Outcome>>,
    }

    impl Bench {
        /// Creates a registry with one dispatcher, which has one batch in flight.
        fn busy(timeout: Duration) -> Self {
            let metrics = DispatchMetrics::new(&mosec_telemetry::MetricsRegistry::default()).unwrap();
            let mut config = StageConfig::of(&spec(1, &[], &[&[0]]), KEY, GRACE).unwrap();
            config.longest = timeout;
            let mut bench = Self {
                registry: Registry::new(metrics),
                config,
                kept: Arc::default(),
                outcome: None,
            };
            let dispatcher = bench.registry.ensure(bench.config.clone());
            let target: Arc<dyn Target> = bench.kept.clone();
            bench.registry.set_window(KEY, TargetId(0), &target, window(1, 1));
            let (responder, outcome) = oneshot::channel();
            bench.outcome = Some(outcome);
            dispatcher.submit(Request {
                deadline: Instant::now() + timeout,
                ..request(1, responder)
            });
            bench
        }

        fn has_dispatcher(&self) -> bool {
            self.registry.dispatcher(KEY).is_some()
        }

        fn respond(&self) {
            self.kept.take().into_iter().for_each(echo);
        }
    }

    async fn wait_for_checks() {
        tokio::time::sleep(RETIRE_CHECK_INTERVAL * 2).await;
    }

    #[tokio::test(start_paused = true)]
    async fn one_task_waits_for_a_dispatcher_even_if_it_is_retired_repeatedly() {
        let bench = Bench::busy(DEADLINE);
        let before = Handle::current().metrics().num_alive_tasks();
        for _ in 0..10 {
            bench.registry.retire(|_| false);
        }
        assert_eq!(Handle::current().metrics().num_alive_tasks(), before + 1);
        wait_for_checks().await;
        assert!(bench.has_dispatcher(), "a batch is in flight");
        bench.respond();
        wait_for_checks().await;
        assert!(!bench.has_dispatcher());
    }

    #[tokio::test(start_paused = true)]
    async fn a_retired_dispatcher_is_removed_after_the_longest_request_of_its_pipeline() {
        let timeout = Duration::from_secs(600);
        let bench = Bench::busy(timeout);
        bench.registry.retire(|_| false);
        tokio::time::sleep(timeout - Duration::from_secs(1)).await;
        assert!(bench.has_dispatcher());
        // It is removed even if the batch has no response.
        tokio::time::sleep(Duration::from_secs(1) + RETIRE_MARGIN + RETIRE_CHECK_INTERVAL).await;
        assert!(!bench.has_dispatcher());
        bench.respond();
    }

    #[tokio::test(start_paused = true)]
    async fn a_retired_dispatcher_retries_requests_that_fail_at_later_stages() {
        let bench = Bench::busy(DEADLINE);
        // The stage has finished the batch, but later stages on other nodes still have the requests.
        let batch = bench.kept.take().pop().unwrap();
        batch.owner.return_credit();
        bench.registry.retire(|_| false);
        wait_for_checks().await;
        assert!(bench.has_dispatcher(), "the requests may return");
        batch.owner.return_requests(batch.requests, FailureCause::Link);
        drop(batch.owner);
        assert_eq!(bench.kept.sizes().len(), 1, "the requests are sent again");
        bench.respond();
        wait_for_checks().await;
        assert!(!bench.has_dispatcher());
    }

    #[tokio::test(start_paused = true)]
    async fn a_retired_dispatcher_stays_if_it_is_needed_again() {
        for again in [
            (|bench: &Bench| bench.registry.retire(|_| true)) as fn(&Bench),
            |bench| drop(bench.registry.ensure(bench.config.clone())),
        ] {
            let bench = Bench::busy(DEADLINE);
            bench.registry.retire(|_| false);
            again(&bench);
            bench.respond();
            wait_for_checks().await;
            assert!(bench.has_dispatcher());
            bench.registry.retire(|_| false);
            wait_for_checks().await;
            assert!(!bench.has_dispatcher());
        }
    }
}
