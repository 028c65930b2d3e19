//! A revision's workers as reported by the nodes: which are ready, and why others are not. The functions have
//! no side effects.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Instant;

use mosec_types::text::{last_bytes, sanitize};
use mosec_types::topology::{Deployment, Node, NodeHealth, Placement};
use mosec_types::worker::MAX_ERROR_BYTES;
use mosec_types::{NodeId, ReplicaId, StageIndex, StageKey, WorkerState, WorkerStatus};

use crate::planner::Plan;
use crate::planner::failures::MAX_FAILED_STARTS;
use crate::planner::partitions::{Mover, Site, stranded};
use crate::reports::lease::Leases;
use crate::state::{Model, Rollout};

/// Maximum number of replicas listed in the reason for a missed deadline.
const MAX_LISTED_REPLICAS: usize = 8;
/// Bytes reserved in a reason for the text around a worker's error.
const REASON_MARGIN_BYTES: usize = 1024;
/// Maximum size of each error in a reason that has two.
const MAX_SHARED_ERROR_BYTES: usize = MAX_ERROR_BYTES / 2 - REASON_MARGIN_BYTES;

/// A revision and the reports of its nodes.
#[derive(Clone, Copy)]
pub struct RevisionView<'a> {
    pub model: &'a Model,
    pub leases: &'a Leases,
    pub deployment: &'a Deployment,
    pub now: Instant,
}

pub(super) fn view_of<'a>(
    model: &'a Model,
    leases: &'a Leases,
    rollout: &'a Rollout,
    now: Instant,
) -> RevisionView<'a> {
    RevisionView {
        model,
        leases,
        deployment: &rollout.deployment,
        now,
    }
}

