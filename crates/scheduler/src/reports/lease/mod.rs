//! Leases of nodes, in the leader's memory. Does not read the clock: the caller passes `now`.

use std::cell::LazyCell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mosec_types::feature::Features;
use mosec_types::topology::{Node, NodeHealth};
use mosec_types::worker::TemplateStatus;
use mosec_types::{Incarnation, NodeId, Revision, StageKey, WorkerState, WorkerStatus};

use super::links::LinkReports;
use crate::planner::failures::{self, MAX_FAILED_STARTS, StartFailures};
use crate::planner::occupied::{Occupied, SLOW_STOP};
use crate::state::format::SECOND;
use crate::state::{Command, Model};

/// How long a node without replicas stays in the state after it went down. Until then, `mosectl status` lists
/// the node, and the node keeps its draining flag if it returns.
const FORGET_AFTER: Duration = Duration::from_secs(24 * 60 * 60);

/// The same time for a node whose agent would have removed it at a shutdown. Such hosts rarely return, but this time lets
/// alerts report the failure.
const FORGET_TEMPORARY_AFTER: Duration = Duration::from_secs(5 * 60);

/// Timeouts for nodes that stop sending heartbeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseTiming {
    /// Time without heartbeats after which a node is suspect. The default is three missed heartbeats.
    pub suspect_after: Duration,
    /// Additional time after which the node is down and its replicas move to other nodes.
    pub down_after: Duration,
    /// Additional time that a new leader grants to every known node, so that nodes can find the new leader.
    pub takeover_grace: Duration,
}

impl Default for LeaseTiming {
    fn default() -> Self {
        Self {
            suspect_after: Duration::from_secs(3),
            down_after: Duration::from_secs(30),
            takeover_grace: Duration::from_secs(3),
        }
    }
}

/// A node's lease.
#[derive(Debug, Clone)]
pub struct Lease {
    pub incarnation: Incarnation,
    /// Time of the last heartbeat received by this leader.
    pub last_heartbeat: Option<Instant>,
    /// Start of the lease, used until the first heartbeat arrives.
    granted: Instant,
    pub workers: Vec<WorkerStatus>,
    /// Default until the first heartbeat.
    pub settings: AgentSettings,
    /// Time of the last failed start on this node, by revision.
    failures: BTreeMap<Revision, Instant>,
    /// When each GPU appeared in [`AgentSettings::stopping_gpus`].
    stopping_since: BTreeMap<u32, Instant>,
}

/// The settings of an agent that its heartbeats contain.
#[derive(Debug, Clone, Default)]
pub struct AgentSettings {
    /// Features of this build that the agent does not have.
    pub missing_features: Features,
    /// Address of its metrics, as `host:port`.
    pub metrics_address: Option<String>,
    pub leaves_on_stop: bool,
    /// Results for the stages that it was asked to prepare. `None` if its build cannot do that.
    pub prepared: Option<BTreeMap<StageKey, Result<(), String>>>,
    /// The progress of preparations without a result.
    pub downloads: BTreeMap<StageKey, String>,
    /// The hundredths of each GPU that stopping replicas still use.
    pub stopping_gpus: BTreeMap<u32, u32>,
    pub has_full_disk: bool,
    /// Only passed on to clients.
    pub templates: Vec<TemplateStatus>,
}

impl Lease {
    fn new(incarnation: Incarnation, granted: Instant) -> Self {
        Self {
            incarnation,
            last_heartbeat: None,
            granted,
            workers: Vec::new(),
            settings: AgentSettings::default(),
            failures: BTreeMap::new(),
            stopping_since: BTreeMap::new(),
        }
    }

    fn occupied(&self, now: Instant) -> Option<Occupied> {
        let mut shares = self.settings.stopping_gpus.clone();
        shares.retain(|gpu, _| {
            self.stopping_since
                .get(gpu)
                .is_some_and(|&since| now >= since + SLOW_STOP)
        });
        let started = self.workers.iter().filter(|it| it.state != WorkerState::Draining);
        (!shares.is_empty()).then(|| Occupied {
            shares,
            started: started.map(|it| (it.stage, it.replica)).collect(),
        })
    }

