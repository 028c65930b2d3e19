//! Keeps replicas off the nodes on which requests would not arrive, or could not continue (ADR 79).

use std::collections::{BTreeMap, BTreeSet};

use mosec_types::topology::{Deployment, NodeHealth, Placement};
use mosec_types::{NodeId, PipelineSpec, StageIndex};

use super::{Avoid, Coverage, Input, Obstacle, Plan, plan_stages};

/// Number of plans within which a return to the current placements is detected.
const MAX_CYCLE: usize = 8;

/// A stage on a node.
pub(crate) type Site<'a> = (StageIndex, &'a NodeId);

/// The links that cannot be opened, although the agents at their ends run.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Partitions {
    /// Nodes that no gateway reaches.
    pub(crate) from_gateways: BTreeSet<NodeId>,
    /// The nodes that one gateway cannot reach, although it shares another node with all gateways.
    pub(crate) of_each_gateway: Vec<BTreeSet<NodeId>>,
    /// For each node, the agents that cannot reach it.
    pub(crate) from_agents: BTreeMap<NodeId, BTreeSet<NodeId>>,
    /// Nodes that any process cannot reach, although it has other links.
    pub(crate) doubtful: BTreeSet<NodeId>,
}

/// The stage that has to move if it has no link at all with its neighbor.
#[derive(Clone, Copy)]
pub(crate) enum Mover {
    Receiver,
    Sender,
}

impl Partitions {
    fn is_empty(&self) -> bool {
        self.from_gateways.is_empty() && self.from_agents.is_empty()
    }

    /// Returns the sites of a revision that are cut off.
    pub(crate) fn stranded<'a>(&self, deployment: &'a Deployment) -> BTreeSet<Site<'a>> {
        stranded(
            &deployment.spec,
            &deployment.placements,
            Mover::Receiver,
            |from, to| self.is_open(from, to),
        )
    }

    /// `from` is `None` for the gateways.
    fn is_open(&self, from: Option<&NodeId>, to: &NodeId) -> bool {
        match from {
            None => !self.from_gateways.contains(to),
            Some(from) => self.from_agents.get(to).is_none_or(|it| !it.contains(from)),
        }
    }

    /// Returns why a site is stranded among these `placements`.
    fn obstacle(&self, spec: &PipelineSpec, placements: &[&Placement], (stage, node): Site<'_>) -> Obstacle {
        let broken = spec.edges().find_map(|edge| {
            placements.iter().find_map(|peer| {
                if edge == (peer.stage, stage) && !self.is_open(Some(&peer.node), node) {
                    return Some(Obstacle::NoLinkFrom(peer.node.clone()));
                }
                (edge == (stage, peer.stage) && !self.is_open(Some(node), &peer.node))
                    .then(|| Obstacle::NoLinkTo(peer.node.clone()))
            })
        });
        broken.unwrap_or(Obstacle::Unreachable)
    }

    /// Returns whether only one agent has failed to reach a node, so that the fault may be at either end.
    fn is_ambiguous(&self, node: &NodeId) -> bool {
        self.is_open(None, node) && self.from_agents.get(node).is_some_and(|it| it.len() == 1)
    }
}

/// Returns the sites that no request reaches, or that reach no replica of their next stage or callee.
///
/// `is_open` says whether the first node has a link to the second one. `None` stands for the gateways. A stage without any
/// usable site strands no neighbor, because their links are unknown until it has one.
pub(crate) fn stranded<'a>(
    spec: &PipelineSpec,
    placements: impl IntoIterator<Item = &'a Placement>,
    mover: Mover,
    is_open: impl Fn(Option<&NodeId>, &NodeId) -> bool,
) -> BTreeSet<Site<'a>> {
    let is_first = |stage| spec.routes.iter().any(|route| route.first() == Some(stage));
    let sites = placements
        .into_iter()
        .filter(|at| at.gets_requests())
        .map(|at| (at.stage, &at.node));
    let (mut found, mut usable): (BTreeSet<_>, BTreeSet<_>) =
        sites.partition(|&(stage, node)| is_first(stage) && !is_open(None, node));
    let sends_first = matches!(mover, Mover::Sender);
    for sends in [sends_first, !sends_first] {
        for (from, to) in spec.edges() {
            let (own, neighbor) = if sends { (from, to) } else { (to, from) };
            let peers = Vec::from_iter(usable.iter().filter(|it| it.0 == neighbor).map(|it| it.1));
            usable.retain(|&(stage, node)| {
                let is_linked = |&peer: &&NodeId| {
                    let (from, to) = if sends { (node, peer) } else { (peer, node) };
                    from == to || is_open(Some(from), to)
                };
                let is_usable = stage != own || peers.is_empty() || peers.iter().any(is_linked);
                found.extend((!is_usable).then_some((stage, node)));
                is_usable
            });
        }
    }
    found
}

