//! The advice to spread the replicas, if one node has far more than another, or all those of a stage.

use std::collections::BTreeSet;

use mosec_api::proto::ReplicaMove;

use super::{NodeReport, Report};

/// Returns the fullest and the emptiest of the nodes that accept replicas, if they differ enough for advice.
fn uneven_nodes(report: &Report) -> Option<(&NodeReport, &NodeReport)> {
    let nodes = || report.nodes.iter().filter(|it| it.health == "up" && !it.draining);
    let fullest = nodes().max_by_key(|it| it.replicas)?;
    let emptiest = nodes().min_by_key(|it| it.replicas)?;
    // Such as 4 and 0, or 10 and 3. Smaller differences are normal, because the stages of a pipeline stay together.
    (fullest.replicas >= 2 * emptiest.replicas + 4).then_some((fullest, emptiest))
}

/// Returns the revision and the name of each stage whose several replicas would all fail with one node.
fn stages_on_one_node(report: &Report) -> impl Iterator<Item = (u64, &str)> {
    let serving = report
        .pipelines
        .iter()
        .filter(|it| it.phase == "serving" && report.nodes.len() > 1);
    serving.flat_map(|revision| {
        let stages = revision.replicas.chunk_by(|a, b| a.stage == b.stage);
        let on_one_node = stages.filter(|all| all.len() > 1 && all.iter().all(|it| it.node == all[0].node));
        on_one_node.map(|all| (revision.revision, all[0].stage.as_str()))
    })
}

/// Returns whether [`advice`] could have any.
pub(crate) fn is_uneven(report: &Report) -> bool {
    uneven_nodes(report).is_some() || stages_on_one_node(report).next().is_some()
}

/// `moves`: those that the leader would make.
pub(crate) fn advice(report: &Report, moves: &[ReplicaMove]) -> Option<String> {
    let problem = if let Some((fullest, emptiest)) = uneven_nodes(report).filter(|_| !moves.is_empty()) {
        format!(
            "node {} has {} replicas, and node {} has {}",
            fullest.name, fullest.replicas, emptiest.name, emptiest.replicas
        )
    } else {
        let stages = BTreeSet::from_iter(stages_on_one_node(report));
        let found = moves
            .iter()
            .find(|it| stages.contains(&(it.revision, it.stage.as_str())))?;
        format!(
            "all replicas of {} stage {} are on node {}",
            found.pipeline, found.stage, found.from
        )
    };
    Some(format!(
        "\n{problem}: spread them with `mosectl node rebalance`\n"
    ))
}