    fn time_since_heartbeat(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.last_heartbeat.unwrap_or(self.granted))
    }
}

/// Reason for rejecting a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseError {
    NotRegistered,
    Stale,
}

/// The state of the agent that holds a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Liveness {
    Running,
    Stopped,
    /// Its next heartbeat, or the end of its lease, decides.
    Unknown,
}

/// The leases of all nodes, kept by one leader.
#[derive(Debug)]
pub struct Leases {
    timing: LeaseTiming,
    leases: BTreeMap<NodeId, Lease>,
    pub links: LinkReports,
}

impl Leases {
    /// Grants every known node a full lease and the additional time for a new leader.
    pub fn take_over(timing: LeaseTiming, nodes: &BTreeMap<NodeId, Node>, now: Instant) -> Self {
        let mut this = Self {
            timing,
            leases: BTreeMap::new(),
            links: LinkReports::default(),
        };
        this.observe(nodes, now + timing.takeover_grace);
        this
    }

    pub fn len(&self) -> usize {
        self.leases.len()
    }

    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Returns the lease of a node, if the lease belongs to the current incarnation of the node.
    pub fn get(&self, node: &Node) -> Option<&Lease> {
        self.leases
            .get(&node.id)
            .filter(|lease| lease.incarnation == node.incarnation)
    }

    /// Returns the workers that a node reported. Returns `None` if the report is too old.
    pub fn fresh_workers(&self, node: &Node, now: Instant) -> Option<&[WorkerStatus]> {
        self.get(node)
            .filter(|lease| self.is_fresh(lease, now))
            .map(|lease| lease.workers.as_slice())
    }

    /// Renews a lease after a heartbeat. Returns whether the heartbeat contains changes. `node` is the sender
    /// as registered in the state.
    ///
    /// # Errors
    /// Returns an error if the node is not registered, or if a newer incarnation of the node is registered.
    pub fn renew(
        &mut self,
        node: Option<&Node>,
        incarnation: Incarnation,
        workers: Vec<WorkerStatus>,
        now: Instant,
    ) -> Result<bool, LeaseError> {
        let Some(node) = node else {
            return Err(LeaseError::NotRegistered);
        };
        match incarnation.cmp(&node.incarnation) {
            std::cmp::Ordering::Less => return Err(LeaseError::Stale),
            std::cmp::Ordering::Greater => return Err(LeaseError::NotRegistered),
            std::cmp::Ordering::Equal => {}
        }
        let is_same = |lease: &Lease| {
            let known = &lease.workers;
            known.len() == workers.len()
                && known
                    .iter()
                    .zip(&workers)
                    .all(|(known, now)| known.equals_except_usage(now))
        };
        let mut has_changed = node.health != NodeHealth::Up;
        let lease = match self.leases.entry(node.id.clone()) {
            Entry::Occupied(known) if known.get().incarnation == incarnation => known.into_mut(),
            entry => {
                has_changed = true;
                let new = || Lease::new(incarnation, now);
                entry.and_modify(|lease| *lease = new()).or_insert_with(new)
            }
        };
        has_changed |= !is_same(lease);
        lease.failures.retain(|_, last| is_recent(*last, now));
        for worker in workers.iter().filter(is_stuck) {
            let revision = worker.stage.revision;
            if lease.failures.insert(revision, now).is_none() {
                let node = &node.id;
                tracing::warn!(%node, %revision, "workers keep failing on this node; it is the last choice for new replicas");
            }
        }
        lease.last_heartbeat = Some(now);
        lease.granted = now;
        lease.workers = workers;
        lease.settings = AgentSettings::default();
        Ok(has_changed)
    }

    /// Records the settings of an agent, after [`renew`](Self::renew) has accepted its heartbeat.
    pub fn set_settings(&mut self, node: &NodeId, settings: AgentSettings) {
        if let Some(lease) = self.leases.get_mut(node) {
            let failed = settings
                .prepared
                .iter()
                .flatten()
                .filter(|(_, result)| result.is_err());
            lease
                .failures
                .extend(failed.map(|(stage, _)| (stage.revision, lease.granted)));
            let since = |gpu: &u32| (*gpu, *lease.stopping_since.get(gpu).unwrap_or(&lease.granted));
            lease.stopping_since = settings.stopping_gpus.keys().map(since).collect();
            lease.settings = settings;
        }
    }

