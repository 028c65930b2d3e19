//! Chooses the replicas that move to spread a cluster evenly again, for example after a node has returned (ADR 104).
//!
//! The goals are those for new replicas, in the same order. First, each stage is spread over its `spread` labels and over the
//! nodes. Then the nodes get similar numbers of replicas. For this second goal, stages that pass requests to each other
//! move together. Each move improves one goal and harms no earlier one, so repeated plans come to an end.
//!
//! All moves of a plan run at once. Until they end, their replicas need resources on both nodes.

mod stopped;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mosec_types::topology::{Deployment, Node, NodeHealth, Phase, Placement};
use mosec_types::{NodeId, PipelineSpec, Revision, StageIndex, StageSpec};

use self::stopped::StoppedPipelines;
use super::failures::StartFailures;
use super::layout::Layout;
use super::occupied::Occupied;
use super::{Avoid, Usage, neighbors, node_obstacle};

/// A plan ends after this many moves and the rest of a group, so that it fits into one log entry.
const MAX_MOVES: usize = 128;

/// A replica that changes its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    pub revision: Revision,
    pub from: NodeId,
    pub to: Placement,
}

/// The input of [`plan`].
#[derive(Clone, Copy)]
pub struct Input<'a> {
    /// All revisions.
    pub deployments: &'a [&'a Deployment],
    pub nodes: &'a BTreeMap<NodeId, Node>,
    pub failures: &'a StartFailures,
    /// Resources that waiting revisions will get.
    pub reserved: &'a Usage,
}

/// Returns moves that make the cluster more even. Further ones may be possible when these have freed their resources.
pub fn plan(input: Input<'_>) -> Vec<Move> {
    let moves = plan_around(input, &input.failures.occupied);
    if moves.is_empty() && !input.failures.occupied.is_empty() {
        // An earlier move may still finish its requests there. The new replica waits for that, while the old one serves.
        return plan_around(input, &BTreeMap::new());
    }
    moves
}

/// Returns moves that need none of the `occupied` GPUs.
fn plan_around(input: Input<'_>, occupied: &BTreeMap<NodeId, Occupied>) -> Vec<Move> {
    let updated = input.deployments.iter().filter(|it| it.phase.is_rollout());
    let updated = BTreeSet::from_iter(updated.map(|it| &it.spec.name));
    let serving = input
        .deployments
        .iter()
        .filter(|it| it.phase == Phase::Serving && !updated.contains(&it.spec.name));
    let serving = Vec::from_iter(serving.map(|&it| (it, it.replica_counts())));
    let mut revisions = Vec::from_iter(
        serving
            .iter()
            .filter_map(|(deployment, counts)| Movable::new(input, deployment, counts)),
    );
    let mut balancer = Balancer::new(input);
    for (node, occupied) in occupied {
        balancer.usage.add_gpu_shares(node, &occupied.shares);
    }
    for revision in &mut revisions {
        balancer.spread_stages(revision);
    }
    balancer.level_nodes(&mut revisions);
    balancer.moves
}

/// A revision whose replicas may move.
struct Movable<'a> {
    deployment: &'a Deployment,
    avoid: Avoid,
    /// The replicas that have not moved in this plan.
    unmoved: BTreeSet<&'a Placement>,
    /// The placements after the moves.
    after: Layout<'a>,
    /// The placements during the moves. The strict constraints apply to them, too.
    during: Layout<'a>,
    /// The result of [`Layout::share`] for each stage.
    shares: BTreeMap<StageIndex, Option<usize>>,
}

impl<'a> Movable<'a> {
    /// Returns `None` if the planner is still changing the revision, or if its replicas cannot start.
    fn new(input: Input<'a>, deployment: &'a Deployment, counts: &'a [u32]) -> Option<Self> {
        let avoid = input.failures.to_avoid(deployment);
        let replicas = BTreeSet::from_iter(deployment.placements.iter().map(|at| (at.stage, at.replica)));
        let count = counts.iter().sum::<u32>() as usize;
        let has_one_place_each = replicas.len() == deployment.placements.len() && replicas.len() <= count;
        if !has_one_place_each || !avoid.stuck.is_empty() {
            return None;
        }
        let mut movable = Self {
            deployment,
            avoid,
            unmoved: BTreeSet::new(),
            after: Layout::new(&deployment.spec, counts),
            during: Layout::new(&deployment.spec, counts),
            shares: BTreeMap::new(),
        };
        for (stage, spec) in deployment.stages() {
            let is_suitable = |node: &&Node| node_obstacle(spec, node, &movable.avoid).is_none();
            let suitable = input.nodes.values().filter(is_suitable).count();
            movable.shares.insert(stage, movable.after.share(stage, suitable));
        }
        for at in &deployment.placements {
            let (spec, node) = (deployment.spec.stage(at.stage)?, input.nodes.get(&at.node)?);
            movable.after.add(at, spec, node);
            movable.during.add(at, spec, node);
            if node.health == NodeHealth::Up && !node.draining {
                movable.unmoved.insert(at);
            }
        }
        Some(movable)
    }

