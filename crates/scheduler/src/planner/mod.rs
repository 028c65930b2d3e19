//! Decides which node runs which replica. The planner is a pure function: it uses no clock, randomness or I/O.
//!
//! A replica stays on its node as long as the node may run it. Suspect nodes keep their replicas, too, because moving
//! a replica costs a cold start. New replicas go to nodes that are up, not drained, and have the required labels and
//! resources. Each stage is spread evenly. Among equally good nodes, the planner prefers those that have its model
//! files, then those that run neighboring stages of a route or call, then those that have run the pipeline, and then the
//! node with the fewest replicas.
//!
//! Replicas are interchangeable: a stage that shrinks keeps those that work, whatever their numbers. The first replica of
//! each stage has precedence over further ones.
//!
//! A replica on a drained node gets a second placement on another node. The first placement is removed when the replica
//! is ready on the other node. If a node is down and its replica fits nowhere else, the replica keeps its placement,
//! because removing it has no benefit. A replica that requests cannot reach is treated like one on a node that is down.
//! The moves that [`rebalance`] begins also use a second placement.
//!
//! A replica that cannot start moves to a node where its revision has not failed. If there is no such node, the replica
//! stays. Nodes on which workers recently could not start are used last, and so are nodes with a full disk.
//!
//! `spread` and `anti_affinity` apply to all placements of a revision, including the old placements of replicas that
//! are moving. Placements of other revisions do not count.
//!
//! The replicas of a stage with `nodes` have a placement for each rank. [`groups`] has their rules.

pub mod failures;
mod first_replicas;
pub(crate) mod gaps;
mod groups;
mod layout;
mod moves;
pub mod occupied;
pub mod partitions;
pub mod rebalance;
mod unplaced;
pub mod usage;

use std::collections::{BTreeMap, BTreeSet};

use mosec_types::feature::Feature;
use mosec_types::spec::{CONTAINER_RUNTIMES, CONTAINERS_LABEL, HOST_NETWORK_LABEL};
use mosec_types::topology::{Deployment, Node, NodeHealth, Placement};
use mosec_types::{NodeId, PipelineSpec, ReplicaId, StageIndex, StageSpec};

use self::layout::{Layout, label_value};
use self::occupied::Occupied;
use self::partitions::Partitions;
pub use self::unplaced::{NodeShortage, Obstacle, Unplaced};
pub use self::usage::{Shortage, Usage};

/// The planner's input.
#[derive(Debug, Clone, Copy)]
pub struct Input<'a> {
    /// The revision with its current placements.
    pub deployment: &'a Deployment,
    /// Number of replicas that each stage has after the rollout, in stage order. During the rollout, the current
    /// number in `deployment` may be lower.
    pub goal: &'a [u32],
    pub nodes: &'a BTreeMap<NodeId, Node>,
    /// Resources that other revisions use.
    pub usage: &'a Usage,
    /// Placements of the revision whose workers are ready.
    pub ready: &'a BTreeSet<Placement>,
    /// The new placements of replicas that [`rebalance`] moves.
    pub arriving: &'a BTreeSet<Placement>,
    pub avoid: &'a Avoid,
    /// Nodes that probably have the files of the revision.
    pub warm_nodes: &'a BTreeSet<NodeId>,
    /// Nodes that probably have the model files of each stage, or have run it beside a stage with such files.
    pub stage_nodes: &'a BTreeMap<StageIndex, BTreeSet<NodeId>>,
}

/// Nodes and placements where workers recently could not start, or will not start.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Avoid {
    /// Placements of the revision whose workers cannot start.
    pub stuck: BTreeSet<Placement>,
    /// Nodes on which the revision failed.
    pub failed: BTreeSet<NodeId>,
    /// Nodes on which other revisions failed.
    pub suspected: BTreeSet<NodeId>,
    /// Nodes whose agent lacks this feature of the revision. They lose their replicas of the revision.
    pub outdated: BTreeMap<NodeId, Feature>,
    /// Nodes that may lack a feature of the revision. They keep their replicas, but get no new ones.
    pub unreported: BTreeSet<NodeId>,
    /// Placements of the revision that another one waits for. They go first if their stage shrinks.
    pub evicted: BTreeSet<Placement>,
    /// Nodes with a full disk. They keep their replicas, and get new ones only if no other node has room.
    pub full_disks: BTreeSet<NodeId>,
    pub occupied: BTreeMap<NodeId, Occupied>,
    pub partitions: Partitions,
    /// The nodes on which each stage would be cut off, and why. The planner derives them from `partitions`.
    pub stranded: BTreeMap<(StageIndex, NodeId), Obstacle>,
}

