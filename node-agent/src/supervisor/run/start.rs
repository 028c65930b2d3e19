//! Waits until a new process is ready.

use std::sync::Arc;
use std::time::Duration;

use mosec_shm_ring::WorkerEvent;
use mosec_types::{StartPhase, WorkerState};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::{Run, next_event};
use crate::logs::LogCapture;
use crate::pool::replicas::ReplacementPermit;
use crate::pool::worker::engine::{Address, Engine};
use crate::pool::worker::engine_activity::EngineActivity;
use crate::supervisor::engine_metrics::publish_metrics;
use crate::supervisor::exit::Exit;
use crate::supervisor::process::Process;
use crate::supervisor::progress::{self, StartReport};
use crate::supervisor::replica::Replica;
use crate::supervisor::starts::{self, StartPermit};
use crate::supervisor::template::stall;

impl Run<'_> {
    /// Waits until the worker is ready, and adds it to the pool. The permits are dropped then, or when they expire.
    ///
    /// # Errors
    ///
    /// If the process ends before that, returns how it ended.
    pub(super) async fn start(
        &mut self,
        report: StartReport<'_>,
        start_permit: StartPermit,
        mut replacement: Option<ReplacementPermit>,
    ) -> Result<(), Exit> {
        let replica = self.replica;
        let started_at = self.started_at;
        let mut start_permit = Some(start_permit);
        let max_start = replacement
            .as_ref()
            .map_or(Duration::ZERO, |permit| permit.max_start);
        let mut phase = StartPhase::Loading;
        let mut report_due = tokio::time::interval(progress::INTERVAL);
        let start_timeout = replica.stage.start_timeout.unwrap_or(Duration::MAX);
        let mut is_late = std::pin::pin!(tokio::time::sleep(start_timeout));
        let is_watched = self.process.is_fork() && replica.stage.start_timeout.is_none();
        let mut stalled = std::pin::pin!(stall::in_start(self.process.pid().filter(|_| is_watched)));
        let mut first_rank = std::pin::pin!(replica.wait_for_first_rank());
        loop {
            tokio::select! {
                exit = self.process.wait() => return Err(exit),
                () = &mut first_rank, if !replica.gets_requests() => break,
                event = next_event(&self.worker, &self.control) => match event {
                    Ok(WorkerEvent::Ready) => break,
                    Ok(WorkerEvent::EngineReady { address }) => break self.use_engine(address).await?,
                    Ok(WorkerEvent::WarmingUp) => phase = StartPhase::WarmingUp,
                    Ok(WorkerEvent::SplitsRequests) => replica.pool.expect_lists(),
                    event => self.handle_failure(event).await?,
                },
                _ = report_due.tick() => {
                    report.publish(phase, self.capture.as_ref().map(LogCapture::last_line).unwrap_or_default());
                }
                text = &mut stalled => return Err(Exit { text, ..self.kill().await }),
                () = &mut is_late => {
                    let text = format!("the worker was still {} after {start_timeout:?}: raise `start_timeout`", phase.name());
                    return Err(Exit { text, ..self.kill().await });
                }
                () = tokio::time::sleep_until(started_at + starts::MAX_PERMIT_TIME), if start_permit.is_some() => {
                    start_permit = None;
                }
                () = tokio::time::sleep_until(started_at + max_start), if replacement.is_some() => {
                    replacement = None;
                    replica.update(|status| status.state = WorkerState::Starting);
                }
                () = self.worker.ring_failed.cancelled() => return Err(self.kill_after_invalid_response().await),
                () = self.shutdown.stop.cancelled() => return Err(self.abort_start().await),
            }
        }
        self.watch_gpus(phase == StartPhase::WarmingUp).await;
        self.add_to_pool();
        Ok(())
    }

    async fn use_engine(&mut self, address: String) -> Result<(), Exit> {
        let replica = self.replica;
        self.watch_ports(&address).await;
        let is_isolated = replica.agent.config.isolation.is_some();
        let address = match Address::new(address, is_isolated.then(|| self.process.socket_dir())) {
            Ok(address) => address,
            Err(error) => {
                let text = format!("cannot use the socket of the replica: {error}");
                return Err(Exit {
                    text,
                    ..self.kill().await
                });
            }
        };
        let mut engine = Engine {
            address: Arc::new(address),
            max_concurrency: replica.stage.max_concurrency.unwrap_or(1),
            activity: None,
        };
        let tasks = replica.observe_engine(&mut engine, &self.process);
        self.tasks.extend(tasks.into_iter().flatten());
        self.worker.use_engine(engine);
        Ok(())
    }

    async fn abort_start(&mut self) -> Exit {
        // An engine may have files that its process deletes. A worker does not react while it loads a model.
        let reacts = self.replica.stage.engine.is_some() && !self.shutdown.evict.is_cancelled();
        if reacts && self.worker.channel.stop().is_ok() {
            self.wait_or_kill().await
        } else {
            self.kill().await
        }
    }

    fn add_to_pool(&mut self) {
        let replica = self.replica;
        let start_time = self.started_at.elapsed();
        self.ready_at = Some(Instant::now());
        replica.pool.record_start(start_time);
        replica.add_message(&format!("ready after {:.1}s", start_time.as_secs_f64()));
        if replica.gets_requests() {
            replica.identify(&self.worker);
            replica.pool.add_worker(self.worker.clone());
        }
        replica.update(|status| {
            status.state = WorkerState::Ready;
            status.failed_starts = 0;
        });
        tracing::info!(stage = %replica.pool.stage, name = replica.stage.name, replica = %replica.id, pid = self.process.pid(), "worker is ready");
    }
}

impl Replica {
    /// Publishes the metrics of an engine and reports its activity, until the tasks are dropped. Returns `None` for Python
    /// workers, which send their own metrics and have no health checks.
    fn observe_engine(&self, engine: &mut Engine, process: &Process) -> Option<[AbortOnDropHandle<()>; 2]> {
        self.stage.engine.as_ref()?;
        let publish = publish_metrics(
            engine.clone(),
            self.metric_labels(),
            self.agent.metrics_registry.clone(),
            process.mask.clone(),
        );
        // Only responses to clients count as activity, and not those with metrics.
        let activity = engine.activity.insert(EngineActivity::default()).clone();
        let report = activity.report(process.socket_dir().to_owned(), self.stage.timeout);
        Some([mosec_tasks::spawn(publish), mosec_tasks::spawn(report)].map(AbortOnDropHandle::new))
    }
}
