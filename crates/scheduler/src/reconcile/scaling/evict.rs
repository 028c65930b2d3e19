//! Decides in which order and when replicas give way to a revision that waits for resources (ADR 51).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mosec_types::Revision;
use mosec_types::topology::Activity;

use super::cluster::{Cluster, change_activity, change_size};
use super::observed::Observed;
use super::prepare::Preparation;
use crate::planner::Coverage;
use crate::reconcile::placement::room::{self, Candidate};
use crate::state::{Rollout, ScalingDecision};

/// A busy pipeline runs for this multiple of the start time, so that switching takes at most a fifth of the time.
const TURN_FACTOR: u32 = 4;
/// Time in which gateways pass on their held requests, and agents report the duration of the start.
const MIN_TURN: Duration = Duration::from_secs(2);
/// A pipeline is much busier than another from this multiple of its requests on. Similar pipelines take equal turns.
const BUSIER_FACTOR: u64 = 4;

/// The order in which replicas with the same [harm](Eviction::harm) give way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// A stopping pipeline without open requests.
    Finished,
    IdlePipeline,
    ExtraReplica,
    /// A stopping pipeline whose open requests may still take long.
    Finishing,
    BusyPipeline,
    /// Replicas that may only stop after a start, a rollout or their turn.
    Later,
}

/// The other pipelines, from the view of one that waits.
pub(super) struct Eviction<'a> {
    pub(super) cluster: &'a Cluster<'a>,
    pub(super) observed: &'a BTreeMap<Revision, Observed>,
    pub(super) waiting: &'a Rollout,
    /// The start of its wait.
    pub(super) since: Instant,
    pub(super) preparation: &'a Preparation,
}

