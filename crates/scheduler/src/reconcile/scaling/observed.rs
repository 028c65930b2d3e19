//! The leader's observations of one serving revision that scales.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use mosec_types::topology::{Activity, Deployment, Node};
use mosec_types::{Incarnation, NodeId, StageKey};

use super::demand::with_held_back;
use super::size::{StageSize, is_fully_used};
use crate::planner::occupied::SLOW_STOP;
use crate::reports::jobs::Stores;
use crate::reports::load::{Requests, StageLoad};

/// Minimum time between two changes of the size, and between two searches for free resources.
const RESIZE_INTERVAL: Duration = Duration::from_secs(5);

/// Time for which a client that has given up is expected to try again. The clients of OpenAI and Anthropic pause for up to 8 s.
const RETRY_TIME: Duration = Duration::from_secs(15);
/// Time without requests after which a pipeline gives way first. It covers the pauses of a program between its calls.
const IDLE_AFTER: Duration = Duration::from_secs(5);
/// Time in which a response loses 63 % of its weight. It spans a few turns of models that start quickly.
const RESPONSE_MEMORY: Duration = Duration::from_secs(60);

/// Clients whose requests were held, and who have not been served yet.
#[derive(Clone, Copy)]
pub(super) struct Demand {
    pub(super) since: Instant,
    last_held: Instant,
    /// Start of the last activity in which no request could pass.
    closed_at: Instant,
}

pub(super) struct Observed {
    pub(super) activity: Activity,
    /// Time and version of the state at which this leader first saw the activity.
    pub(super) since: Instant,
    pub(super) version: u64,
    pub(super) requests: Requests,
    pub(super) last_used: Instant,
    /// The responses of about the last [`RESPONSE_MEMORY`].
    recent_responses: f64,
    /// When the number of open requests last fell.
    pub(super) last_progress: Instant,
    pub(super) demand: Option<Demand>,
    /// The nodes on which it had failed before its current start.
    pub(super) failed_nodes: BTreeSet<NodeId>,
    /// Whether a start has failed since it last served.
    pub(super) has_failed: bool,
    /// The agents at the time of the failure, while it is [`Activity::Failed`].
    pub(super) agents_at_failure: Option<BTreeMap<NodeId, Incarnation>>,
    /// When it first served after its last stop.
    pub(super) turn_began: Option<Instant>,
    /// Why the stopped revision would get no place, and the version of the state for which this was checked.
    pub(super) lack_of_room: (Option<String>, u64),
    /// Duration of the latest start of the slowest stage. Zero if this leader does not know it.
    pub(super) start_time: Duration,
    pub(super) stages: Vec<StageSize>,
    replicas: Vec<u32>,
    pub(super) next_resize: Instant,
    /// Why the last attempt to grow has failed.
    pub(super) obstacle: Option<String>,
}

impl Observed {
    pub(super) fn new(deployment: &Deployment, version: u64, now: Instant) -> Self {
        let counts = deployment.replica_counts().into_iter();
        Self {
            activity: deployment.activity,
            since: now,
            version,
            requests: Requests::default(),
            last_used: now,
            recent_responses: 0.0,
            last_progress: now,
            demand: None,
            failed_nodes: BTreeSet::new(),
            has_failed: false,
            agents_at_failure: None,
            turn_began: None,
            lack_of_room: (None, 0),
            start_time: Duration::ZERO,
            stages: counts.map(|count| StageSize::new(count, now)).collect(),
            replicas: deployment.replicas.clone(),
            next_resize: now,
            obstacle: None,
        }
    }