impl Avoid {
    fn link_obstacle(&self, stage: StageIndex, node: &NodeId) -> Option<Obstacle> {
        if self.stranded.is_empty() {
            return None;
        }
        self.stranded.get(&(stage, node.clone())).cloned()
    }

    fn is_stranded(&self, at: &Placement) -> bool {
        at.gets_requests() && self.link_obstacle(at.stage, &at.node).is_some()
    }

    fn feature_obstacle(&self, node: &NodeId) -> Option<Obstacle> {
        let outdated = self.outdated.get(node).copied().map(Obstacle::Outdated);
        outdated.or_else(|| self.unreported.contains(node).then_some(Obstacle::Unreported))
    }
}

/// The planned placements.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Plan {
    /// Ordered by stage and replica.
    pub placements: Vec<Placement>,
    /// Replicas that no node can run now.
    pub unplaced: Vec<Unplaced>,
    /// Placements that wait for [`Occupied`] GPUs.
    pub blocked: BTreeSet<Placement>,
    pub coverage: Coverage,
}

impl Plan {
    /// Returns the number of a stage's replicas that no node can run now.
    pub fn unplaced_of(&self, stage: StageIndex) -> u32 {
        self.unplaced.iter().filter(|it| it.stage == stage).count() as u32
    }

    /// Returns the unplaced replica that matters most, because its stage has the fewest placements.
    pub fn main_obstacle(&self) -> Option<&Unplaced> {
        let stages = self.unplaced.chunk_by(|a, b| a.stage == b.stage).map(|it| &it[0]);
        stages.min_by_key(|it| self.placements.iter().filter(|at| at.stage == it.stage).count())
    }
}

/// Whether a revision can serve with its placements, from best to worst. The stage with the worst value decides.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Coverage {
    /// Each stage has a replica that runs, or will probably start.
    #[default]
    Complete,
    /// A stage depends on a new replica on a node where the revision has failed, or on a blocked one.
    Doubtful,
    /// The replicas of a stage cannot start.
    Stuck,
    /// A stage has no replica, except on nodes that are down or cut off.
    Missing,
}

/// Plans the placements of one revision.
pub fn plan(input: Input<'_>) -> Plan {
    partitions::plan(input)
}

fn plan_stages(input: Input<'_>) -> Plan {
    let plan = plan_from(input, &input.deployment.placements);
    let spec = &input.deployment.spec;
    if plan.coverage == Coverage::Complete || spec.stages.len() == 1 || spec.stage_with_nodes().is_some() {
        return plan;
    }
    // Replicas that are stuck would move in circles between the nodes with failures.
    let accepts_failures = plan.coverage == Coverage::Missing && !input.avoid.failed.is_empty();
    first_replicas::rearrange(input, &input.avoid.failed)
        .or_else(|| accepts_failures.then(|| first_replicas::rearrange(input, &BTreeSet::new()))?)
        .map(|placements| plan_from(input, &placements))
        .filter(|other| other.coverage < plan.coverage)
        .unwrap_or(plan)
}

/// Plans a revision as if it had the `current` placements.
fn plan_from(input: Input<'_>, current: &[Placement]) -> Plan {
    let mut planner = Planner::new(input, current);
    // Keep existing replicas before placing new ones. New ones are then placed near their neighbors, and only use
    // free resources.
    let (with_nodes, others): (Vec<_>, Vec<_>) = input
        .deployment
        .stages()
        .partition(|(_, spec)| spec.nodes().is_some());
    let missing_groups: Vec<_> = with_nodes
        .iter()
        .map(|&(stage, spec)| (stage, spec, planner.keep_groups(stage, spec)))
        .collect();
    let missing: Vec<_> = others
        .iter()
        .map(|&(stage, spec)| (stage, spec, planner.keep_replicas(stage, spec)))
        .collect();
    // The resources of other revisions matter only for new placements, and are costly to copy in a large cluster.
    if missing.iter().any(|(_, _, replicas)| !replicas.is_empty())
        || missing_groups.iter().any(|(_, _, replicas)| !replicas.is_empty())
        || !input.avoid.stuck.is_empty()
    {
        planner.count_usage();
    }
    // Groups come first, because they are the hardest to fit.
    for (stage, spec, replicas) in missing_groups {
        planner.place_groups(stage, spec, replicas);
    }
    for (stage, spec, replicas) in missing {
        planner.place_replicas(stage, spec, replicas);
    }
    for &(stage, spec) in &others {
        planner.move_stuck_replicas(stage, spec);
    }
    for &(stage, spec) in &others {
        planner.close_gap(stage, spec);
    }
    planner.avoid_occupied_gpus();
    planner.plan.placements.sort();
    planner.plan.coverage = coverage(input, &planner.plan);
    planner.plan
}

