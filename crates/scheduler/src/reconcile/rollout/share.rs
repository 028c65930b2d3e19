//! Divides requests and replicas between the two revisions of a rollout (ADR 11). Pure.
//!
//! Each revision is assumed to serve all requests with its `goal` of replicas. With fewer, it serves the part that its
//! narrowest stage has of its goal.

/// Returns the part of `whole` that a revision with these replicas can serve, rounded down.
pub(super) fn part_of(whole: u32, replicas: &[u32], goal: &[u32]) -> u32 {
    let of_stage = |(&count, &goal): (&u32, &u32)| whole * count.min(goal) / goal.max(1);
    replicas.iter().zip(goal).map(of_stage).min().unwrap_or(whole)
}

/// Returns the weight of the new revision, if it can serve `new` percent of the requests and the serving one `old`.
///
/// This is the weight closest to `wanted` that overloads neither. If there is none, both get the same load.
pub(super) fn weight(wanted: u32, new: u32, old: u32) -> u32 {
    let weight = match new + old {
        0 => wanted,
        both @ 1..100 => new * 100 / both,
        _ => wanted.clamp(100 - old, new),
    };
    // Both revisions get some requests until the rollout ends.
    weight.clamp(1, 99)
}

/// Returns the replicas after a step that adds at most `increment` to each stage.
///
/// No stage gets more than the narrowest one can use, because these replicas could displace serving ones for nothing.
pub(super) fn next_size(replicas: &[u32], goal: &[u32], increment: u32) -> Vec<u32> {
    let stages = || replicas.iter().zip(goal);
    let size = |(&count, &own_goal): (&u32, &u32)| {
        let matching = |(&other, &other_goal): (&u32, &u32)| {
            let next = other.saturating_add(increment).min(other_goal);
            (own_goal * next).div_ceil(other_goal.max(1))
        };
        let useful = stages().map(matching).min().unwrap_or(own_goal);
        useful.max(count).min(own_goal)
    };
    stages().map(size).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_weight_moves_only_as_far_as_the_replicas_demand() {
        for (wanted, new, old, expected) in [
            (50, 100, 50, 50),
            (50, 25, 100, 25),
            (25, 75, 50, 50),
            (50, 50, 25, 66),
            (25, 25, 50, 33),
            (50, 0, 50, 1),
            (50, 50, 0, 99),
            (40, 0, 0, 40),
        ] {
            assert_eq!(weight(wanted, new, old), expected, "{wanted} {new} {old}");
            assert_eq!(weight(expected, new, old), expected, "the weight must settle");
        }
    }

    proptest::proptest! {
        #[test]
        fn steps_respect_their_limit_and_reach_the_goal(
            goal in proptest::collection::vec(1u32..20, 1..4),
            increment in 1u32..4,
        ) {
            let mut replicas = vec![1; goal.len()];
            while replicas != goal {
                let next = next_size(&replicas, &goal, increment);
                proptest::prop_assert_ne!(&next, &replicas);
                for (before, after) in replicas.iter().zip(&next) {
                    proptest::prop_assert!((*before..=before + increment).contains(after));
                }
                replicas = next;
            }
        }
    }
}
