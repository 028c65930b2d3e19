//! Compares the state with the nodes' reports, and decides on the necessary changes.
//!
//! [`LeaderState`] is the leader's memory, and collects the decisions of the other modules. It exists while this
//! member leads.

pub mod health;
mod key_shares;
pub mod placement;
pub mod retire;
pub mod rollout;
pub mod runs;
pub(crate) mod scaling;
pub mod view;

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::time::Instant;

use mosec_tls::Role;
use mosec_types::feature::{Feature, Features};
use mosec_types::load::LoadReport;
use mosec_types::reach::Transport;
use mosec_types::traffic::Counts;
use mosec_types::{HistoryId, Incarnation, NodeId, Revision, StageKey, Unreachable, WorkerStatus};

use self::placement::{PlacementTracker, rebalance};
use self::retire::RetirementTracker;
use self::rollout::RolloutTracker;
pub use self::rollout::step::WaitReason;
use self::scaling::{Cluster, Scaler};
use crate::planner::Usage;
use crate::reports::clients::ClientReports;
use crate::reports::earlier_work::EarlierWork;
use crate::reports::former::FormerHistories;
use crate::reports::gateways::{Gateways, MetricsEndpoint, UNREACHABLE_AFTER};
use crate::reports::hosts::Hosts;
use crate::reports::jobs::JobProblem;
use crate::reports::key_use::KeyReports;
use crate::reports::lease::{AgentSettings, LeaseError, LeaseTiming, Leases};
use crate::reports::links::Upstream;
use crate::reports::load::Loads;
use crate::reports::peers::PeerReports;
use crate::reports::reach::UnreachableReports;
use crate::reports::traffic::Traffic;
use crate::state::{Command, Model, Rollout};

/// Information that the leader keeps in memory, in addition to the replicated state.
pub struct LeaderState {
    term: u64,
    /// When this member became the leader.
    since: Instant,
    pub leases: Leases,
    pub traffic: Traffic,
    pub loads: Loads,
    pub earlier_work: EarlierWork,
    pub peers: PeerReports,
    pub clients: ClientReports,
    pub keys: KeyReports,
    pub scaler: Scaler,
    pub gateways: Gateways,
    pub hosts: Hosts,
    pub unreachable: UnreachableReports,
    pub rollouts: RolloutTracker,
    pub former_histories: FormerHistories,
    /// The last report of each process during a replacement of the certificate authority, by role and name.
    pub authorities: BTreeMap<String, AuthorityReport>,
    /// The history id that this leader assigns to a log without one.
    new_history: HistoryId,
    /// Whether revisions of a former history are being adopted. Planning stops until it is complete, because
    /// GPUs that look free may be in use.
    adopting: bool,
    retiring: RetirementTracker,
    placements: PlacementTracker,
}

impl LeaderState {
    pub fn begin(term: u64, timing: LeaseTiming, model: &Model, now: Instant) -> Self {
        let mut leases = Leases::take_over(timing, &model.nodes, now);
        // No link counts as open or broken until the known processes have had time to report.
        let gateways = model.gateways.keys().map(|name| Upstream::Gateway(name));
        for from in gateways.chain(model.nodes.keys().map(Upstream::Agent)) {
            leases.links.record(from, Some(BTreeMap::new()), Vec::new(), now);
        }
        Self {
            term,
            since: now,
            leases,
            traffic: Traffic::default(),
            loads: Loads::default(),
            earlier_work: EarlierWork::default(),
            peers: PeerReports::default(),
            clients: ClientReports::default(),
            keys: KeyReports::default(),
            scaler: Scaler::new(now),
            gateways: Gateways::take_over(model, now),
            hosts: Hosts::default(),
            unreachable: UnreachableReports::default(),
            rollouts: RolloutTracker::default(),
            former_histories: FormerHistories::default(),
            authorities: BTreeMap::new(),
            new_history: rand::random::<NonZeroU64>().into(),
            adopting: false,
            retiring: RetirementTracker::default(),
            placements: PlacementTracker::default(),
        }
    }

