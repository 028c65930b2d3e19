//! Runs an agent: its reconciler, and the tasks in the background.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mosec_dispatch::{Links, Target, TargetId};
use mosec_os::host::IdleMeter;
use mosec_provision::code;
use mosec_provision::secrets::SecretStore;
use mosec_tasks::Ticks;
use mosec_telemetry::saturating_i64;
use mosec_types::peers::Pressure;
use mosec_types::{StageKey, Topology, recent};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::agent::Agent;
use crate::host::usage::{Meter, SCHEDULE_STEP, Schedule};
use crate::pool::credit_windows::Upstream;
use crate::pool::queue::PoolTarget;
use crate::pool::rooms::Rooms;
use crate::{gpus, reconcile};

/// Interval of [`Agent::run_maintenance`].
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

impl Agent {
    /// Runs the replicas that `topology` assigns to this node until `stop`, and then drains them. `evict` ends all workers
    /// immediately.
    #[inline(never)] // compiles the future once, with the options of this crate (ADR 30)
    pub fn run(
        self,
        topology: watch::Receiver<Arc<Topology>>,
        links: Option<Links>,
        stop: CancellationToken,
        evict: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        Box::pin(self.serve(topology, links, stop, evict))
    }

    async fn serve(
        self,
        topology: watch::Receiver<Arc<Topology>>,
        links: Option<Links>,
        stop: CancellationToken,
        evict: CancellationToken,
    ) {
        let background_tasks = [
            mosec_tasks::spawn(self.clone().report_windows()),
            mosec_tasks::spawn(self.clone().run_maintenance()),
            mosec_tasks::spawn(self.clone().measure_workers()),
        ];
        let _gpu_monitor = gpus::start_monitor(self.devices.clone(), self.gpu_metrics.clone());
        let code = self.code.clone();
        let node = self.config.node.clone();
        let python = self.config.python.clone();
        let code_task = code.map(|code| {
            mosec_tasks::spawn(code::sync_with_topology(
                code,
                node,
                python,
                topology.clone(),
                stop.clone(),
            ))
        });
        let sync_secrets =
            |store: SecretStore| store.sync_with_topology(self.config.node.clone(), topology.clone());
        let secrets_task = self.secrets.clone().map(sync_secrets).map(tokio::spawn);
        let models_task = self
            .models
            .clone()
            .map(|store| mosec_tasks::spawn(store.sync_with_topology(topology.clone())));
        let containers_task = self
            .containers
            .clone()
            .map(|store| mosec_tasks::spawn(store.clean_up_regularly(topology.clone())));
        reconcile::follow_topology(self.clone(), topology, links, stop, evict).await;
        for task in background_tasks
            .into_iter()
            .chain(secrets_task)
            .chain(models_task)
            .chain(containers_task)
        {
            task.abort();
        }
        if let Some(code_task) = code_task {
            // `stop` has been cancelled, so the task ends soon.
            let _ = code_task.await;
        }
    }

    /// Reports the windows and the free places of the stages on this node to the dispatchers of this process.
    pub(crate) async fn report_windows(self) {
        let rooms = Arc::<Rooms>::default();
        let mut windows = self.windows.subscribe(Upstream::Local, None, Some(rooms.clone()));
        let mut targets: HashMap<StageKey, (TargetId, Arc<dyn Target>)> = HashMap::new();
        loop {
            let changes = tokio::select! {
                changes = windows.next() => changes,
                reports = rooms.next() => {
                    for (key, room) in reports {
                        if let Some((id, _)) = targets.get(&key) {
                            self.registry.set_room(key, *id, room);
                        }
                    }
                    continue;
                }
            };
            for (key, window) in changes {
                if let (Some(window), Some(pool)) = (window, self.pool(key)) {
                    let new_target = || (TargetId::new(), Arc::new(PoolTarget(pool)) as Arc<dyn Target>);
                    let (id, target) = targets.entry(key).or_insert_with(new_target);
                    self.registry.set_window(key, *id, target, window);
                } else if let Some((id, _)) = targets.remove(&key) {
                    self.registry.remove_target(id);
                }
            }
        }
    }

    /// Regularly removes old data, updates gauges and compares the replicas of each stage.
    async fn run_maintenance(self) {
        let mut ticks = Ticks::new(MAINTENANCE_INTERVAL);
        loop {
            ticks.next().await;
            self.remove_old_data();
            self.update_gauges();
            self.pass_on_pressure();
            self.pools().iter().for_each(|pool| pool.review_soon());
        }
    }

