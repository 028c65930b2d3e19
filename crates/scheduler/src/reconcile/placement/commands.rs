//! Splits changes of placements into log entries. The functions have no side effects.

use std::collections::BTreeSet;

use mosec_types::topology::{Deployment, Placement};

use crate::state::limits::MAX_ENTRY_BYTES;
use crate::state::{Command, Model, PlacementsByNode};

/// Maximum size of the placements in one log entry. The rest is for the other fields.
const MAX_PLACEMENTS_BYTES: usize = MAX_ENTRY_BYTES - 8 * 1024;
/// Maximum number of placements that one entry changes if the planned placements do not fit into a single
/// entry. Each takes up to 200 bytes: the longest node name, 32 GPUs, and the numbers of stage and replica.
const MAX_CHANGED_PLACEMENTS: usize = 256;
const _: () = assert!(MAX_CHANGED_PLACEMENTS * 200 <= MAX_PLACEMENTS_BYTES);

/// Returns the next command that moves a revision towards its `planned` placements, or `None` if it already
/// has them.
///
/// The placements of thousands of replicas can exceed the size of a log entry. They are then changed in
/// several entries, and the caller plans again after each. Removed placements come first, because new ones
/// may need their GPUs. Earlier builds cannot read such entries, so the change waits until all members
/// support them.
pub(in crate::reconcile) fn placement_command(
    model: &Model,
    deployment: &Deployment,
    planned: &[Placement],
) -> Option<Command> {
    let current = &deployment.placements;
    if current == planned {
        return None;
    }
    let all: PlacementsByNode = planned.iter().cloned().collect();
    let (places, instead_of) = if all.json_len() <= MAX_PLACEMENTS_BYTES {
        (all, None)
    } else {
        let removed = difference(current, planned);
        let added = if removed.is_empty() {
            difference(planned, current)
        } else {
            Vec::new()
        };
        (added.into_iter().collect(), Some(removed.into_iter().collect()))
    };
    let command = Command::SetPlacement {
        revision: deployment.revision,
        places,
        instead_of,
        based_on: model.version,
    };
    // Do not return a command that the current format does not support. The leader would propose it again and
    // again, and make no other decisions.
    (command.format() <= model.format).then_some(command)
}

/// Returns the `placements` that are not in `others`, up to the maximum of one log entry.
fn difference(placements: &[Placement], others: &[Placement]) -> Vec<Placement> {
    let others: BTreeSet<_> = others.iter().collect();
    let missing = placements.iter().filter(|placement| !others.contains(placement));
    // A rank adds less than 200 bytes.
    let has_ranks = placements.iter().any(|at| at.rank.is_some());
    let limit = MAX_CHANGED_PLACEMENTS / if has_ranks { 2 } else { 1 };
    missing.take(limit).cloned().collect()
}

#[cfg(test)]
mod tests {
    use mosec_types::topology::Phase;
    use mosec_types::{NodeId, ReplicaId, Revision, StageIndex};
    use proptest::prelude::*;

    use super::*;
    use crate::fixtures::{model, pipeline, rollout, stage};
    use crate::state::format::{FIRST, SECOND};
    use crate::state::{Proposal, Reply, apply};

    /// GPUs per node. Each replica uses one of them exclusively.
    const GPUS: usize = 4;

    /// Returns one replica for each of these GPUs. GPU numbers continue across nodes: GPU 5 is the second GPU
    /// of node 1. Node names have the maximum length.
    fn placements(gpus: &[usize]) -> Vec<Placement> {
        let place = |(replica, &gpu): (u32, &usize)| Placement {
            stage: StageIndex(0),
            replica: ReplicaId(replica),
            node: NodeId::new(format!("{:063}", gpu / GPUS)).unwrap(),
            gpus: vec![(gpu % GPUS) as u32],
            rank: None,
        };
        (1..).zip(gpus).map(place).collect()
    }

    mod slow {
        use super::*;

        proptest! {
            #![proptest_config(ProptestConfig::with_cases(16))]

            #[test]
            fn placements_fit_into_log_entries(
                gpus in Just((0..8192).collect::<Vec<usize>>()).prop_shuffle(),
                (before, after, moved) in (0usize..4096, 0usize..4096, 0usize..4096),
            ) {
                // Moved replicas use GPUs that other replicas leave.
                let mut planned = gpus[..after].to_vec();
                let moved = moved.min(after);
                planned[..moved].rotate_left(moved / 2);
                let (current, planned) = (placements(&gpus[..before]), placements(&planned));
                let spec = pipeline("p", vec![stage("A", 4096)]);
                let mut state = model(1, [], vec![rollout(1, &spec, Phase::Serving, current)]);
                state.format = SECOND;
                let next_command = |state: &Model| {
                    placement_command(state, &state.rollouts[&Revision(1)].deployment, &planned)
                };
                let mut entries = 0;
                while let Some(command) = next_command(&state) {
                    entries += 1;
                    prop_assert!(entries <= 40, "the changes never end");
                    let proposal = Proposal::from(command);
                    prop_assert!(serde_json::to_vec(&proposal).unwrap().len() <= MAX_ENTRY_BYTES - 1024);
                    let reply = apply(&mut state, entries + 1, proposal);
                    prop_assert_eq!(reply, Reply::Done { version: entries + 1 });
                    let placements = &state.rollouts[&Revision(1)].deployment.placements;
                    let taken: BTreeSet<_> = placements.iter().map(|at| (&at.node, &at.gpus)).collect();
                    prop_assert_eq!(taken.len(), placements.len(), "two replicas share a GPU");
                }
                prop_assert_eq!(&state.rollouts[&Revision(1)].deployment.placements, &planned);
            }
        }
    }

    #[test]
    fn change_waits_until_all_members_can_read_it() {
        let spec = pipeline("p", vec![stage("A", 4096)]);
        let mut state = model(1, [], vec![rollout(1, &spec, Phase::Serving, vec![])]);
        let few = placements(&[1, 2, 3]);
        let many = placements(&(0..4096).collect::<Vec<_>>());
        for (format, planned, is_proposed) in
            [(FIRST, &few, true), (FIRST, &many, false), (SECOND, &many, true)]
        {
            state.format = format;
            let command = placement_command(&state, &state.rollouts[&Revision(1)].deployment, planned);
            assert_eq!(
                command.is_some(),
                is_proposed,
                "{format}, {} places",
                planned.len()
            );
        }
    }
}