    pub(super) fn observe(
        &mut self,
        deployment: &Deployment,
        version: u64,
        requests: Requests,
        now: Instant,
    ) {
        if self.activity != deployment.activity {
            // A long stop that is called off has cost its clients as much as a start.
            let has_paused =
                self.activity == Activity::Stopping && self.age(now) > self.start_time.max(SLOW_STOP);
            let keeps_turn = deployment.activity.has_replicas() && !has_paused;
            *self = Self {
                start_time: self.start_time,
                demand: self.demand,
                recent_responses: self.recent_responses,
                has_failed: self.has_failed && deployment.activity.awaits_start(),
                failed_nodes: std::mem::take(&mut self.failed_nodes),
                turn_began: if keeps_turn { self.turn_began } else { None },
                ..Self::new(deployment, version, now)
            };
        }
        if self.replicas != deployment.replicas {
            self.replicas.clone_from(&deployment.replicas);
            self.delay_resize(now);
        }
        if self.activity.is_active() {
            self.turn_began.get_or_insert(now);
        }
        if requests.open < self.requests.open {
            self.last_progress = now;
        }
        self.requests = requests;
        self.demand = self.next_demand(now);
        self.record_use(if self.has_requests() {
            Some(now)
        } else {
            requests.last_used
        });
    }

    pub(super) fn observe_failure(&mut self, nodes: &BTreeMap<NodeId, Node>) {
        let agents = || nodes.values().map(|it| (it.id.clone(), it.incarnation)).collect();
        self.agents_at_failure.get_or_insert_with(agents);
        self.has_failed = true;
    }

    fn next_demand(&self, now: Instant) -> Option<Demand> {
        let Requests {
            open,
            held,
            held_since,
            queued_jobs: _,
            last_used,
        } = self.requests;
        let known = self.demand.filter(|it| now < it.last_held + RETRY_TIME);
        if self.activity.is_active() {
            // A report with held requests is from before the start, so their clients may have left.
            return known.filter(|it| open == 0 && (held > 0 || last_used <= Some(it.closed_at)));
        }
        Some(Demand {
            since: known.map(|it| it.since).or(held_since)?,
            last_held: if held > 0 { now } else { known?.last_held },
            closed_at: self.since,
        })
    }

    pub(super) fn observe_load(
        &mut self,
        deployment: &Deployment,
        loads: &HashMap<StageKey, StageLoad>,
        stores: &Stores<'_>,
        now: Instant,
    ) {
        let revision = deployment.revision;
        let mut start_time = Duration::ZERO;
        let load_of = |stage| {
            loads
                .get(&StageKey { revision, stage })
                .copied()
                .unwrap_or_default()
        };
        for (stage, spec) in deployment.stages() {
            let mut load = load_of(stage);
            let current = deployment.replica_count(stage);
            if is_fully_used(spec, &load, current) {
                load = with_held_back(&deployment.spec, stage, load_of);
            }
            load.jobs = stores.jobs_for(&deployment.spec, stage);
            self.stages[usize::from(stage.0)].observe(spec, load, current, now);
            // Workers may get requests from a gateway that cannot reach the leader.
            self.record_use(load.last_used);
            start_time = start_time.max(load.start_time);
        }
        if !start_time.is_zero() {
            self.start_time = start_time;
        }
    }

    /// Records that the revision has given `rate` responses per second for this time.
    pub(super) fn observe_responses(&mut self, rate: f64, time: Duration) {
        // Clients that wait for a start cannot send their next requests.
        if self.demand.is_none() {
            self.recent_responses *= (-time.div_duration_f64(RESPONSE_MEMORY)).exp();
        }
        self.recent_responses += rate * time.as_secs_f64();
    }

    /// Returns the number of recent and unfinished requests. It predicts how many requests a stop would delay.
    pub(super) fn recent_requests(&self) -> u64 {
        let unfinished = self.requests.open + self.requests.held + self.requests.queued_jobs;
        unfinished.saturating_add(self.recent_responses.round() as u64)
    }

    fn record_use(&mut self, at: Option<Instant>) {
        self.last_used = at.map_or(self.last_used, |at| at.max(self.last_used));
    }

    pub(super) fn has_requests(&self) -> bool {
        self.requests.open + self.requests.held + self.requests.queued_jobs > 0 || self.demand.is_some()
    }

    pub(super) fn is_idle(&self, now: Instant) -> bool {
        self.idle_for(now) >= IDLE_AFTER
    }

    pub(super) fn idle_for(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.last_used)
    }

    /// Returns the time in the current activity.
    pub(super) fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.since)
    }

    pub(super) fn delay_resize(&mut self, now: Instant) {
        self.next_resize = now + RESIZE_INTERVAL;
    }
}