    fn spec(&self, stage: StageIndex) -> &'a StageSpec {
        &self.deployment.spec.stages[usize::from(stage.0)]
    }

    /// Returns whether a replica may move to a node. A move is voluntary, so any doubt about the node excludes it.
    fn accepts(&self, at: &Placement, node: &Node) -> bool {
        let Avoid {
            failed,
            suspected,
            full_disks,
            partitions,
            ..
        } = &self.avoid;
        let doubts = [
            failed,
            suspected,
            full_disks,
            &partitions.doubtful,
            &partitions.from_gateways,
        ];
        let spec = self.spec(at.stage);
        node.id != at.node
            && !doubts.iter().any(|nodes| nodes.contains(&node.id))
            && node_obstacle(spec, node, &self.avoid).is_none()
            && self
                .during
                .blocking_constraint(at.stage, spec, at.replica, node)
                .is_none()
    }

    /// Returns how many other replicas of its stage would share each `spread` label and the node with a replica.
    /// The replica must be missing in `after`.
    fn crowding(&self, stage: StageIndex, node: &Node) -> (Vec<(bool, usize)>, u32) {
        let (_, by_label) = self.after.evenness(stage, self.spec(stage), node, None);
        (by_label, self.after.count(stage, &node.id))
    }

    /// Returns whether a stage would take a node that others need because of `anti_affinity`.
    /// The replica must be missing in `after`.
    fn exceeds_share(&self, stage: StageIndex, node: &Node) -> bool {
        self.after
            .evenness(stage, self.spec(stage), node, self.shares[&stage])
            .0
    }

    /// Returns the unmoved replica of a stage with the highest number on a node.
    fn last_on(&self, stage: StageIndex, node: &NodeId) -> Option<&'a Placement> {
        let mut replicas = self.unmoved.iter().rev().copied();
        replicas.find(|at| at.stage == stage && at.node == *node)
    }
}

struct Balancer<'a> {
    nodes: &'a BTreeMap<NodeId, Node>,
    /// The resources during the moves.
    usage: Usage,
    stopped: StoppedPipelines<'a>,
    /// The number of replicas on each node after the moves.
    totals: BTreeMap<&'a NodeId, usize>,
    moves: Vec<Move>,
}

impl<'a> Balancer<'a> {
    fn new(input: Input<'a>) -> Self {
        let mut usage = input.reserved.clone();
        let mut totals = BTreeMap::new();
        for deployment in input.deployments {
            usage.add_all(&deployment.spec, &deployment.placements);
            if deployment.phase.needs_replicas() {
                for at in &deployment.placements {
                    *totals.entry(&at.node).or_default() += 1;
                }
            }
        }
        Self {
            nodes: input.nodes,
            usage,
            stopped: StoppedPipelines::new(input.deployments, input.nodes),
            totals,
            moves: Vec::new(),
        }
    }

    fn total(&self, node: &NodeId) -> usize {
        self.totals.get(node).copied().unwrap_or(0)
    }

    /// Moves each replica for which another node has fewer replicas of its stage. The fullest nodes give first.
    ///
    /// A node keeps its first replica, and gives the next ones, because a stage that shrinks keeps its lowest numbers.
    fn spread_stages(&mut self, revision: &mut Movable<'a>) {
        let mut by_node: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for &at in &revision.unmoved {
            by_node.entry((at.stage, &at.node)).or_default().push(at);
        }
        let mut replicas = Vec::new();
        for mut of_node in by_node.into_values() {
            of_node[1..].reverse();
            replicas.extend(of_node.into_iter().enumerate());
        }
        replicas.sort_by_key(|&(position, at)| (at.stage, Reverse((position, self.total(&at.node)))));
        for (_, at) in replicas {
            if self.moves.len() >= MAX_MOVES {
                return;
            }
            let (spec, origin) = (revision.spec(at.stage), &self.nodes[&at.node]);
            revision.after.remove(at, spec, origin);
            let target = self.less_crowded_node(revision, at);
            revision.after.add(at, spec, origin);
            if let Some(node) = target {
                self.try_to_move(revision, &[at], node);
            }
        }
    }