/// Plans a revision around the broken links.
///
/// A move can cut off neighbors, which then move too. If that leads back to the current placements without any gain, they stay.
pub(super) fn plan(input: Input<'_>) -> Plan {
    let first = plan_for_gateways(input);
    let current = &input.deployment.placements;
    let partitions = &input.avoid.partitions;
    if (partitions.is_empty() && partitions.of_each_gateway.is_empty()) || first.placements == *current {
        return first;
    }
    let mut deployment = input.deployment.clone();
    let mut best = first.coverage;
    deployment.placements.clone_from(&first.placements);
    for _ in 1..MAX_CYCLE {
        let next = plan_for_gateways(Input {
            deployment: &deployment,
            ..input
        });
        if next.placements == *current && next.coverage <= best {
            return next;
        }
        if next.placements == deployment.placements {
            break;
        }
        deployment.placements = next.placements;
        best = best.min(next.coverage);
    }
    first
}

/// Plans a revision so that each gateway reaches a replica of its first stages, as far as the nodes have room.
fn plan_for_gateways(input: Input<'_>) -> Plan {
    let plan = plan_linked(input);
    let deployment = input.deployment;
    let unreached = &input.avoid.partitions.of_each_gateway;
    if unreached.is_empty() {
        return plan;
    }
    let stays = |node: &NodeId| input.nodes.get(node).is_some_and(|it| !it.draining);
    let is_serving = deployment.phase.accepts_requests() && !deployment.activity.awaits_start();
    let mut avoid = input.avoid.clone();
    for stage in deployment.spec.routes.iter().filter_map(|route| route.first()) {
        let of_stage = plan
            .placements
            .iter()
            .filter(|at| at.stage == stage && at.gets_requests());
        let (staying, leaving): (Vec<_>, Vec<_>) = of_stage.partition(|at| stays(&at.node));
        // A move must not interrupt the other gateways.
        let may_move = !is_serving
            || !leaving.is_empty()
            || !staying.iter().any(|at| deployment.placements.contains(at));
        if may_move
            && unreached
                .iter()
                .any(|nodes| staying.iter().all(|at| nodes.contains(&at.node)))
        {
            let nodes = unreached.iter().flatten().filter(|node| stays(node));
            avoid
                .stranded
                .extend(nodes.map(|node| ((stage, node.clone()), Obstacle::PartlyUnreachable)));
        }
    }
    if avoid.stranded.is_empty() {
        return plan;
    }
    let other = plan_linked(Input {
        avoid: &avoid,
        ..input
    });
    let moved = other
        .placements
        .iter()
        .filter(|at| stays(&at.node) && !avoid.is_stranded(at));
    let has_room = moved.count() >= plan.placements.iter().filter(|at| stays(&at.node)).count();
    if has_room && other.coverage <= plan.coverage {
        other
    } else {
        plan
    }
}

/// Plans a revision without stranded replicas, as far as the nodes have room.
fn plan_linked(input: Input<'_>) -> Plan {
    let partitions = &input.avoid.partitions;
    let deployment = input.deployment;
    if partitions.is_empty() {
        return plan_stages(input);
    }
    let (plan, avoid) = plan_moving(input, Mover::Receiver);
    // The sender may still answer on another route, or with a fallback.
    let may_serve = deployment.phase.accepts_requests()
        && !deployment.placements.is_empty()
        && (deployment.spec.routes.len() > 1 || deployment.spec.calls().next().is_some());
    let is_ambiguous = avoid
        .stranded
        .keys()
        .any(|(_, node)| partitions.is_ambiguous(node));
    if plan.coverage != Coverage::Missing || may_serve || !is_ambiguous {
        return plan;
    }
    std::cmp::min_by_key(plan, plan_moving(input, Mover::Sender).0, |it| it.coverage)
}

/// Plans again until no further replica is stranded, because that depends on the places of its neighbors.
///
/// This includes current replicas that the plan cuts off. Otherwise, it would seem complete, and the next one would undo it.
fn plan_moving(input: Input<'_>, mover: Mover) -> (Plan, Avoid) {
    let partitions = &input.avoid.partitions;
    let spec = &input.deployment.spec;
    let current = &input.deployment.placements;
    let find = |placements: &[Placement]| {
        let runs = |at: &&Placement| {
            input
                .nodes
                .get(&at.node)
                .is_some_and(|it| it.health != NodeHealth::Down)
        };
        let running = Vec::from_iter(placements.iter().filter(runs));
        let sites = stranded(spec, running.iter().copied(), mover, |from, to| {
            partitions.is_open(from, to)
        });
        let explain = |site: Site<'_>| {
            (
                (site.0, site.1.clone()),
                partitions.obstacle(spec, &running, site),
            )
        };
        BTreeMap::from_iter(sites.into_iter().map(explain))
    };
    let mut avoid = input.avoid.clone();
    avoid.stranded.extend(find(current));
    for stage in spec.routes.iter().filter_map(|route| route.first()) {
        avoid.stranded.extend(
            partitions
                .from_gateways
                .iter()
                .map(|node| ((stage, node.clone()), Obstacle::Unreachable)),
        );
    }
    loop {
        let plan = plan_stages(Input {
            avoid: &avoid,
            ..input
        });
        let mut found = find(&plan.placements);
        found.retain(|site, _| !avoid.stranded.contains_key(site));
        // New replicas give way first, which may save the current ones.
        let is_new = |(stage, node): &(StageIndex, NodeId)| {
            !current.iter().any(|at| at.stage == *stage && at.node == *node)
        };
        if found.keys().any(is_new) {
            found.retain(|site, _| is_new(site));
        }
        if found.is_empty() {
            return (plan, avoid);
        }
        avoid.stranded.extend(found);
    }
}