impl<'a> Eviction<'a> {
    /// Returns the replicas that may give way, in the order in which they do.
    ///
    /// `spares_equals`: whether busy pipelines of the same priority keep running.
    pub(super) fn candidates(&self, spares_equals: bool) -> Vec<Candidate<'a>> {
        let own = &self.waiting.deployment;
        let failures = self.cluster.placements.failures();
        let rank = |it: Candidate<'a>| {
            let spec = &it.rollout.deployment.spec;
            let kind = self.kind(&it)?;
            let is_spared = spares_equals && spec.priority == own.spec.priority && kind >= Kind::Finishing;
            // A start often fails because a download does.
            let lacks_files = failures.nodes.contains_key(&own.revision)
                && !it
                    .replicas
                    .iter()
                    .any(|(_, at)| self.waiting.warm_nodes.contains(&at.node));
            let is_prepared = it
                .replicas
                .iter()
                .any(|(_, at)| self.preparation.stages_on(&at.node).next().is_some());
            let recent_use = self
                .observed
                .get(&it.revision())
                .map_or((u64::MAX, self.cluster.now), |it| {
                    (it.recent_requests(), it.last_used)
                });
            let rank = (
                self.harm(&it),
                kind,
                lacks_files,
                spec.priority,
                !is_prepared,
                recent_use,
            );
            (spec.name != own.spec.name && !is_spared).then_some((rank, it))
        };
        let all = room::candidates(self.cluster.model, failures, own.spec.priority);
        let mut found = Vec::from_iter(all.into_iter().filter_map(rank));
        found.sort_by_key(|(rank, _)| *rank);
        found.into_iter().map(|(_, candidate)| candidate).collect()
    }

    /// Returns how many more requests the stop of a candidate delays than the waiting revision has, as a power of
    /// [`BUSIER_FACTOR`]. The revision rather waits for a candidate with less harm, even if that has yet to finish its turn.
    pub(super) fn harm(&self, candidate: &Candidate<'a>) -> u32 {
        let Some(own) = self.observed.get(&self.waiting.deployment.revision) else {
            return 0;
        };
        if !self.can_wait(own) {
            return 0;
        }
        let is_equal = candidate.rollout.deployment.spec.priority == self.waiting.deployment.spec.priority;
        match self.kind(candidate) {
            // The end of a rollout is too far away to wait for it.
            Some(Kind::Later) if self.cluster.is_in_steps(candidate.rollout) => u32::MAX,
            Some(kind) if kind == Kind::Later || (kind == Kind::BusyPipeline && is_equal) => {
                let requests = self
                    .observed
                    .get(&candidate.revision())
                    .map_or(0, Observed::recent_requests);
                (requests / own.recent_requests().max(1))
                    .checked_ilog(BUSIER_FACTOR)
                    .unwrap_or(0)
            }
            _ => 0,
        }
    }

    /// Returns whether the gateways hold the requests of the waiting revision, and these have time to spare.
    fn can_wait(&self, own: &Observed) -> bool {
        let spare_time = self
            .waiting
            .deployment
            .spec
            .start_wait_limit()
            .saturating_sub(own.start_time);
        own.activity == Activity::Stopped && self.cluster.now < self.since + spare_time / 2
    }

    /// Returns `None` for a pipeline that cannot give way before it has got resources itself.
    fn kind(&self, candidate: &Candidate<'a>) -> Option<Kind> {
        let cluster = self.cluster;
        let rollout = candidate.rollout;
        let deployment = &rollout.deployment;
        let own = &self.waiting.deployment;
        let is_own = deployment.spec.name == own.spec.name;
        if !is_own && (cluster.is_in_steps(rollout) || deployment.activity == Activity::Starting) {
            let waits = |update: &Rollout| {
                cluster.placements.is_waiting(update.deployment.revision)
                    || !(update.promoted || deployment.activity.has_replicas())
            };
            let is_placed = cluster.coverage(rollout) <= Coverage::Doubtful
                && !cluster.update_of(rollout).is_some_and(waits);
            return is_placed.then_some(Kind::Later);
        }
        let observed = self.observed.get(&deployment.revision)?;
        if candidate.surplus.is_some() {
            let view = cluster.view(rollout);
            let (_, place) = candidate.replicas[0];
            let has_other = view
                .ready_placements()
                .any(|at| at.stage == place.stage && at.replica != place.replica);
            return deployment.activity.is_active().then_some(if has_other {
                Kind::ExtraReplica
            } else {
                Kind::Later
            });
        }
        let own_start = self.observed.get(&own.revision).map(|it| it.start_time);
        let turn = MIN_TURN.max(observed.start_time.max(own_start.unwrap_or_default()) * TURN_FACTOR);
        let had_turn =
            observed.demand.is_none() && observed.turn_began.is_some_and(|at| cluster.now >= at + turn);
        Some(match deployment.activity {
            Activity::Stopping if observed.requests.open == 0 => Kind::Finished,
            Activity::Stopping => Kind::Finishing,
            _ if observed.is_idle(cluster.now) => Kind::IdlePipeline,
            _ if is_own || had_turn || deployment.spec.priority < own.spec.priority => Kind::BusyPipeline,
            _ => Kind::Later,
        })
    }

    /// Returns the next decision that removes `selected` replicas. None of them gives way before all can.
    pub(super) fn next_decision(&self, selected: &[Candidate<'a>]) -> Option<ScalingDecision> {
        if selected.iter().any(|it| self.kind(it) == Some(Kind::Later)) {
            return None;
        }
        let next = selected
            .iter()
            .rfind(|it| it.rollout.deployment.activity != Activity::Stopping)?;
        // Reasons name revisions, because limited deployers must not learn the names of other pipelines.
        let reason = format!("makes room for revision {}", self.waiting.deployment.revision);
        let Some(surplus) = next.surplus else {
            return Some(change_activity(next.rollout, Activity::Stopping, &reason));
        };
        let mut replicas = next.rollout.deployment.replica_counts();
        replicas[usize::from(surplus.stage.0)] -= 1;
        Some(change_size(next.rollout, replicas, &reason))
    }
}