    /// Returns whether the registered run of `node` still runs, for another run that has waited for the node `since` then.
    ///
    /// Only an expired lease shows that a run has stopped, because agents also close their streams to open new ones.
    pub fn liveness(&self, node: &Node, since: Instant, now: Instant) -> Liveness {
        // A node gets its lease shortly after its registration.
        let Some(lease) = self.get(node) else {
            return Liveness::Unknown;
        };
        if lease.last_heartbeat.is_some_and(|heartbeat| heartbeat > since) {
            Liveness::Running
        } else if self.health(lease, node.health, now) == NodeHealth::Up {
            Liveness::Unknown
        } else {
            Liveness::Stopped
        }
    }

    /// Returns the nodes that lack features of this build, with these features.
    pub fn outdated_nodes(&self) -> BTreeMap<NodeId, Features> {
        let outdated = self
            .leases
            .iter()
            .filter(|(_, lease)| !lease.settings.missing_features.is_empty());
        outdated
            .map(|(node, lease)| (node.clone(), lease.settings.missing_features.clone()))
            .collect()
    }

    /// Starts leases for newly registered nodes, and removes those of unknown nodes.
    pub fn observe(&mut self, nodes: &BTreeMap<NodeId, Node>, now: Instant) {
        // Nodes rarely change, and one pass is much cheaper than two searches for each of them.
        let known = self.leases.iter().map(|(id, lease)| (id, lease.incarnation));
        if known.eq(nodes.iter().map(|(id, node)| (id, node.incarnation))) {
            return;
        }
        self.leases.retain(|id, _| nodes.contains_key(id));
        for node in nodes.values() {
            if self.get(node).is_none() {
                let lease = Lease::new(node.incarnation, now);
                self.leases.insert(node.id.clone(), lease);
            }
        }
    }

    /// Returns what excludes nodes however often a start is tried: missing features, broken links and full disks.
    pub fn obstacles(&self) -> StartFailures {
        let full = self
            .leases
            .iter()
            .filter(|(_, lease)| lease.settings.has_full_disk);
        StartFailures {
            full_disks: full.map(|(node, _)| node.clone()).collect(),
            outdated: self.outdated_nodes(),
            partitions: self.links.partitions(),
            ..StartFailures::default()
        }
    }

    /// Returns the workers that recently failed to start.
    pub fn start_failures(&self, now: Instant) -> StartFailures {
        let mut all = self.obstacles();
        for (node, lease) in &self.leases {
            if lease.last_heartbeat.is_none() {
                all.unreported.insert(node.clone());
            }
            let recent = lease.failures.iter().filter(|(_, last)| is_recent(**last, now));
            for (revision, _) in recent {
                all.nodes.entry(*revision).or_default().insert(node.clone());
            }
            if self.is_fresh(lease, now) {
                let stuck = lease.workers.iter().filter(is_stuck);
                all.stuck
                    .extend(stuck.map(|worker| (node.clone(), worker.stage, worker.replica)));
                all.occupied
                    .extend(lease.occupied(now).map(|it| (node.clone(), it)));
            }
        }
        all
    }

    /// Returns commands for nodes whose health differs from the state.
    pub fn health_changes(&self, nodes: &BTreeMap<NodeId, Node>, now: Instant) -> Vec<Command> {
        let mark = |node: &Node| {
            let health = self.health(self.get(node)?, node.health, now);
            (health != node.health).then(|| Command::MarkNode {
                node: node.id.clone(),
                incarnation: node.incarnation,
                health,
            })
        };
        nodes.values().filter_map(mark).collect()
    }