fn coverage(input: Input<'_>, plan: &Plan) -> Coverage {
    let Input {
        deployment, avoid, ..
    } = input;
    let of_replica = |at: &Placement| {
        if input.nodes[&at.node].health == NodeHealth::Down || avoid.is_stranded(at) {
            Coverage::Missing
        } else if avoid.stuck.contains(at) {
            Coverage::Stuck
        } else if plan.blocked.contains(at)
            || (avoid.failed.contains(&at.node) && !deployment.placements.contains(at))
        {
            Coverage::Doubtful
        } else {
            Coverage::Complete
        }
    };
    let of_stage = |(stage, _)| {
        let replicas = plan.placements.iter().filter(|at| at.stage == stage);
        let of_group = |at: &Placement| at.group_in(&plan.placements).map(of_replica).max();
        replicas.filter_map(of_group).min().unwrap_or(Coverage::Missing)
    };
    let stages = deployment
        .stages()
        .filter(|&(stage, _)| deployment.replica_count(stage) > 0);
    stages.map(of_stage).max().unwrap_or_default()
}

/// Returns the first label that the stage requires and the node lacks.
fn label_obstacle(spec: &StageSpec, node: &Node) -> Option<Obstacle> {
    let runs_containers =
        || label_value(node, CONTAINERS_LABEL).is_some_and(|it| CONTAINER_RUNTIMES.contains(&it));
    if spec.image().is_some() && !runs_containers() {
        return Some(Obstacle::NoContainers);
    }
    if spec.image().is_some()
        && spec.nodes().is_some()
        && label_value(node, HOST_NETWORK_LABEL) != Some("true")
    {
        return Some(Obstacle::NoHostNetwork);
    }
    spec.node_selector.iter().find_map(|(key, wanted)| {
        let found = label_value(node, key);
        let differs = found != Some(wanted.as_str());
        differs.then(|| Obstacle::Label {
            key: key.clone(),
            wanted: wanted.clone(),
            found: found.map(str::to_owned),
        })
    })
}

/// Returns why the node accepts no new replicas of a stage. Does not check free resources, `spread` and
/// `anti_affinity`.
fn node_obstacle(spec: &StageSpec, node: &Node, avoid: &Avoid) -> Option<Obstacle> {
    let not_up = (node.health != NodeHealth::Up).then_some(Obstacle::NotUp(node.health));
    let draining = || node.draining.then_some(Obstacle::Draining);
    not_up
        .or_else(draining)
        .or_else(|| label_obstacle(spec, node))
        .or_else(|| avoid.feature_obstacle(&node.id))
}

/// Returns whether the node still offers the GPUs of a replica. It may have lost one, or restarted with others.
fn has_gpus(node: &Node, placement: &Placement, spec: &StageSpec) -> bool {
    placement.gpus.iter().all(|&number| {
        let gpu = node.capacity.gpus.get(number as usize);
        gpu.is_some_and(|gpu| !gpu.is_gap() && gpu.memory >= spec.needs.gpu_memory)
    })
}

struct Planner<'a> {
    input: Input<'a>,
    current: &'a [Placement],
    /// Resources that the replicas of all revisions use. Complete only while new placements are made.
    usage: Usage,
    layout: Layout<'a>,
    plan: Plan,
}

/// A replica that needs a new placement.
#[derive(Debug)]
struct ReplicaToPlace<'a> {
    replica: ReplicaId,
    /// Its previous placement, on a node that is down, or on a drained node where it cannot start. The replica keeps
    /// this placement if no other node can run it.
    previous: Option<&'a Placement>,
}

impl<'a> Planner<'a> {
    fn new(input: Input<'a>, current: &'a [Placement]) -> Self {
        Self {
            input,
            current,
            usage: Usage::default(),
            layout: Layout::new(&input.deployment.spec, input.goal),
            plan: Plan::default(),
        }
    }

    fn count_usage(&mut self) {
        self.usage = self.input.usage.clone();
        self.usage
            .add_all(&self.input.deployment.spec, &self.plan.placements);
    }

