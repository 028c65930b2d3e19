//! The input of the advice: the settings and the measured load of one stage.

use mosec_types::StageSpec;
use serde::Serialize;

/// Means over the last seconds. Scripts parse this as JSON, so do not remove or rename fields.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub struct StageLoad {
    /// Finished requests per second. If it is zero, there are no times.
    pub rate: f64,
    /// The sum of the next three times.
    pub latency_ms: Option<f64>,
    /// The wait for a free replica.
    pub queue_ms: Option<f64>,
    /// The wait for more requests, while a replica is free.
    pub window_ms: Option<f64>,
    pub work_ms: Option<f64>,
    /// Number of waiting requests.
    pub queue: f64,
    /// Number of requests in a batch.
    pub batch: Option<f64>,
    /// Used share of the replicas' time, or of their slots with `max_concurrency`.
    pub busy: Option<f64>,
    /// Share of the finished requests whose deadline had passed, or whose client had left.
    pub late: Option<f64>,
    /// Requests per second that ended in these ways while they waited.
    pub expired: f64,
}

impl StageLoad {
    /// Creates the load from the times that a client can see. The length of the queue follows from Little's law.
    pub(crate) fn from_times(rate: f64, queue_ms: f64, window_ms: f64, work_ms: f64) -> Self {
        Self {
            rate,
            latency_ms: Some(queue_ms + window_ms + work_ms),
            queue_ms: Some(queue_ms),
            window_ms: Some(window_ms),
            work_ms: Some(work_ms),
            queue: rate * (queue_ms + window_ms) / 1000.0,
            ..Self::default()
        }
    }
}

/// A stage under load. Values that the caller does not know are `None`.
#[derive(Debug, Clone, Copy)]
pub struct Stage<'a> {
    pub spec: &'a StageSpec,
    /// Desired number of replicas now.
    pub replicas: u32,
    pub ready: u32,
    pub load: StageLoad,
    /// CPUs that its replicas use together.
    pub cpus: Option<f64>,
    /// Unused CPUs of the hosts that would run further replicas.
    pub idle_cpus: Option<f64>,
    /// Number of further replicas that can be placed.
    pub room: Option<u32>,
    /// Whether more requests in a replica are known to make each one slower, without raising the rate.
    pub takes_turns: bool,
    /// Share of the time in which a task blocks the event loop of an async worker that has requests.
    pub blocked: Option<f64>,
    /// See [`StageSpec::ASYNC_MARK`].
    pub has_async_mark: bool,
    /// Mean number of jobs in replicas.
    pub jobs: f64,
    /// Number of requests that have waited at each moment of the period.
    pub standing: f64,
}

impl<'a> Stage<'a> {
    pub fn new(spec: &'a StageSpec, replicas: u32, load: StageLoad) -> Self {
        Self {
            spec,
            replicas,
            ready: replicas,
            load,
            cpus: None,
            idle_cpus: None,
            room: None,
            takes_turns: false,
            blocked: None,
            has_async_mark: spec.has_async_mark(),
            jobs: 0.0,
            standing: 0.0,
        }
    }

    /// Returns the number of requests that one replica can process at the same time.
    pub(super) fn slots(&self) -> u32 {
        self.spec.max_concurrency.unwrap_or(self.spec.max_batch_size)
    }

    /// Returns the mean number of requests in replicas.
    pub(super) fn running(&self) -> f64 {
        let load = &self.load;
        let together = self
            .spec
            .max_concurrency
            .map(f64::from)
            .or(load.batch)
            .unwrap_or(1.0);
        match load.busy {
            Some(busy) => busy * together * f64::from(self.ready),
            None => load.rate * load.work_ms.unwrap_or(0.0) / 1000.0,
        }
    }

    /// Returns the mean number of requests that wait although a replica is free.
    pub(super) fn collecting(&self) -> f64 {
        self.load.rate * self.load.window_ms.unwrap_or(0.0) / 1000.0
    }

    /// Returns the mean number of requests that wait for a free replica.
    pub(super) fn waiting(&self) -> f64 {
        (self.load.queue - self.collecting()).max(0.0)
    }

    /// Returns the used share of the slots. Unlike the busy share, it stays low while batches have room.
    pub(super) fn fill(&self) -> f64 {
        self.running() / self.capacity()
    }

    /// Returns the factor by which the slots have to grow so that no request waits.
    pub(super) fn demand(&self) -> f64 {
        (self.running() + self.waiting()) / self.capacity()
    }

    pub(super) fn cpus_per_replica(&self) -> Option<f64> {
        Some(self.cpus? / f64::from(self.ready.max(1)))
    }

    pub(super) fn capacity(&self) -> f64 {
        f64::from(self.slots()) * f64::from(self.ready.max(1))
    }
}