    /// Reports the queues of this process to the pools, because there may be no leader that does.
    fn pass_on_pressure(&self) {
        if !self.pools().iter().any(|pool| pool.has_probation()) {
            return;
        }
        for (stage, rates) in self.registry.sample_recent() {
            if let Some(pool) = self.pool(stage) {
                let mut pressure = Pressure::default();
                pressure.add(&rates);
                pool.record_pressure(pressure);
            }
        }
    }

    /// Regularly measures the resource usage of workers, for the control plane and the metrics.
    async fn measure_workers(self) {
        let mut ticks = Ticks::new(SCHEDULE_STEP);
        let mut schedule = Schedule::default();
        let mut idle = IdleMeter::default();
        let own_cpus = std::thread::available_parallelism().map_or(f64::MAX, |cpus| cpus.get() as f64);
        let mut meter = Meter::default();
        // Processes for which a warning was logged.
        let mut warned = BTreeSet::new();
        loop {
            ticks.next().await;
            if !schedule.is_due(self.active_stages()) {
                continue;
            }
            let workers = self.workers().borrow().clone();
            let groups = workers.iter().filter_map(|worker| worker.pid).collect();
            meter.containers = self
                .containers
                .as_ref()
                .map(|it| it.processes())
                .unwrap_or_default();
            let measured = mosec_tasks::spawn_blocking(move || {
                let measured = meter.measure(&groups);
                (meter, measured)
            });
            // The task only fails if there is a defect.
            let Ok((returned_meter, measured)) = measured.await else {
                return;
            };
            meter = returned_meter;
            // A container may reach its limit although the host has idle CPUs.
            let used: f64 = measured
                .values()
                .map(|one| f64::from(one.usage.cpu_percent) / 100.0)
                .sum();
            let unused = (own_cpus - used).max(0.0);
            self.idle_cpus
                .send_replace(idle.measure().map(|cpus| cpus.min(unused)));
            self.board
                .set_usage(&measured.iter().map(|(&pid, one)| (pid, one.usage)).collect());
            warned.retain(|pid| measured.contains_key(pid));
            let running = workers.iter().filter_map(|worker| {
                let pid = worker.pid?;
                let pool = self.pool(worker.stage)?;
                let stage = pool.spec.stage(worker.stage.stage)?;
                let measured = *measured.get(&pid)?;
                let used = measured.usage.memory_bytes;
                let declared = stage.needs.memory;
                if declared > 0 && used > declared && warned.insert(pid) {
                    tracing::warn!(
                        stage = %worker.stage, replica = %worker.replica, pid, used_bytes = used, declared_bytes = declared,
                        "worker uses more memory than its stage declares"
                    );
                }
                let labels = [pool.spec.name.to_string(), stage.name.clone(), worker.replica.to_string()];
                Some((labels, measured))
            });
            self.usage_metrics.set(running);
        }
    }

    /// Returns the stages with recent requests.
    fn active_stages(&self) -> BTreeSet<StageKey> {
        let mut pools = self.pools();
        pools.retain(|pool| pool.idle_for().is_none_or(|time| time < recent::PERIOD));
        pools.iter().map(|pool| pool.stage).collect()
    }

    /// Removes expired requests, old worker logs and old readings of GPUs.
    fn remove_old_data(&self) {
        let now = Instant::now();
        self.gpu_metrics.remove_stale(now.into_std());
        // The lock is released before requests fail, because their responses may start other batches.
        for pool in self.pools() {
            pool.remove_expired(now);
            pool.review_concurrency(now);
        }
        if let Some(logs) = &self.logs {
            logs.remove_expired();
        }
    }

    /// Updates the gauges that show the current state instead of counting changes.
    fn update_gauges(&self) {
        let metrics = &self.metrics;
        if let Some(logs) = &self.logs {
            metrics.output_bytes.set(saturating_i64(logs.bytes()));
        }
        for pool in self.pools() {
            pool.record_utilization(Instant::now());
        }
        let arenas = self.arena_stats();
        // The limit applies to each arena.
        let used_bytes = arenas.iter().map(|arena| arena.used_bytes).max().unwrap_or(0);
        let bytes: usize = arenas.iter().map(|arena| arena.bytes).sum();
        metrics.arena_used_bytes.set(saturating_i64(used_bytes));
        metrics.arena_bytes.set(saturating_i64(bytes));
    }
}
