//! Decides which templates a node keeps while their stages have no replica there. Pure.

use std::cmp::Reverse;
use std::time::Instant;

use mosec_types::{NodeId, StageKey, Topology};

/// By default, unused templates get the memory of the node divided by this.
const MEMORY_DIVISOR: u64 = 4;

/// A template whose stage has no replica on this node.
pub(super) struct Unused<K> {
    pub(super) key: K,
    pub(super) since: Instant,
    pub(super) bytes: u64,
}

/// Returns whether `node` may get a replica of the stage again.
pub(super) fn may_return(topology: &Topology, node: &NodeId, key: StageKey) -> bool {
    topology.node(node).is_some_and(|node| !node.draining)
        && topology
            .deployment(key.revision)
            .is_some_and(|it| it.phase.needs_replicas())
}

/// Returns the bytes that the unused templates of `node` may have. They get no memory that replicas have reserved.
pub(super) fn budget(topology: &Topology, node: &NodeId, limit: Option<u64>) -> u64 {
    let memory = topology.node(node).map_or(0, |node| node.capacity.memory);
    let reserved = topology.deployments.iter().flat_map(|deployment| {
        let here = deployment.placements.iter().filter(|at| at.node == *node);
        here.filter_map(|at| Some(deployment.spec.stage(at.stage)?.needs.memory))
    });
    reserved
        .fold(memory, u64::saturating_sub)
        .min(limit.unwrap_or(memory / MEMORY_DIVISOR))
}

/// Returns the templates to end. The most recently used ones stay if they fit.
pub(super) fn select<K>(mut unused: Vec<Unused<K>>, mut budget: u64) -> Vec<K> {
    unused.sort_by_key(|template| Reverse(template.since));
    let mut ended = Vec::new();
    for template in unused {
        match budget.checked_sub(template.bytes) {
            Some(rest) => budget = rest,
            None => ended.push(template.key),
        }
    }
    ended
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_oldest_templates_end_first_but_not_for_one_that_does_not_fit() {
        let start = Instant::now();
        let unused = |(key, bytes)| Unused {
            key,
            since: start + Duration::from_secs(key),
            bytes,
        };
        for (budget, ended) in [
            (70, &[][..]),
            (69, &[1]),
            (50, &[2, 1]),
            (49, &[3]),
            (0, &[3, 2, 1]),
        ] {
            assert_eq!(
                select([(2, 10), (3, 50), (1, 10)].map(unused).into(), budget),
                ended,
                "{budget}"
            );
        }
    }
}
