//! The latest load reports of gateways and agents, in the leader's memory. Does not read the clock: the caller passes
//! `now`.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use mosec_types::load::{JobReport, LoadReport};
use mosec_types::recent::Recent;
use mosec_types::{NodeId, PipelineName, Revision, StageKey};

use super::jobs::Stores;

/// Three missed reports, as for the lease of a node.
const SILENT_AFTER: Duration = Duration::from_secs(3);
/// Time for which the last report of a silent process still counts, because the process may serve without the leader.
const FORGET_AFTER: Duration = Duration::from_secs(30);
/// Limits the memory for reports. A gateway that restarts has two runs for a short time.
const MAX_GATEWAY_RUNS: usize = 4096;

#[derive(Default)]
pub struct Loads {
    /// By the ID of their run.
    gateways: BTreeMap<String, (Instant, LoadReport)>,
    agents: BTreeMap<NodeId, (Instant, LoadReport)>,
}

/// The reports about one stage, added up.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StageLoad {
    pub(crate) arrivals: f64,
    pub(crate) open: f64,
    pub(crate) queued: f64,
    /// Unfinished jobs that could use the stage at the same time.
    pub(crate) jobs: u64,
    /// Workers with a known cost, and the requests per second that they can process together.
    pub(crate) workers: f64,
    pub(crate) throughput: f64,
    pub(crate) start_time: Duration,
    pub(crate) last_used: Option<Instant>,
}

impl StageLoad {
    /// Returns the seconds of an average worker for each request.
    pub(crate) fn cost(&self) -> Option<f64> {
        (self.throughput > 0.0).then(|| self.workers / self.throughput)
    }
}

/// The requests of one pipeline at all gateways.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Requests {
    pub(crate) open: u64,
    pub(crate) held: u64,
    pub(crate) queued_jobs: u64,
    /// Arrival of the oldest held request.
    pub(crate) held_since: Option<Instant>,
    pub(crate) last_used: Option<Instant>,
}

impl Loads {
    /// Records the report of a gateway, or forgets the gateway if it has none.
    pub fn record_gateway(&mut self, run: &str, report: Option<LoadReport>, now: Instant) {
        self.gateways.remove(run);
        if self.gateways.len() < MAX_GATEWAY_RUNS
            && let Some(report) = report
        {
            self.gateways.insert(run.to_owned(), (now, report));
        }
    }

    pub fn record_agent(&mut self, node: &NodeId, report: LoadReport, now: Instant) {
        if report == LoadReport::default() {
            self.agents.remove(node);
        } else {
            self.agents.insert(node.clone(), (now, report));
        }
    }

    pub(crate) fn forget_old(&mut self, now: Instant) {
        self.gateways.retain(|_, (at, _)| now < *at + FORGET_AFTER);
        self.agents.retain(|_, (at, _)| now < *at + FORGET_AFTER);
    }

    /// Returns the rates of a gateway, unless it is silent or has an earlier release.
    pub fn recent_of_gateway(&self, run: &str, now: Instant) -> Option<&Recent> {
        current_rates(self.gateways.get(run)?, now)
    }

    /// Like [`Self::recent_of_gateway`], for an agent.
    pub fn recent_of_node(&self, node: &NodeId, now: Instant) -> Option<&Recent> {
        current_rates(self.agents.get(node)?, now)
    }

    pub fn all_recent(&self, now: Instant) -> impl Iterator<Item = &Recent> {
        let reports = self.gateways.values().chain(self.agents.values());
        reports.filter_map(move |report| current_rates(report, now))
    }

    /// Returns the recent responses per second of each revision that has had any, at all gateways.
    pub(crate) fn response_rates(&self, now: Instant) -> HashMap<Revision, f64> {
        let mut rates = HashMap::new();
        for found in self.all_recent(now).flat_map(|it| &it.revisions) {
            *rates.entry(found.revision).or_default() += found.responses.requests;
        }
        rates
    }

    /// Returns `None` if this run of a gateway has no job store.
    pub(crate) fn job_report(&self, run: &str) -> Option<&JobReport> {
        self.gateways.get(run)?.1.jobs.as_ref()
    }

    /// Returns the job stores of the gateways that are not silent, and whose report is `wanted`.
    pub fn job_stores(&self, wanted: fn(&JobReport) -> bool, now: Instant) -> Stores<'_> {
        let current = self.gateways.values().filter(|(at, _)| now < *at + SILENT_AFTER);
        Stores::new(
            current.filter_map(|(at, report)| Some((*at, report.jobs.as_ref().filter(|it| wanted(it))?))),
        )
    }

    pub(crate) fn has_silent_gateway(&self, now: Instant) -> bool {
        self.gateways.values().any(|(at, _)| now >= *at + SILENT_AFTER)
    }

    pub(crate) fn has_held_requests(&self) -> bool {
        let mut pipelines = self
            .gateways
            .values()
            .flat_map(|(_, report)| report.pipelines.values());
        pipelines.any(|used| used.held > 0)
    }

    /// Returns the version of the topology that a run of a gateway had applied when it last reported.
    pub fn topology_version(&self, run: &str) -> Option<u64> {
        self.gateways.get(run).map(|(_, report)| report.topology_version)
    }

    /// Returns whether all gateways had applied this version of the topology when they last reported.
    pub(crate) fn gateways_have(&self, version: u64) -> bool {
        self.gateways
            .values()
            .all(|(_, report)| report.topology_version >= version)
    }

    pub(crate) fn requests(&self, pipeline: &PipelineName, now: Instant) -> Requests {
        let mut all = Requests::default();
        for (at, report) in self.gateways.values() {
            let Some(used) = report.pipelines.get(pipeline) else {
                continue;
            };
            all.open += u64::from(used.open);
            all.last_used = all.last_used.max(at.checked_sub(used.idle_for));
            // A silent gateway would not learn of a start.
            if used.held > 0 && now < *at + SILENT_AFTER {
                all.held += u64::from(used.held);
                let since = at.checked_sub(used.longest_wait).unwrap_or(*at);
                all.held_since = Some(all.held_since.map_or(since, |other| other.min(since)));
            }
        }
        all
    }

    pub(crate) fn by_stage(&self) -> HashMap<StageKey, StageLoad> {
        let mut stages = HashMap::<_, StageLoad>::new();
        for (at, report) in self.gateways.values().chain(self.agents.values()) {
            for queue in &report.queues {
                let stage = stages.entry(queue.stage).or_default();
                stage.arrivals += queue.arrivals;
                stage.open += queue.open;
                stage.queued += f64::from(queue.queued);
            }
            for pool in &report.pools {
                let stage = stages.entry(pool.stage).or_default();
                if let Some(cost) = pool.cost.filter(|&cost| cost > 0.0) {
                    stage.workers += f64::from(pool.ready);
                    stage.throughput += f64::from(pool.ready) / cost;
                }
                stage.start_time = stage.start_time.max(pool.start_time);
                stage.last_used = stage
                    .last_used
                    .max(pool.idle_for.and_then(|time| at.checked_sub(time)));
            }
        }
        stages
    }
}

fn current_rates((at, report): &(Instant, LoadReport), now: Instant) -> Option<&Recent> {
    if now >= *at + SILENT_AFTER {
        return None;
    }
    report.recent.as_ref()
}