    /// Returns the commands to propose now. Node changes come first, because placements depend on them, and
    /// phases depend on placements.
    pub fn decide(&mut self, model: &Model, now: Instant) -> Vec<Command> {
        if self.adopting {
            return Vec::new();
        }
        let begin = Command::BeginHistory { id: self.new_history };
        if model.history.is_none() && begin.format() <= model.format {
            return vec![begin];
        }
        self.leases.observe(&model.nodes, now);
        self.leases.links.forget_old(now);
        self.rollouts.observe(model, &self.leases, now);
        self.retiring.observe(model, now);
        self.traffic.observe(model);
        let exists = |revision| model.rollouts.contains_key(&revision);
        self.earlier_work.observe(self.loads.all_recent(now), exists, now);
        let unreachable = self.unreachable.nodes(now);
        let mut health_changes = self.leases.health_changes(&model.nodes, now);
        health_changes.extend(self.leases.stopped_nodes(model, &unreachable));
        if !health_changes.is_empty() {
            return health_changes;
        }
        let mut node_changes = self.leases.temporary_marks(model);
        node_changes.extend(self.leases.node_removals(model, now));
        if !node_changes.is_empty() {
            return node_changes;
        }
        if let Some(changes) = self.gateways.changes_to_record(model, now) {
            return vec![changes];
        }
        if let Some(count) = key_shares::next_count(&model.keys, &self.gateways, self.since, now) {
            return vec![count];
        }
        if let Some(placement) = self.placements.next_placement(model, &self.leases, now) {
            return vec![placement];
        }
        if let Some(change) = runs::next_change(model, &self.leases, now) {
            return vec![change];
        }
        if let Some(removal) = self.retiring.next_removal(model, &self.leases, now) {
            return vec![removal];
        }
        // An update fails if it finds no room, so its steps need the current queue.
        let is_due =
            self.rollouts.has_update(model) || self.scaler.is_due(&self.loads, &self.placements, now);
        let mut decision = None;
        if is_due {
            self.scaler.lacks_gateway = self.gateways.has_unreported();
            self.scaler.observe(model, &mut self.loads, now);
            let cluster = Cluster::new(
                model,
                &self.leases,
                &self.loads,
                &self.placements,
                &unreachable,
                now,
            );
            decision = self.scaler.next_decision(&cluster);
        }
        if self.placements.reserve(self.scaler.reservations())
            && decision.is_none()
            && let Some(placement) = self.placements.next_placement(model, &self.leases, now)
        {
            return vec![placement];
        }
        if let Some(failure) = self.scaler.failed_preparation(model) {
            return vec![failure];
        }
        let awaits_room = |revision| self.scaler.makes_room_for(model, revision);
        self.rollouts.await_room(awaits_room, now);
        let steps = rollout::next_steps(model, &self.leases, &self.traffic, &self.rollouts, now);
        // Rollouts come first, because they end. In a large cluster, scaling may never pause.
        match decision {
            Some(decision) if steps.is_empty() => vec![Command::Autoscale {
                decision,
                based_on: model.version,
            }],
            _ => steps,
        }
    }

    /// Returns the input for [`rebalance::next_step`].
    pub fn move_conditions(&self, now: Instant) -> rebalance::Conditions {
        let mut reserved = Usage::default();
        for it in &self.scaler.reservations().places {
            reserved.add_all(&it.spec, &it.placements);
        }
        let failures = self.leases.start_failures(now);
        rebalance::Conditions { failures, reserved }
    }

    /// Stops or resumes all decisions, for the adoption of revisions of a former history.
    pub fn set_adopting(&mut self, adopting: bool) {
        self.adopting = adopting;
    }

    /// Records a gateway's report. Returns whether it may change what [`Self::decide`] returns.
    pub fn record_gateway_report(&mut self, model: &Model, report: GatewayReport, now: Instant) -> bool {
        let GatewayReport { run, name, .. } = report;
        let has_other_links = self.record_links(
            model,
            Upstream::Gateway(&name),
            report.linked,
            &report.unreachable,
            now,
        );
        if report.is_shutting_down {
            self.leases.links.remove_gateway(&name);
            self.gateways.remove_run(&name, &run);
        } else if let Some(build) = &report.build {
            if self.gateways.has_copy(&name, &run) {
                self.hosts
                    .record_copy(Role::Gateway, &name, &report.host, None, now);
            }
            self.gateways
                .record_report(&name, &run, build, report.missing_features, now);
            self.gateways.set_metrics(&name, report.metrics);
        }
        self.traffic.record_report(&run, report.counts, now);
        let mut load = report.load.filter(|_| !report.is_shutting_down);
        if let Some(host) = load.as_mut().and_then(|load| load.host.take()) {
            self.hosts.record(Role::Gateway, &name, host, now);
        }
        let holds_requests = load
            .iter()
            .flat_map(|load| load.pipelines.values())
            .any(|used| used.held > 0);
        self.loads.record_gateway(&run, load, now);
        let reporter = format!("gateway/{name}");
        self.unreachable
            .record_report(&run, &reporter, report.unreachable, now);
        holds_requests || has_other_links || self.scaler.awaits_gateways()
    }