    /// Returns the best node for a replica, if its stage is less crowded there. The replica must be missing in `after`.
    fn less_crowded_node(&self, revision: &Movable<'a>, at: &Placement) -> Option<&'a Node> {
        let spec = revision.spec(at.stage);
        let current = revision.crowding(at.stage, &self.nodes[&at.node]);
        if spec.spread.is_empty() && current.1 == 0 {
            return None;
        }
        let is_better = |node: &&Node| {
            revision.crowding(at.stage, node) < current
                && !revision.exceeds_share(at.stage, node)
                && revision.accepts(at, node)
                && self.usage.fit(node, &spec.needs).is_ok()
        };
        let neighbors = neighbors(&revision.deployment.spec, at.stage);
        let rank = |node: &&Node| {
            let has_neighbor = neighbors.iter().any(|&it| revision.after.count(it, &node.id) > 0);
            (
                revision.crowding(at.stage, node),
                !has_neighbor,
                self.total(&node.id),
            )
        };
        self.nodes.values().filter(is_better).min_by_key(rank)
    }

    /// Moves groups of replicas from the fullest nodes to emptier ones.
    fn level_nodes(&mut self, revisions: &mut [Movable<'a>]) {
        // The groups that each node has not offered yet. It offers the last one first.
        let mut offers: BTreeMap<&NodeId, Vec<(usize, BTreeSet<StageIndex>)>> = BTreeMap::new();
        for (index, revision) in revisions.iter().enumerate() {
            for group in connected_stages(&revision.deployment.spec) {
                let replicas = revision.unmoved.iter().filter(|at| group.contains(&at.stage));
                for node in BTreeSet::from_iter(replicas.map(|&at| &at.node)) {
                    offers.entry(node).or_default().push((index, group.clone()));
                }
            }
        }
        for groups in offers.values_mut() {
            // A move ends the sessions that outlast `drain_timeout`.
            groups.sort_by_key(|(index, group)| {
                let mut stages = group.iter().map(|&stage| revisions[*index].spec(stage));
                (stages.all(|it| it.sessions().is_none()), group.len())
            });
        }
        while self.moves.len() < MAX_MOVES
            && let Some(&node) = offers.keys().max_by_key(|node| self.total(node))
        {
            match offers.get_mut(node).and_then(Vec::pop) {
                Some((index, group)) => self.offer_group(&mut revisions[index], &group, node),
                None => drop(offers.remove(node)),
            }
        }
    }

    /// Moves one replica of each of these stages to the emptiest node that takes them all.
    fn offer_group(&mut self, revision: &mut Movable<'a>, stages: &BTreeSet<StageIndex>, from: &NodeId) {
        let emptier = |node: &&Node| self.total(&node.id) + 1 < self.total(from);
        let mut targets = Vec::from_iter(self.nodes.values().filter(emptier));
        targets.sort_by_key(|node| self.total(&node.id));
        let offered = BTreeMap::from_iter(stages.iter().map(|&stage| (stage, revision.last_on(stage, from))));
        for node in targets {
            // A stage with as many replicas on the target is already a neighbor there.
            let count = |stage, node| revision.after.count(stage, node);
            let surplus = stages.iter().filter(|&&it| count(it, from) > count(it, &node.id));
            let group: Option<Vec<_>> = surplus.map(|stage| offered[stage]).collect();
            if let Some(group) = group
                && !group.is_empty()
                && self.total(&node.id) + group.len() < self.total(from)
                && group.iter().all(|at| self.keeps_stage_even(revision, at, node))
                && self.try_to_move(revision, &group, node)
            {
                return;
            }
        }
    }

    fn keeps_stage_even(&self, revision: &mut Movable<'a>, at: &Placement, node: &Node) -> bool {
        let (spec, origin) = (revision.spec(at.stage), &self.nodes[&at.node]);
        revision.after.remove(at, spec, origin);
        let is_even = revision.crowding(at.stage, node) <= revision.crowding(at.stage, origin)
            && !revision.exceeds_share(at.stage, node);
        revision.after.add(at, spec, origin);
        is_even
    }

    /// Moves all of these replicas to a node, or none. They have different stages, and share their node.
    fn try_to_move(&mut self, revision: &mut Movable<'a>, group: &[&'a Placement], node: &'a Node) -> bool {
        let mut targets = Vec::new();
        for &at in group.iter().filter(|at| revision.accepts(at, node)) {
            let needs = &revision.spec(at.stage).needs;
            if let Ok(gpus) = self.usage.fit(node, needs) {
                let node = node.id.clone();
                let to = Placement { node, gpus, ..*at };
                self.usage.add(&to, needs);
                targets.push(to);
            }
        }
        if targets.len() < group.len() || !self.stopped.try_to_add(&revision.deployment.spec, &targets) {
            self.usage.remove_all(&revision.deployment.spec, &targets);
            return false;
        }
        for (&at, to) in group.iter().zip(targets) {
            let spec = revision.spec(at.stage);
            revision.unmoved.remove(at);
            revision.after.remove(at, spec, &self.nodes[&at.node]);
            revision.after.add(&to, spec, node);
            revision.during.add(&to, spec, node);
            *self.totals.entry(&at.node).or_default() -= 1;
            *self.totals.entry(&node.id).or_default() += 1;
            self.moves.push(Move {
                revision: revision.deployment.revision,
                from: at.node.clone(),
                to,
            });
        }
        true
    }
}

/// Divides the stages into groups between which no request passes.
fn connected_stages(spec: &PipelineSpec) -> Vec<BTreeSet<StageIndex>> {
    let stages = (0u16..).map(StageIndex).take(spec.stages.len());
    let mut groups = Vec::from_iter(stages.map(|stage| BTreeSet::from([stage])));
    for (before, after) in spec.edges() {
        let joined = groups.extract_if(.., |group| group.contains(&before) || group.contains(&after));
        let joined = joined.flatten().collect();
        groups.push(joined);
    }
    groups
}

#[cfg(test)]
mod tests;
