//! Commands that change nodes: registration, health, draining and removal.

use mosec_types::topology::{Node, NodeHealth};
use mosec_types::{Incarnation, NodeId};

use super::Effect;
use crate::state::limits::MAX_NODES;
use crate::state::model::Model;
use crate::state::reply::Refusal;

pub(super) fn register(model: &mut Model, node: Node) -> Result<Effect, Refusal> {
    match model.nodes.get(&node.id) {
        Some(known) if known.incarnation > node.incarnation => {
            let offered = node.incarnation;
            let current = known.incarnation;
            return Err(Refusal::StaleIncarnation {
                node: node.id,
                offered,
                current,
            });
        }
        Some(known) if *known == node => return Ok(Effect::AlreadyDone),
        Some(known) if known.incarnation < node.incarnation => forget_agent(model, &node.id),
        None if model.nodes.len() >= MAX_NODES => return Err(Refusal::TooManyNodes(MAX_NODES)),
        _ => {}
    }
    model.nodes.insert(node.id.clone(), node);
    Ok(Effect::Changed)
}

/// Returns whether a node that registers is drained. Settings of operators survive a restart of the node.
pub(super) fn keeps_draining(model: &Model, id: &NodeId, incarnation: Incarnation) -> bool {
    let has_left = |known: &Node| known.incarnation != incarnation && model.leaving_nodes.contains(id);
    model.nodes.get(id).is_some_and(|it| it.draining && !has_left(it))
}

pub(super) fn mark(
    model: &mut Model,
    id: &NodeId,
    incarnation: Incarnation,
    health: NodeHealth,
) -> Result<Effect, Refusal> {
    match model.nodes.get_mut(id) {
        Some(node) if node.incarnation == incarnation && node.health != health => {
            node.health = health;
            Ok(Effect::Changed)
        }
        _ => Ok(Effect::ConditionFailed),
    }
}

pub(super) fn drain(model: &mut Model, id: &NodeId, draining: bool) -> Result<Effect, Refusal> {
    let node = model.nodes.get_mut(id);
    let node = node.ok_or_else(|| Refusal::UnknownNode(id.clone()))?;
    if node.draining == draining {
        return Ok(Effect::AlreadyDone);
    }
    node.draining = draining;
    Ok(Effect::Changed)
}

/// Removes a node. Rejected if the node is up, because the node would register again. Also rejected if the
/// node is suspect and has replicas, because these may still be running.
pub(super) fn remove(model: &mut Model, id: &NodeId) -> Result<Effect, Refusal> {
    let node = model.nodes.get(id);
    let health = node.ok_or_else(|| Refusal::UnknownNode(id.clone()))?.health;
    let replicas = replicas_on(model, id);
    let in_use = match health {
        NodeHealth::Up => true,
        NodeHealth::Suspect => replicas > 0,
        NodeHealth::Down => false,
    };
    if in_use {
        return Err(Refusal::NodeInUse {
            node: id.clone(),
            health: health.name().into(),
            replicas,
        });
    }
    Ok(delete(model, id))
}

pub(super) fn forget(model: &mut Model, id: &NodeId, incarnation: Incarnation) -> Result<Effect, Refusal> {
    let is_down = |node: &Node| node.incarnation == incarnation && node.health == NodeHealth::Down;
    if !model.nodes.get(id).is_some_and(is_down) || replicas_on(model, id) > 0 {
        return Ok(Effect::ConditionFailed);
    }
    Ok(delete(model, id))
}

pub(super) fn mark_temporary(model: &mut Model, id: NodeId, incarnation: Incarnation) -> Effect {
    if model
        .nodes
        .get(&id)
        .is_none_or(|node| node.incarnation != incarnation)
    {
        return Effect::ConditionFailed;
    }
    model.temporary_nodes.insert(id);
    Effect::ChangedOutsideTopology
}

pub(super) fn leave(model: &mut Model, id: &NodeId, incarnation: Incarnation, has_stopped: bool) -> Effect {
    let node = model.nodes.get_mut(id);
    let Some(node) = node.filter(|node| node.incarnation == incarnation) else {
        return Effect::ConditionFailed;
    };
    if has_stopped {
        return delete(model, id);
    }
    node.draining = true;
    model.leaving_nodes.insert(id.clone());
    Effect::Changed
}

/// Removes a node. The planner then moves the replicas that it still has.
fn delete(model: &mut Model, id: &NodeId) -> Effect {
    model.nodes.remove(id);
    forget_agent(model, id);
    Effect::Changed
}

/// Removes the facts that apply to only one run of a node's agent.
fn forget_agent(model: &mut Model, id: &NodeId) {
    model.temporary_nodes.remove(id);
    model.leaving_nodes.remove(id);
}

fn replicas_on(model: &Model, id: &NodeId) -> usize {
    let rollouts = model.rollouts.values();
    let placements = rollouts.flat_map(|rollout| &rollout.deployment.placements);
    placements.filter(|placement| &placement.node == id).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{model, node_id, register, up_node};
    use crate::state::{Command, apply};

    fn leave(state: &mut Model, incarnation: u64, has_stopped: bool) {
        let command = Command::Leave {
            node: node_id("a"),
            incarnation: Incarnation(incarnation),
            has_stopped,
        };
        apply(state, 2, command.into());
    }

    #[test]
    fn leaving_concerns_only_one_incarnation() {
        let (mut state, mut node) = (model(1, [up_node("a")], vec![]), up_node("a"));
        let is_drained = |state: &Model| state.nodes[&node_id("a")].draining;
        leave(&mut state, 1, false);
        node.labels.insert("changed".into(), "yes".into());
        apply(&mut state, 3, register(node.clone()).into());
        assert!(is_drained(&state), "the same agent has registered again");
        node.incarnation = Incarnation(2);
        apply(&mut state, 4, register(node).into());
        leave(&mut state, 1, false);
        leave(&mut state, 1, true);
        assert!(!is_drained(&state) && state.leaving_nodes.is_empty());
        leave(&mut state, 2, false);
        leave(&mut state, 2, true);
        assert!(state.nodes.is_empty() && state.leaving_nodes.is_empty());
    }
}
