//! Decides which stages wait if the queue of the next stage is full. Pure.
//!
//! A stage that waits keeps the credit of its batch, so a slow stage slows down all stages before it. If routes cross, such
//! as `[a, b]` and `[b, a]`, stages could wait for each other until the deadlines of their requests. In each cycle, at least
//! one stage therefore does not wait, and the next stage rejects its results if there are too many.

use std::collections::BTreeSet;

use mosec_types::{PipelineSpec, StageIndex};

/// Returns the next stages for which `stage` waits.
pub(crate) fn awaited_stages(spec: &PipelineSpec, stage: StageIndex) -> BTreeSet<StageIndex> {
    let next = spec.routes.iter().filter_map(|route| route.next(stage));
    next.filter(|&next| waits_for(spec, stage, next)).collect()
}

/// Returns whether `stage` waits for `next`.
///
/// Each cycle contains a step to a stage that is earlier in the pipeline's list. Stages do not wait in these steps.
fn waits_for(spec: &PipelineSpec, stage: StageIndex, next: StageIndex) -> bool {
    stage < next || !leads_to(spec, next, stage)
}

/// Returns whether `to` can be reached from `from`. Each step on the way may belong to a different route.
fn leads_to(spec: &PipelineSpec, from: StageIndex, to: StageIndex) -> bool {
    let mut visited = BTreeSet::from([from]);
    let mut unvisited = vec![from];
    while let Some(stage) = unvisited.pop() {
        if stage == to {
            return true;
        }
        let next = spec.routes.iter().filter_map(|route| route.next(stage));
        unvisited.extend(next.filter(|&next| visited.insert(next)));
    }
    false
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::tests::spec_with_routes;

    const STAGES: u16 = 6;

    #[test]
    fn stages_wait_for_the_next_stage_except_for_one_step_of_each_cycle() {
        for (routes, stage, expected) in [
            (vec![vec![0, 1], vec![0]], 0, vec![1]),
            (vec![vec![0, 1]], 1, vec![]),
            // The route goes backwards in the list, but there is no cycle.
            (vec![vec![2, 1, 0]], 2, vec![1]),
            (vec![vec![0, 1], vec![1, 0]], 0, vec![1]),
            (vec![vec![0, 1], vec![1, 0]], 1, vec![]),
            (vec![vec![0, 1], vec![1, 2], vec![2, 0]], 1, vec![2]),
            (vec![vec![0, 1], vec![1, 2], vec![2, 0]], 2, vec![]),
            // The stage is outside the cycle.
            (vec![vec![0, 1], vec![1, 0], vec![3, 1]], 3, vec![1]),
        ] {
            let expected: BTreeSet<_> = expected.into_iter().map(StageIndex).collect();
            assert_eq!(
                awaited_stages(&spec_with_routes(&routes), StageIndex(stage)),
                expected,
                "{routes:?} {stage}"
            );
        }
    }

    fn routes() -> impl Strategy<Value = Vec<Vec<u16>>> {
        let all: Vec<_> = (0..STAGES).collect();
        let route = (Just(all).prop_shuffle(), 1..=usize::from(STAGES));
        prop::collection::vec(route, 1..6).prop_map(|routes| {
            let cut = |(mut stages, len): (Vec<u16>, usize)| {
                stages.truncate(len);
                stages
            };
            routes.into_iter().map(cut).collect()
        })
    }

    proptest! {
        #[test]
        fn no_stage_waits_for_itself_and_all_steps_outside_cycles_wait(routes in routes()) {
            let spec = spec_with_routes(&routes);
            let all = || (0..STAGES).map(StageIndex);
            let next = |stage| spec.routes.iter().filter_map(move |route| route.next(stage));
            // A stage is free if it only waits for free stages. In the end, all stages must be free.
            let mut free = BTreeSet::new();
            for _ in all() {
                for stage in all() {
                    if next(stage).all(|next| !waits_for(&spec, stage, next) || free.contains(&next)) {
                        free.insert(stage);
                    }
                }
            }
            prop_assert_eq!(free.len(), usize::from(STAGES));
            for stage in all() {
                for next in next(stage) {
                    prop_assert!(waits_for(&spec, stage, next) || leads_to(&spec, next, stage));
                }
            }
        }
    }
}