impl<'a> RevisionView<'a> {
    fn node(&self, placement: &Placement) -> Option<&'a Node> {
        self.model.nodes.get(&placement.node)
    }

    /// Returns whether the node of a placement has reported recently.
    pub(super) fn has_report(&self, placement: &Placement) -> bool {
        self.node(placement)
            .is_some_and(|node| self.leases.fresh_workers(node, self.now).is_some())
    }

    /// Returns whether a placement and the other ranks of its replica all pass a test.
    fn all_ranks(&self, placement: &Placement, test: impl Fn(&Placement) -> bool) -> bool {
        placement.group_in(&self.deployment.placements).all(test)
    }

    pub(super) fn worker(&self, placement: &Placement) -> Option<&'a WorkerStatus> {
        let key = StageKey {
            revision: self.deployment.revision,
            stage: placement.stage,
        };
        let workers = self.leases.fresh_workers(self.node(placement)?, self.now)?;
        workers
            .iter()
            .find(|worker| worker.stage == key && worker.replica == placement.replica)
    }

    /// Returns the number of ready replicas of each stage, in stage order.
    pub(super) fn ready_counts(&self) -> Vec<u32> {
        self.count_by_stage(self.ready_placements())
    }

    /// Returns the number of replicas of each stage that probably serve requests. Unlike [`Self::ready_counts`], this
    /// gives nodes and links the benefit of the doubt, because a new leader has no reports yet.
    pub(super) fn usable_counts(&self) -> Vec<u32> {
        let stranded = self.stranded();
        let is_usable = |at: &Placement| match (self.worker(at), self.node(at)) {
            _ if at.gets_requests() && stranded.contains(&(at.stage, &at.node)) => false,
            (Some(worker), _) => worker.state.is_available() && worker.failing.is_none(),
            (None, Some(node)) => {
                node.health == NodeHealth::Up && self.leases.fresh_workers(node, self.now).is_none()
            }
            (None, None) => false,
        };
        self.count_by_stage(
            self.deployment
                .request_targets()
                .filter(|at| self.all_ranks(at, is_usable)),
        )
    }

    /// Counts a replica that moves only once.
    fn count_by_stage(&self, placements: impl Iterator<Item = &'a Placement>) -> Vec<u32> {
        let mut replicas: BTreeMap<StageIndex, BTreeSet<ReplicaId>> = BTreeMap::new();
        for placement in placements {
            replicas
                .entry(placement.stage)
                .or_default()
                .insert(placement.replica);
        }
        let count = |(index, _)| replicas.get(&index).map_or(0, |ready| ready.len() as u32);
        self.deployment.stages().map(count).collect()
    }

    /// Returns how often the workers have restarted in total.
    pub(super) fn restarts(&self) -> u32 {
        let workers = self.deployment.placements.iter().filter_map(|at| self.worker(at));
        workers.map(|it| it.restarts).fold(0, u32::saturating_add)
    }

    /// Returns whether each stage has a ready replica.
    pub(super) fn can_serve(&self) -> bool {
        !self.ready_counts().contains(&0)
    }

    /// A failing replica holds up a rollout, because it gets too few requests to exceed a threshold.
    fn is_ready(&self, worker: &WorkerStatus) -> bool {
        worker.state.is_available() && !(worker.failing.is_some() && self.deployment.phase.is_rollout())
    }

    /// Returns the placements whose workers are ready, and have the links that their requests need.
    pub(super) fn ready_placements(&self) -> impl Iterator<Item = &'a Placement> {
        let spec = &self.deployment.spec;
        let links = &self.leases.links;
        let mut running = Vec::from_iter(self.running_placements());
        let mut unlinked = stranded(spec, running.iter().copied(), Mover::Receiver, |from, to| {
            links.is_open(from, to)
        });
        if spec.stages.len() > 1 {
            // Links also matter with neighbors that are not ready yet, and must not depend on those that will leave.
            let is_open = |from: Option<&NodeId>, to: &NodeId| from.is_none() || links.is_open(from, to);
            let all = &self.deployment.placements;
            let rollout = self.model.rollouts.get(&self.deployment.revision);
            let staying = all
                .iter()
                .filter(|at| self.node(at).is_some_and(|it| !it.draining))
                .filter(|at| rollout.is_none_or(|it| it.target_of(at).is_none()));
            unlinked.extend(stranded(spec, all, Mover::Receiver, is_open));
            unlinked.extend(stranded(spec, staying, Mover::Receiver, is_open));
        }
        let is_linked = |at: &Placement| !(at.gets_requests() && unlinked.contains(&(at.stage, &at.node)));
        running.retain(|at| self.all_ranks(at, is_linked));
        running.into_iter()
    }

    /// Returns the sites that broken links have cut off.
    pub(super) fn stranded(&self) -> BTreeSet<Site<'a>> {
        let placements = self.deployment.placements.iter();
        let placements =
            placements.filter(|at| self.node(at).is_some_and(|it| it.health != NodeHealth::Down));
        stranded(&self.deployment.spec, placements, Mover::Receiver, |from, to| {
            !self.leases.links.is_broken(from, to)
        })
    }

    /// Returns the placements whose workers are ready, with or without links.
    pub(super) fn running_placements(&self) -> impl Iterator<Item = &'a Placement> {
        // A rank without a run may still have the report of its predecessor.
        let ready = |at: &Placement| {
            self.worker(at).is_some_and(|it| self.is_ready(it)) && (at.rank.is_none() || at.run().is_some())
        };
        let placements = self.deployment.placements.iter();
        placements.filter(move |at| self.all_ranks(at, ready))
    }

    /// Returns the serving revision if it is stopped, or a rollout in place has begun to stop it.
    pub(super) fn stopped_predecessor(&self) -> Option<&'a Deployment> {
        let serving = self.model.serving(&self.deployment.spec.name);
        serving
            .map(|it| &it.deployment)
            .filter(|it| it.replicas.contains(&0))
    }

    /// Returns whether a replica has not started because stopping replicas still use its GPUs, or its memory for their sessions.
    pub(super) fn waits_for_gpus(&self) -> bool {
        // Later stages of a stopped revision keep their GPUs until the earlier ones have finished.
        if let Some(old) = self.stopped_predecessor() {
            let nodes = self.model.nodes.values();
            let mut workers = nodes
                .filter_map(|node| self.leases.fresh_workers(node, self.now))
                .flatten();
            if workers.any(|it| it.stage.revision == old.revision && it.state == WorkerState::Draining) {
                return true;
            }
        }
        let needs_memory = |stage| {
            self.deployment
                .spec
                .stage(stage)
                .is_some_and(|it| it.needs.memory > 0 && it.sessions().is_some())
        };
        let placements = self.deployment.placements.iter();
        placements
            .filter(|placement| {
                (!placement.gpus.is_empty() || needs_memory(placement.stage))
                    && self.worker(placement).is_none()
            })
            .filter_map(|placement| self.leases.fresh_workers(self.node(placement)?, self.now))
            .flatten()
            .any(|worker| worker.state == WorkerState::Draining)
    }

    /// Returns the stages without a ready replica.
    ///
    /// `unreachable` contains nodes that a gateway or agent cannot reach. Other nodes without a report count
    /// as ready, because they serve without the control plane, and a new leader has no reports yet.
    pub fn unready_stages(&self, unreachable: &BTreeSet<&NodeId>) -> Vec<StageIndex> {
        let stranded = self.stranded();
        let may_be_ready = |placement: &Placement| {
            let Some(node) = self.node(placement) else {
                return false;
            };
            match self.leases.fresh_workers(node, self.now) {
                Some(_) if placement.gets_requests() && stranded.contains(&(placement.stage, &node.id)) => {
                    false
                }
                Some(_) => self
                    .worker(placement)
                    .is_some_and(|worker| worker.state.is_available()),
                None => !unreachable.contains(&placement.node),
            }
        };
        let lacks_ready_replica = |stage: &StageIndex| {
            let mut placements = self.deployment.placements.iter().filter(|p| p.stage == *stage);
            !placements.any(|at| self.all_ranks(at, may_be_ready))
        };
        self.deployment
            .stages()
            .map(|(stage, _)| stage)
            .filter(lacks_ready_replica)
            .collect()
    }

    /// Returns the reason if the revision cannot become healthy: a replica cannot start and has not moved,
    /// because its revision also failed on other nodes or no other node qualifies.
    pub(super) fn start_failure(&self) -> Option<String> {
        self.deployment.placements.iter().find_map(|placement| {
            let worker = self
                .worker(placement)
                .filter(|worker| worker.failed_starts >= MAX_FAILED_STARTS)?;
            let starts = worker.failed_starts;
            let failures = self.leases.start_failures(self.now);
            let mut nodes = failures
                .nodes
                .get(&self.deployment.revision)
                .into_iter()
                .flatten();
            let other = nodes.find(|node| **node != placement.node);
            let other_failure = other.map_or(String::new(), |node| {
                let kind = if placement.rank.is_some() {
                    "rank"
                } else {
                    "replica"
                };
                format!(" (another {kind} failed on node {node})")
            });
            let error = worker
                .last_error
                .as_deref()
                .unwrap_or("the node reported no error");
            let failure = format!(
                "{} failed to start {starts} times{other_failure}",
                self.describe(placement)
            );
            let error = printable_end(error);
            Some(match self.error_of_other_rank(placement) {
                None => format!("{failure}: {error}"),
                Some((other, other_error)) => format!(
                    "{failure}: {}\nlast error of {}: {}",
                    last_bytes(&error, MAX_SHARED_ERROR_BYTES),
                    self.describe(other),
                    last_bytes(&printable_end(other_error), MAX_SHARED_ERROR_BYTES)
                ),
            })
        })
    }

    /// Returns another rank of the same replica that has an error. The first rank to fail may only have noticed it.
    fn error_of_other_rank(&self, own: &'a Placement) -> Option<(&'a Placement, &'a str)> {
        own.group_in(&self.deployment.placements)
            .filter(|&at| at != own)
            .find_map(|at| Some((at, self.worker(at)?.last_error.as_deref()?)))
    }

    /// Returns the reason for a missed time limit. The text starts with `reason`, which states the limit, and
    /// then lists the replicas that are not ready.
    pub(super) fn missed_deadline_reason(&self, mut reason: String, plan: &Plan) -> String {
        let mut lines: Vec<_> = plan.unplaced.iter().map(ToString::to_string).collect();
        let mut error = None;
        let ready = BTreeSet::from_iter(self.ready_placements());
        let is_running = |at: &Placement| self.worker(at).is_some_and(|it| self.is_ready(it));
        for placement in &self.deployment.placements {
            let state = match (self.worker(placement), self.node(placement)) {
                _ if ready.contains(placement) => continue,
                // Another rank of its replica is the cause.
                (Some(worker), _) if self.is_ready(worker) && !self.all_ranks(placement, is_running) => {
                    continue;
                }
                (Some(worker), _) if self.is_ready(worker) => {
                    "runs, but lacks a link (see `mosectl node list`)".to_owned()
                }
                (Some(worker), _) => {
                    error = error.or(worker
                        .last_error
                        .as_deref()
                        .map(|text| (self.describe(placement), text)));
                    match &worker.start {
                        Some(start) => format!("is {} ({})", worker.state.name(), start.phase.name()),
                        None if worker.failing.is_some() => "fails its requests".to_owned(),
                        None => format!("is {}", worker.state.name()),
                    }
                }
                (None, Some(node)) if self.leases.fresh_workers(node, self.now).is_none() => {
                    format!(
                        "is unknown because its node does not report ({})",
                        node.health.name()
                    )
                }
                (None, _) => "has no worker".to_owned(),
            };
            lines.push(format!("{} {state}", self.describe(placement)));
        }
        for (index, line) in lines.iter().take(MAX_LISTED_REPLICAS).enumerate() {
            let _ = write!(reason, "{} {line}", if index == 0 { ":" } else { ";" });
        }
        if lines.len() > MAX_LISTED_REPLICAS {
            let _ = write!(reason, "; and {} more", lines.len() - MAX_LISTED_REPLICAS);
        }
        if let Some((name, text)) = error {
            // The error comes last, so that a long one does not displace the other details.
            let free_bytes = MAX_ERROR_BYTES.saturating_sub(reason.len());
            let _ = write!(
                reason,
                "\nlast error of {name}: {}",
                last_bytes(&printable_end(text), free_bytes.saturating_sub(400))
            );
        }
        reason
    }

    fn describe(&self, placement: &Placement) -> String {
        let stage = self
            .deployment
            .spec
            .stage(placement.stage)
            .map_or("?", |stage| stage.name.as_str());
        let rank = placement
            .rank
            .map_or(String::new(), |rank| format!(" rank {}", rank.number));
        format!(
            "stage {stage} replica {}{rank} on node {}",
            placement.replica, placement.node
        )
    }
}

/// Returns the end of an error text, where a traceback is most specific. Replaces control characters, because
/// each would take six bytes in a log entry.
pub(super) fn printable_end(text: &str) -> String {
    sanitize(last_bytes(text, MAX_ERROR_BYTES - REASON_MARGIN_BYTES))
}