    /// Returns commands that mark temporary nodes as down early, if they are `unreachable` and this leader has no heartbeat
    /// from them. Their agents have probably stopped while there was no control plane to tell.
    pub fn stopped_nodes(&self, model: &Model, unreachable: &BTreeSet<&NodeId>) -> Vec<Command> {
        let mark = |&id: &&NodeId| {
            let node = model
                .nodes
                .get(id)
                .filter(|it| it.health == NodeHealth::Suspect)?;
            let has_stopped = model.temporary_nodes.contains(id) && self.get(node)?.last_heartbeat.is_none();
            has_stopped.then(|| Command::MarkNode {
                node: id.clone(),
                incarnation: node.incarnation,
                health: NodeHealth::Down,
            })
        };
        unreachable.iter().filter_map(mark).collect()
    }

    /// Returns commands that store which agents leave when they stop.
    pub fn temporary_marks(&self, model: &Model) -> Vec<Command> {
        let unmarked = |(id, lease): (&NodeId, &Lease)| {
            if !lease.settings.leaves_on_stop || model.temporary_nodes.contains(id) {
                return None;
            }
            model
                .nodes
                .get(id)
                .filter(|it| it.incarnation == lease.incarnation)
        };
        let mark = |node: &Node| Command::MarkTemporary {
            node: node.id.clone(),
            incarnation: node.incarnation,
        };
        let marks = self.leases.iter().filter_map(unmarked).map(mark);
        marks.filter(|mark| mark.format() <= model.format).collect()
    }

    /// Returns commands that remove nodes which have been down and empty for a long time. Otherwise, an
    /// autoscaled fleet would reach the maximum number of nodes. A new leader restarts the countdown.
    ///
    /// A leaving node is removed as soon as it is down, or suspect and empty, because its agent was probably killed.
    pub fn node_removals(&self, model: &Model, now: Instant) -> Vec<Command> {
        if model.format < SECOND {
            return Vec::new();
        }
        let occupied = LazyCell::new(|| {
            let placements = model
                .rollouts
                .values()
                .flat_map(|rollout| &rollout.deployment.placements);
            placements
                .map(|placement| &placement.node)
                .collect::<BTreeSet<_>>()
        });
        let removal = |node: &Node| {
            let id = &node.id;
            let incarnation = node.incarnation;
            let is_down = node.health == NodeHealth::Down;
            if model.leaving_nodes.contains(id) {
                let leave = || Command::Leave {
                    node: id.clone(),
                    incarnation,
                    has_stopped: true,
                };
                return (is_down || !occupied.contains(id)).then(leave);
            }
            let limit = if model.temporary_nodes.contains(id) {
                FORGET_TEMPORARY_AFTER
            } else {
                FORGET_AFTER
            };
            let is_expired = is_down && self.get(node)?.time_since_heartbeat(now) >= limit;
            let forget = || Command::ForgetNode {
                node: id.clone(),
                incarnation,
            };
            (is_expired && !occupied.contains(id)).then(forget)
        };
        let silent = model.nodes.values().filter(|node| node.health != NodeHealth::Up);
        silent.filter_map(removal).collect()
    }

    fn health(&self, lease: &Lease, health: NodeHealth, now: Instant) -> NodeHealth {
        let time_since_heartbeat = lease.time_since_heartbeat(now);
        match health {
            _ if self.is_fresh(lease, now) => NodeHealth::Up,
            NodeHealth::Down => NodeHealth::Down,
            _ if time_since_heartbeat >= self.timing.suspect_after + self.timing.down_after => {
                NodeHealth::Down
            }
            NodeHealth::Up if time_since_heartbeat >= self.timing.suspect_after => NodeHealth::Suspect,
            unchanged => unchanged,
        }
    }

    fn is_fresh(&self, lease: &Lease, now: Instant) -> bool {
        lease.last_heartbeat.is_some_and(|last_heartbeat| {
            now.saturating_duration_since(last_heartbeat) < self.timing.suspect_after
        })
    }
}

fn is_stuck(worker: &&WorkerStatus) -> bool {
    worker.failed_starts >= MAX_FAILED_STARTS || worker.failing >= Some(failures::MAX_FAILING_RESTARTS)
}

fn is_recent(failure: Instant, now: Instant) -> bool {
    now.saturating_duration_since(failure) < failures::FAILURE_TTL
}

#[cfg(test)]
mod tests;
