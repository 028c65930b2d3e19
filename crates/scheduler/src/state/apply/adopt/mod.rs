//! Cluster histories. A history is one Raft log with its ID.
//!
//! A control plane that has lost its disks starts a new history. The workers, gateways and agents of the
//! former history keep running. When an operator accepts the new history, the control plane adopts the
//! revisions that still run.

use std::collections::BTreeMap;

use mosec_types::topology::{Activity, Deployment, Node, NodeHealth, Phase};
use mosec_types::{ApiKey, ClusterHistory, HistoryId, KeySet, PipelineName, StageIndex, Topology};

use super::Effect;
use super::revisions::check_routes;
use crate::state::command::Command;
use crate::state::model::audit::Origin;
use crate::state::model::keys::Keys;
use crate::state::model::revision_log::{Outcome, RevisionRecord};
use crate::state::model::{Model, Rollout, VERSION_GAP};
use crate::state::reply::Refusal;

/// Maximum number of placements per log entry. They take a few KiB. The rest of the maximum size of 64 KiB is
/// left for the specification.
const MAX_PLACEMENTS_PER_ENTRY: usize = 128;

pub(super) fn begin_history(model: &mut Model, id: HistoryId) -> Result<Effect, Refusal> {
    if model.history.is_some() {
        return Ok(Effect::ConditionFailed);
    }
    model.history = Some(ClusterHistory {
        // A new log starts with low versions, so a high version means that the state was restored from a
        // backup. The backup is from an earlier build, which did not store a history.
        restored: model.version >= VERSION_GAP,
        ..ClusterHistory::new(id)
    });
    Ok(Effect::Changed)
}

/// Replaces the history `former`, whose last known version is `last_version`. `version` is the version that
/// this change creates.
pub(super) fn accept_history(
    model: &mut Model,
    version: u64,
    former: HistoryId,
    last_version: u64,
) -> Result<Effect, Refusal> {
    let Some(history) = model.history.as_mut() else {
        return Ok(Effect::ConditionFailed);
    };
    if history.includes(former) {
        return Ok(Effect::ConditionFailed);
    }
    history.replaces.insert(former);
    // Skip the versions that the former history may have used. Versions become revision numbers, which must
    // stay unique.
    let next = last_version.saturating_add(VERSION_GAP);
    model.version_offset = model.version_offset.saturating_add(next.saturating_sub(version));
    Ok(Effect::Changed)
}

pub(super) fn adopt(model: &mut Model, mut rollout: Rollout, origin: Origin) -> Result<Effect, Refusal> {
    let Deployment {
        revision,
        spec,
        phase,
        ..
    } = &rollout.deployment;
    if let Some(known) = model.rollouts.get_mut(revision) {
        let known = &mut known.deployment;
        if known.spec != *spec {
            return Err(Refusal::NumberTaken {
                revision: *revision,
                pipeline: known.spec.name.clone(),
            });
        }
        known.placements.append(&mut rollout.deployment.placements);
        known.placements.sort();
        known.placements.dedup();
        return Ok(Effect::Changed);
    }
    check_routes(model, spec)?;
    let outcome = match phase {
        Phase::Starting => Outcome::Starting,
        Phase::Canary => Outcome::Canary,
        Phase::Rolling => Outcome::Rolling,
        Phase::Serving => Outcome::Serving,
        Phase::Retiring | Phase::Failed { .. } => return Ok(Effect::ConditionFailed),
    };
    rollout.promoted = matches!(phase, Phase::Rolling | Phase::Serving) || spec.rollout.canary.is_none();
    let record = RevisionRecord {
        revision: *revision,
        spec: spec.clone(),
        origin,
        rollback_of: None,
        stage_nodes: Default::default(),
        outcome,
    };
    let log = model.revision_logs.entry(spec.name.clone()).or_default();
    log.add_revision(record);
    if spec.idle_timeout.is_some()
        && rollout
            .deployment
            .replica_counts()
            .iter()
            .all(|&count| count == 0)
    {
        rollout.deployment.activity = Activity::Stopped;
    }
    rollout.keep_extra_replicas();
    model.rollouts.insert(rollout.deployment.revision, rollout);
    Ok(Effect::Changed)
}