    /// Keeps the stage's replicas that may stay, and returns those that need a new placement.
    fn keep_replicas(&mut self, stage: StageIndex, spec: &StageSpec) -> Vec<ReplicaToPlace<'a>> {
        let replicas = self.select_replicas(stage, spec).into_iter();
        replicas
            .filter_map(|(replica, placements)| self.keep_replica(spec, replica, &placements))
            .collect()
    }

    /// Returns as many replicas as the stage should have, with their current placements. New ones get the lowest free numbers.
    fn select_replicas(
        &self,
        stage: StageIndex,
        spec: &StageSpec,
    ) -> BTreeMap<ReplicaId, Vec<&'a Placement>> {
        let count = self.input.deployment.replica_count(stage);
        let mut replicas: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for at in self.current.iter().filter(|at| at.stage == stage) {
            replicas.entry(at.replica).or_default().push(at);
        }
        if !spec.has_one_env() {
            // The number of a replica selects its variables.
            replicas.retain(|replica, _| replica.0 <= count);
        }
        if replicas.len() > count as usize {
            let mut ranked = Vec::from_iter(replicas);
            ranked.sort_by_cached_key(|(_, placements)| {
                let is_evicted = placements.iter().any(|at| self.input.avoid.evicted.contains(at));
                (
                    is_evicted,
                    placements.iter().map(|at| self.defects(at, spec)).min(),
                    placements
                        .iter()
                        .all(|at| self.input.avoid.partitions.doubtful.contains(&at.node)),
                )
            });
            replicas = ranked.into_iter().take(count as usize).collect();
        }
        for replica in (1..=count).map(ReplicaId) {
            if replicas.len() < count as usize {
                replicas.entry(replica).or_default();
            }
        }
        replicas
    }

    /// Returns what is wrong with a placement, starting with the most serious defect.
    fn defects(&self, at: &Placement, spec: &StageSpec) -> [bool; 5] {
        let Some(node) = self.input.nodes.get(&at.node) else {
            return [true; 5];
        };
        [
            node.health == NodeHealth::Down || self.input.avoid.is_stranded(at) || !self.is_allowed(at, spec),
            self.input.avoid.stuck.contains(at),
            !self.input.ready.contains(at),
            node.health != NodeHealth::Up,
            node.draining,
        ]
    }

    /// Returns whether the node of a placement still qualifies, apart from its health.
    fn is_allowed(&self, at: &Placement, spec: &StageSpec) -> bool {
        self.input.nodes.get(&at.node).is_some_and(|node| {
            label_obstacle(spec, node).is_none()
                && !self.input.avoid.outdated.contains_key(&node.id)
                && has_gpus(node, at, spec)
                && self
                    .layout
                    .blocking_constraint(at.stage, spec, at.replica, node)
                    .is_none()
        })
    }

    /// Keeps the placement of a replica that may stay on its node, and returns `None`. Otherwise, returns the replica,
    /// because it needs a new placement. If the node is drained, the old placement remains until the replica is ready
    /// on another node.
    fn keep_replica(
        &mut self,
        spec: &StageSpec,
        replica: ReplicaId,
        placements: &[&'a Placement],
    ) -> Option<ReplicaToPlace<'a>> {
        let followed = self.follow_move(spec, placements);
        if let Some(both @ [_, _]) = followed.as_deref() {
            both.iter().for_each(|&at| self.add_placement(at.clone(), spec));
            return None;
        }
        let placements = followed.as_deref().unwrap_or(placements);
        let nodes = self.input.nodes;
        let ready = self.input.ready;
        let allowed: Vec<_> = placements
            .iter()
            .filter(|at| self.is_allowed(at, spec))
            .copied()
            .collect();
        let node = |placement: &&Placement| &nodes[&placement.node];
        // A drained node keeps a replica so that it serves until it is ready elsewhere. A replica that cannot start
        // does not serve, so it needs only one placement.
        let is_usable = |placement: &&&Placement| {
            let node = node(placement);
            let is_excluded = node.draining && self.input.avoid.stuck.contains(**placement);
            node.health != NodeHealth::Down && !is_excluded && !self.input.avoid.is_stranded(placement)
        };
        let (on_drained, on_others): (Vec<_>, Vec<_>) = allowed
            .iter()
            .filter(is_usable)
            .copied()
            .partition(|placement| node(placement).draining);
        let is_ready = |placement: &&&Placement| ready.contains(**placement);
        let Some(&kept) = on_others.iter().find(is_ready).or(on_others.first()) else {
            // The replica keeps serving on the drained node until it is ready elsewhere.
            let draining = on_drained.iter().find(is_ready).or(on_drained.first());
            if let Some(&draining) = draining {
                self.add_placement(draining.clone(), spec);
            }
            // A rollout makes room only for replicas that have no place.
            let is_rollout = self.input.deployment.phase.is_rollout();
            let previous = allowed
                .first()
                .filter(|at| draining.is_none() && !(is_rollout && self.input.avoid.is_stranded(at)));
            return Some(ReplicaToPlace {
                replica,
                previous: previous.copied(),
            });
        };
        self.add_placement(kept.clone(), spec);
        // The replica also keeps its placement on the drained node until the other placement is ready.
        if !ready.contains(kept)
            && let Some(&draining) = on_drained.iter().find(is_ready)
        {
            self.add_placement(draining.clone(), spec);
        }
        None
    }

    fn place_replicas(&mut self, stage: StageIndex, spec: &StageSpec, replicas: Vec<ReplicaToPlace<'a>>) {
        if replicas.is_empty() {
            return;
        }
        let target = self.stage_to_place(stage, spec);
        for ReplicaToPlace { replica, previous } in replicas {
            let found = self.best_node(&target, replica, |_| true);
            // Replicas that were placed in the meantime may now exclude this one from its previous node.
            let may_stay = |at: &&Placement| {
                let node = &self.input.nodes[&at.node];
                let is_newcomer = |other: &Placement| other.node == at.node && !self.current.contains(other);
                let is_displaced =
                    !self.usage.admits(node, at, &spec.needs) && self.plan.placements.iter().any(is_newcomer);
                !is_displaced
                    && self
                        .layout
                        .blocking_constraint(stage, spec, replica, node)
                        .is_none()
            };
            if let Some(previous) = previous.filter(|at| found.is_none() && may_stay(at)) {
                self.add_placement(previous.clone(), spec);
            }
            match found {
                Some((node, gpus)) => {
                    let placement = Placement {
                        stage,
                        replica,
                        node,
                        gpus,
                        rank: None,
                    };
                    self.add_placement(placement, spec);
                }
                None => {
                    let unplaced = self.explain_unplaced(stage, spec, replica);
                    self.plan.unplaced.push(unplaced);
                }
            }
        }
    }

    fn obstacle(&self, stage: StageIndex, spec: &StageSpec, node: &Node) -> Option<Obstacle> {
        node_obstacle(spec, node, self.input.avoid)
            .or_else(|| self.input.avoid.link_obstacle(stage, &node.id))
    }

    fn stage_to_place<'s>(&self, stage: StageIndex, spec: &'s StageSpec) -> StageToPlace<'s> {
        let is_suitable = |node: &&Node| self.obstacle(stage, spec, node).is_none();
        let suitable_nodes = self.input.nodes.values().filter(is_suitable).count();
        StageToPlace {
            stage,
            spec,
            neighbors: neighbors(&self.input.deployment.spec, stage),
            share: self.layout.share(stage, suitable_nodes),
        }
    }

    /// Moves the stage's replicas that cannot start to suitable nodes where the revision has not failed. If there are
    /// no such nodes, the replicas stay.
    fn move_stuck_replicas(&mut self, stage: StageIndex, spec: &StageSpec) {
        let avoid = self.input.avoid;
        let is_stuck = |at: &&Placement| at.stage == stage && avoid.stuck.contains(*at);
        let stuck: Vec<_> = self.plan.placements.iter().filter(is_stuck).cloned().collect();
        if stuck.is_empty() {
            return;
        }
        let target = self.stage_to_place(stage, spec);
        for from in stuck {
            let is_good = |node: &Node| !avoid.failed.contains(&node.id);
            if let Some(place) = self.best_node(&target, from.replica, is_good) {
                self.move_replica(&from, spec, place);
            }
        }
    }

    fn move_replica(&mut self, from: &Placement, spec: &StageSpec, (node, gpus): (NodeId, Vec<u32>)) {
        // The layout still counts the old placement. This may prevent another replica from moving, but only until
        // the next plan.
        self.usage.remove(from, &spec.needs);
        self.plan.placements.retain(|at| at != from);
        self.add_placement(Placement { node, gpus, ..*from }, spec);
    }

    fn explain_unplaced(&self, stage: StageIndex, spec: &StageSpec, replica: ReplicaId) -> Unplaced {
        let reason = |node: &Node| {
            let full = || self.usage.fit(node, &spec.needs).err().map(Obstacle::Full);
            self.obstacle(stage, spec, node)
                .or_else(|| self.layout.blocking_constraint(stage, spec, replica, node))
                .or_else(full)
                .map(|obstacle| (node.id.clone(), obstacle))
        };
        let reasons = self.input.nodes.values().filter_map(reason).collect();
        Unplaced {
            stage,
            name: spec.name.clone(),
            replica,
            reasons,
            shortage: None,
        }
    }

    /// Returns the best node for a replica among those that `allowed` accepts, and the GPUs to use there.
    fn best_node(
        &self,
        target: &StageToPlace<'_>,
        replica: ReplicaId,
        allowed: impl Fn(&Node) -> bool,
    ) -> Option<(NodeId, Vec<u32>)> {
        let &StageToPlace {
            stage, spec, share, ..
        } = target;
        let fits = |node: &'a Node| {
            let gpus = self.usage.fit(node, &spec.needs).ok()?;
            let obstacle = self
                .obstacle(stage, spec, node)
                .or_else(|| self.layout.blocking_constraint(stage, spec, replica, node));
            obstacle.is_none().then_some((node, gpus))
        };
        let earlier_nodes = self.input.stage_nodes.get(&stage);
        let rank = |(node, _): &(&Node, Vec<u32>)| {
            let is_new = earlier_nodes.is_none_or(|nodes| !nodes.contains(&node.id));
            let own_replicas = self.layout.count(stage, &node.id);
            let neighbors = target.neighbors.iter();
            let neighbor_replicas: u32 = neighbors.map(|&stage| self.layout.count(stage, &node.id)).sum();
            // Neighboring stages attract a replica only if they have more replicas on the node than its own stage.
            let attraction = neighbor_replicas.saturating_sub(own_replicas);
            let Avoid {
                failed,
                suspected,
                full_disks,
                partitions,
                ..
            } = self.input.avoid;
            let is_tried = || replica.0 > 1 && own_replicas == 0 && self.may_try(&node.id);
            (
                (
                    failed.contains(&node.id),
                    partitions.from_gateways.contains(&node.id),
                    full_disks.contains(&node.id),
                    suspected.contains(&node.id) && !is_tried(),
                ),
                self.layout.evenness(stage, spec, node, share),
                own_replicas,
                partitions.doubtful.contains(&node.id),
                // A download is slow, and fails if the source has changed.
                is_new && !spec.model_files.is_empty(),
                std::cmp::Reverse(attraction),
                is_new,
                !self.input.warm_nodes.contains(&node.id),
                self.usage.replica_count(&node.id),
            )
        };
        // `min_by_key` returns the first of several equally good nodes, and nodes are ordered by name.
        let nodes = self.input.nodes.values().filter(|node| allowed(node));
        let best = nodes.filter_map(fits).min_by_key(rank);
        best.map(|(node, gpus)| (node.id.clone(), gpus))
    }

    /// Returns whether a further replica may start on a suspected node. Failures on several nodes usually mean a broken
    /// revision, which must not crowd others on the last node. Only one node is tried, as that fails no rollout.
    fn may_try(&self, node: &NodeId) -> bool {
        let Input { avoid, ready, .. } = self.input;
        let tries_other =
            |at: &Placement| at.node != *node && avoid.suspected.contains(&at.node) && !ready.contains(at);
        avoid.suspected.len() > 1 && avoid.failed.is_empty() && !self.plan.placements.iter().any(tries_other)
    }

    fn add_placement(&mut self, placement: Placement, spec: &StageSpec) {
        self.usage.add(&placement, &spec.needs);
        // Replicas are only placed on known nodes.
        if let Some(node) = self.input.nodes.get(&placement.node) {
            self.layout.add(&placement, spec, node);
        }
        self.plan.placements.push(placement);
    }
}

/// A stage whose replicas need new placements, and its requirements.
struct StageToPlace<'a> {
    stage: StageIndex,
    spec: &'a StageSpec,
    neighbors: BTreeSet<StageIndex>,
    /// Maximum number of nodes that the stage should use, or `None` for no limit. See [`Layout::share`].
    share: Option<usize>,
}

/// Returns the stages directly before and after `stage` on any route, and its callers and callees.
fn neighbors(spec: &PipelineSpec, stage: StageIndex) -> BTreeSet<StageIndex> {
    spec.edges()
        .filter_map(|edge| match edge {
            (before, after) if after == stage => Some(before),
            (before, after) if before == stage => Some(after),
            _ => None,
        })
        .collect()
}

#[cfg(test)]
mod tests;
