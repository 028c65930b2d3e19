//! Decides how many threads the numerical libraries of a worker may use. Pure.
//!
//! By default, each process uses all processors. Its threads spin while they wait for each other, so two busy processes
//! are much slower than with half of the threads each.

use mosec_types::resources::WHOLE_CPU;
use mosec_types::topology::Deployment;
use mosec_types::{NodeId, StageKey, Topology};

/// Returns the number of threads for a replica of a stage on `node`, which can use this number of `processors`.
///
/// Only replicas of the same stage share the processors. Other stages may need hardly any, and dividing by their number
/// would slow down a model between light stages.
pub(crate) fn thread_count(
    topology: &Topology,
    key: StageKey,
    node: &NodeId,
    processors: u32,
) -> Option<u32> {
    let deployment = topology.deployment(key.revision)?;
    let stage = deployment.spec.stage(key.stage)?;
    if stage.needs.cpus > 0 {
        return Some((stage.needs.cpus / WHOLE_CPU).min(processors).max(1));
    }
    let count = |deployment: &Deployment, is_counted: &dyn Fn(&NodeId) -> bool| {
        let placements = deployment.placements.iter().filter(|placement| {
            let other = deployment.spec.stage(placement.stage);
            other.is_some_and(|other| other.name == stage.name) && is_counted(&placement.node)
        });
        placements.count()
    };
    // A rollout places its replicas one by one. In the end, this node probably has the same share of them as now.
    let revisions = topology
        .deployments
        .iter()
        .filter(|other| other.spec.name == deployment.spec.name);
    let here: usize = revisions
        .clone()
        .map(|other| count(other, &|at| at == node))
        .sum();
    let everywhere: usize = revisions.map(|other| count(other, &|_| true)).sum();
    let expected = stage.replicas as usize * here / everywhere.max(1);
    let replicas = expected.max(count(deployment, &|at| at == node)).max(1);
    Some((processors / u32::try_from(replicas).ok()?).max(1))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mosec_types::spec::PythonSource;
    use mosec_types::topology::{Phase, Placement};
    use mosec_types::{PipelineName, PipelineSpec, ReplicaId, Revision, StageIndex, StageSpec};

    use super::*;

    /// Returns the threads of a model on node `a` with 16 processors, next to a stage with four replicas.
    ///
    /// `revisions`: for each revision, a letter for the node of each replica of the model. The last revision counts.
    fn threads(replicas: u32, cpus: u32, revisions: &[&str]) -> u32 {
        let node = |letter: char| NodeId::new(letter).unwrap();
        let mut stages = ["model", "light"].map(|name| StageSpec::new(name, "module", "Class"));
        (stages[0].replicas, stages[0].needs.cpus, stages[1].replicas) = (replicas, cpus, 4);
        let spec = PipelineSpec::new(
            PipelineName::new("p").unwrap(),
            PythonSource::default(),
            stages.into(),
        );
        let deployments = (1..).zip(revisions).map(|(revision, nodes)| {
            let stages = nodes.chars().map(|letter| (0, letter)).chain([(1, 'a'); 4]);
            let placements = (1..).zip(stages).map(|(replica, (stage, letter))| Placement {
                stage: StageIndex(stage),
                replica: ReplicaId(replica),
                node: node(letter),
                gpus: Vec::new(),
                rank: None,
            });
            Deployment::new(
                Revision(revision),
                Arc::new(spec.clone()),
                Phase::Serving,
                placements.collect(),
            )
        });
        let topology = Topology {
            deployments: deployments.collect(),
            ..Topology::default()
        };
        let key = StageKey {
            revision: Revision(revisions.len() as u64),
            stage: StageIndex(0),
        };
        thread_count(&topology, key, &node('a'), 16).unwrap()
    }

    #[test]
    fn replicas_of_a_stage_on_the_same_node_share_its_processors() {
        for (nodes, expected) in [
            ("a", 16),
            ("aa", 8),
            ("aaa", 5),
            ("abbb", 16),
            ("aaaaaaaaaaaaaaaaa", 1),
        ] {
            assert_eq!(threads(nodes.len() as u32, 0, &[nodes]), expected, "{nodes}");
        }
    }

    #[test]
    fn the_first_replica_of_a_rollout_gets_the_same_threads_as_the_last() {
        assert_eq!(threads(4, 0, &["aaaa", "a"]), 4);
        assert_eq!(threads(4, 0, &["aabb", "a"]), 8);
        assert_eq!(threads(2, 0, &["ab", "a"]), 16);
        assert_eq!(threads(1, 0, &["aaaa", "a"]), 16);
    }

    #[test]
    fn reserved_processors_are_rounded_down_to_what_the_node_has() {
        for (cpus, expected) in [(500, 1), (2000, 2), (2900, 2), (64_000, 16)] {
            assert_eq!(threads(2, cpus, &["aa"]), expected);
        }
    }
}