/// Returns the commands that add the revocations, API keys, nodes and running revisions of a former history to `model`.
///
/// Skips pipelines that already serve in `model`, because their new revisions replace the former ones.
pub fn commands_to_adopt(
    model: &Model,
    former: &Topology,
    healthy_deadline_ms: u64,
    origin: &Origin,
) -> Vec<Command> {
    // The patterns name every field, so that each new one needs a decision.
    let Topology {
        version: _,
        history: _,
        nodes,
        deployments,
        keys,
        // Each process knows the authorities from its identity.
        trust,
    } = former;
    let revoked = trust
        .revoked
        .iter()
        .filter(|(account, until)| !model.trust.is_revoked(account, **until));
    let revocations = revoked.map(|(account, &until)| Command::Revoke {
        account: account.clone(),
        // A time in the future would lock the account out for good.
        until_unix_ms: Some(until.min(origin.at_unix_ms)),
        origin: origin.clone(),
    });
    let mut commands: Vec<_> = revocations
        .chain(commands_for_keys(&model.keys, keys, origin))
        .collect();
    for node in nodes {
        let Node {
            id,
            incarnation,
            address,
            health,
            labels,
            draining,
            capacity,
            build,
        } = node.clone();
        // Agents register themselves, but some may do so late. Without their nodes, the planner would move their
        // replicas.
        if !model.nodes.contains_key(&id) {
            if health == NodeHealth::Down {
                continue;
            }
            commands.push(Command::RegisterNode {
                id: id.clone(),
                incarnation,
                address,
                labels,
                capacity,
                build,
            });
        }
        if draining {
            let origin = origin.clone();
            commands.push(Command::DrainNode {
                node: id,
                draining,
                origin,
            });
        }
    }
    let is_served_here = |pipeline: &PipelineName| {
        let serving = model.serving(pipeline);
        serving.is_some_and(|rollout| former.deployment(rollout.deployment.revision).is_none())
    };
    let running = deployments
        .iter()
        .filter(|deployment| deployment.phase.needs_replicas());
    for deployment in running.filter(|deployment| !is_served_here(&deployment.spec.name)) {
        let mut parts: Vec<_> = deployment.placements.chunks(MAX_PLACEMENTS_PER_ENTRY).collect();
        if parts.is_empty() {
            parts.push(&[]);
        }
        commands.extend(parts.into_iter().map(|part| Command::Adopt {
            revision: deployment.revision,
            spec: deployment.spec.clone(),
            phase: deployment.phase.clone(),
            weight: deployment.weight,
            replicas: deployment.replica_counts(),
            scale: scale_of(former, deployment),
            places: part.iter().cloned().collect(),
            healthy_deadline_ms,
            origin: origin.clone(),
        }));
    }
    commands
}

/// Returns the commands that add the keys of a former history. A key of this history replaces a former key with
/// the same name.
fn commands_for_keys(keys: &Keys, former: &KeySet, origin: &Origin) -> Vec<Command> {
    let count = former.gateways;
    let gateways = (count > keys.gateways).then_some(Command::CountGateways { count });
    let missing = former.keys.iter().filter(|key| keys.find_conflict(key).is_none());
    let create = |key: &ApiKey| Command::CreateKey {
        key: Box::new(key.clone()),
        origin: origin.clone(),
    };
    gateways.into_iter().chain(missing.map(create)).collect()
}

/// Returns the replica counts of a serving revision that its specification does not allow. Returns none during a
/// rollout, when the revision temporarily has fewer replicas.
fn scale_of(former: &Topology, deployment: &Deployment) -> BTreeMap<StageIndex, u32> {
    let is_rollout = |other: &Deployment| other.phase.is_rollout() && other.spec.name == deployment.spec.name;
    if deployment.phase != Phase::Serving
        || !deployment.activity.has_replicas()
        || former.deployments.iter().any(is_rollout)
    {
        return BTreeMap::new();
    }
    let stages = deployment.stages().map(|(stage, spec)| {
        (
            stage,
            spec.replicas..=spec.max_replicas.unwrap_or(spec.replicas),
            deployment.replica_count(stage),
        )
    });
    let scaled = stages.filter(|(_, specified, count)| !specified.contains(count));
    scaled.map(|(stage, _, count)| (stage, count)).collect()
}

#[cfg(test)]
mod tests;