    /// Renews a node's lease, and records its reports.
    pub fn record_heartbeat(
        &mut self,
        model: &Model,
        node: &NodeId,
        mut heartbeat: Heartbeat,
        now: Instant,
    ) -> Result<Renewal, LeaseError> {
        let has_changed = self.leases.renew(
            model.nodes.get(node),
            heartbeat.incarnation,
            heartbeat.workers,
            now,
        )?;
        self.leases.set_settings(node, heartbeat.settings);
        if let Some(host) = heartbeat.load.host.take() {
            self.hosts.record(Role::Agent, node.as_str(), host, now);
        }
        let has_other_links = self.record_links(
            model,
            Upstream::Agent(node),
            heartbeat.linked,
            &heartbeat.unreachable,
            now,
        );
        let from = format!("agent/{node}");
        self.unreachable
            .record_report(&from, &from, heartbeat.unreachable, now);
        self.loads.record_agent(node, heartbeat.load, now);
        Ok(Renewal {
            stages_to_prepare: self.scaler.stages_to_prepare(node),
            needs_decision: has_changed || has_other_links,
        })
    }

    /// Records the links of a gateway or agent. Returns whether its open ones have changed.
    fn record_links(
        &mut self,
        model: &Model,
        from: Upstream<'_>,
        linked: Option<BTreeMap<NodeId, Transport>>,
        unreachable: &[Unreachable],
        now: Instant,
    ) -> bool {
        let running_agent = |found: &Unreachable| {
            let node = model
                .nodes
                .get(&found.node)
                .filter(|it| it.address == found.address)?;
            self.leases.fresh_workers(node, now)?;
            Some((node.id.clone(), node.incarnation))
        };
        let failing = unreachable.iter().filter_map(running_agent).collect();
        self.leases.links.record(from, linked, failing, now)
    }

    /// Returns the term of Raft in which this member leads.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Returns when this member became the leader.
    pub fn since(&self) -> Instant {
        self.since
    }

    /// Returns whether the gateways of the previous leader, if there was one, have had time to report.
    pub fn lists_all_gateways(&self, now: Instant) -> bool {
        self.term <= 1 || now >= self.since + UNREACHABLE_AFTER
    }

    /// Checks the job stores of the running gateways. Those of earlier releases need an upgrade instead.
    pub fn job_problem(&self, now: Instant) -> Option<JobProblem> {
        let gateways = self
            .gateways
            .list(now)
            .filter(|it| !it.is_unreachable() && !it.missing_features.contains(&Feature::Jobs));
        JobProblem::find(&Vec::from_iter(
            gateways.map(|it| (it.name, self.loads.job_report(it.run))),
        ))
    }

    /// Returns the revisions whose requests fail, or would fail.
    pub fn outages(&self, model: &Model, now: Instant) -> BTreeMap<Revision, health::Outage> {
        health::outages(
            model,
            &self.leases,
            &self.scaler,
            &self.unreachable.nodes(now),
            now,
        )
    }

    /// Returns the reason why a rollout waits, or `None` if the revision is not rolling out or can continue.
    pub fn wait_reason(&self, model: &Model, rollout: &Rollout, now: Instant) -> Option<WaitReason> {
        let room = self.scaler.awaited_room(rollout.deployment.revision);
        if rollout.deployment.phase.is_rollout()
            && let Some(reason) = room
        {
            return Some(WaitReason::Room(reason.to_owned()));
        }
        rollout::wait_reason(model, &self.leases, &self.traffic, &self.rollouts, rollout, now)
    }
}

/// A gateway's report.
pub struct GatewayReport {
    /// Identifies one run of the gateway process. Its counts start at zero with each run.
    pub run: String,
    /// Name of the gateway, for display.
    pub name: String,
    /// The IP address of its connection, for display.
    pub host: String,
    /// Build version. `None` if the gateway does not report regularly. Such gateways are not listed, because
    /// they would seem unreachable between reports.
    pub build: Option<String>,
    /// Features of this build that the gateway does not have.
    pub missing_features: Features,
    /// Whether the gateway shuts down after this report.
    pub is_shutting_down: bool,
    pub counts: BTreeMap<Revision, Counts>,
    /// All nodes that the gateway currently cannot reach.
    pub unreachable: Vec<Unreachable>,
    /// The nodes that respond on its links. `None` for gateways of earlier releases.
    pub linked: Option<BTreeMap<NodeId, Transport>>,
    /// `None` for gateways of earlier releases.
    pub load: Option<LoadReport>,
    pub metrics: Option<MetricsEndpoint>,
}

/// An agent's report.
pub struct Heartbeat {
    pub incarnation: Incarnation,
    pub workers: Vec<WorkerStatus>,
    pub settings: AgentSettings,
    pub unreachable: Vec<Unreachable>,
    pub linked: Option<BTreeMap<NodeId, Transport>>,
    pub load: LoadReport,
}

/// The result of a [`Heartbeat`].
pub struct Renewal {
    pub stages_to_prepare: Vec<StageKey>,
    /// Whether the report may change what [`LeaderState::decide`] returns.
    pub needs_decision: bool,
}

/// The certificate authorities of a process, by their fingerprints.
pub struct AuthorityReport {
    pub trusted: Vec<String>,
    /// The one that has signed its certificate.
    pub issuer: String,
}

#[cfg(test)]
mod tests;
