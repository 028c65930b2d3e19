//! The load of pipelines. Each report is complete in itself, so a lost one or a new leader does no harm.

use std::collections::BTreeMap;
use std::time::Duration;

use super::host::HostReport;
use super::recent::Recent;
use crate::id::{PipelineName, StageKey};
use crate::spec::RouteSpec;

/// The measurements of one gateway or agent.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct LoadReport {
    pub queues: Vec<QueueLoad>,
    /// Only from agents.
    pub pools: Vec<PoolLoad>,
    /// Only from gateways: the pipelines with `idle_timeout` that have had a request.
    pub pipelines: BTreeMap<PipelineName, PipelineUse>,
    /// Only from gateways: the version of the topology that was applied before `pipelines` were counted.
    pub topology_version: u64,
    /// `None` for processes of earlier releases.
    pub recent: Option<Recent>,
    /// Only from gateways that have `--job-store`.
    pub jobs: Option<JobReport>,
    /// `None` for processes of earlier releases.
    pub host: Option<HostReport>,
}

/// The requests that one process sends to a stage of a pipeline with `max_replicas`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct QueueLoad {
    pub stage: StageKey,
    /// Recent requests per second, including rejected ones.
    pub arrivals: f64,
    /// Recent mean of the queued requests and the batches in flight.
    pub open: f64,
    pub queued: u32,
}

/// The workers of a stage on one node.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PoolLoad {
    pub stage: StageKey,
    pub ready: u32,
    /// Seconds of a worker for each request, if it is fully used. `None` before the first batch.
    pub cost: Option<f64>,
    /// Time from the start of the latest process until it was ready.
    pub start_time: Duration,
    /// Time since the last request. `None` if there was none.
    pub idle_for: Option<Duration>,
}

/// The requests of a pipeline at one gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PipelineUse {
    /// Requests that need the replicas until their responses end.
    pub open: u32,
    /// Requests that wait for a start.
    pub held: u32,
    pub longest_wait: Duration,
    /// Time since the end of the last request. Zero if one is open or held.
    pub idle_for: Duration,
}

/// A gateway's view of its job store.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct JobReport {
    /// The ID in the store, which shows whether gateways share it. `None` until the gateway has opened the store.
    pub store: Option<String>,
    /// Why the gateway cannot use the store now. It contains no password.
    pub problem: Option<String>,
    /// False if the gateway only accepts jobs.
    pub runs_jobs: bool,
    /// Routes without unfinished jobs may be missing.
    pub backlogs: Vec<Backlog>,
}

/// The unfinished jobs of one route in the whole store, including the lines of bulk work.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backlog {
    pub pipeline: PipelineName,
    /// The result of [`RouteSpec::address`].
    pub path: String,
    /// One of the route's `models`. Empty if it has none.
    pub model: String,
    pub queued: u64,
    pub running: u64,
    /// The running ones that have failed, and run again or wait for that. A gateway reports only its own.
    pub repeating: u64,
}

impl Backlog {
    /// Returns whether these are jobs of `route`, which belongs to their pipeline.
    pub fn is_for(&self, route: &RouteSpec) -> bool {
        self.path == route.address() && (self.model.is_empty() || route.models.contains(&self.model))
    }
}
