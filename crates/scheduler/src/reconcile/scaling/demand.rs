//! Adds the requests to the load of a stage that it holds back at the start of its routes (ADR 52).

use std::collections::BTreeSet;

use mosec_types::{PipelineSpec, StageIndex};

use crate::reports::load::StageLoad;

/// Returns the load that a fully used stage would have if it did not slow down the stages before it.
pub(super) fn with_held_back(
    spec: &PipelineSpec,
    stage: StageIndex,
    load_of: impl Fn(StageIndex) -> StageLoad,
) -> StageLoad {
    let leads_only_here = |&first: &StageIndex| {
        let mut routes = spec.routes.iter().filter(|route| route.stages.contains(&first));
        first != stage && !spec.is_called(first) && routes.all(|route| route.stages.contains(&stage))
    };
    let firsts = BTreeSet::from_iter(spec.routes.iter().filter_map(|route| route.first()));
    let mut load = load_of(stage);
    let mut arrivals = 0.0;
    for first in firsts.into_iter().filter(leads_only_here).map(&load_of) {
        // Without both queues, the first stage may have more arrivals only because it refuses invalid requests.
        if load.queued > 0.0 && first.queued > 0.0 {
            arrivals += first.arrivals;
            load.open += first.queued;
            load.queued += first.queued;
        }
    }
    load.arrivals = load.arrivals.max(arrivals);
    load
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{gpu_stage, pipeline};

    #[test]
    fn only_a_queue_that_waits_for_the_stage_counts() {
        let demand = |spec: &PipelineSpec, queues: [f64; 2]| {
            let load = with_held_back(spec, StageIndex(1), |StageIndex(index)| StageLoad {
                arrivals: [100.0, 10.0][usize::from(index)],
                queued: queues[usize::from(index)],
                ..StageLoad::default()
            });
            (load.arrivals, load.queued)
        };
        let mut spec = pipeline("p", vec![gpu_stage("A", 1), gpu_stage("B", 1)]);
        spec.routes.push(spec.routes[0].clone());
        assert_eq!(demand(&spec, [270.0, 2.0]), (100.0, 272.0));
        assert_eq!(demand(&spec, [270.0, 0.0]), (10.0, 0.0));
        assert_eq!(demand(&spec, [0.0, 2.0]), (10.0, 2.0));
        spec.routes[1].stages.pop();
        assert_eq!(demand(&spec, [270.0, 2.0]), (10.0, 2.0));
    }
}
