use openraft::{CommittedLeaderId, Membership};
use proptest::prelude::*;

use super::*;
use crate::raft::StoredMembership;

fn log(term: u64, index: u64) -> Option<LogId> {
    Some(LogId::new(CommittedLeaderId::new(term, 1), index))
}

fn empty_position() -> Position {
    Position::default()
}

/// Returns the position of a member that follows the leader of `term`.
fn position(term: u64, index: u64) -> Position {
    Position {
        vote: Vote::new_committed(term, 1),
        last_log_id: log(term, index),
        membership: StoredMembership::default(),
    }
}

fn with_voters(sets: &[&[MemberId]], position: Position) -> Position {
    let sets: Vec<BTreeSet<_>> = sets.iter().map(|set| set.iter().copied().collect()).collect();
    let nodes: BTreeMap<_, _> = sets
        .iter()
        .flatten()
        .map(|&id| (id, BasicNode::new(id)))
        .collect();
    Position {
        membership: StoredMembership::new(position.last_log_id, Membership::new(sets, nodes)),
        ..position
    }
}

/// Returns the responses of members that did not lose their disks.
fn responses(positions: impl IntoIterator<Item = (MemberId, Position)>) -> Responses {
    Responses {
        positions: positions.into_iter().collect(),
        catching_up: BTreeSet::new(),
    }
}

/// Returns the recovery state of member 1 in a cluster of `members`, if members 2, 3 and so on respond with
/// `positions`.
fn state_for(members: u64, positions: &[Position]) -> Option<RecoveryState> {
    let initial_members = (1..=members).collect();
    evaluate(
        1,
        &initial_members,
        &responses((2..).zip(positions.iter().cloned())),
    )
    .ok()
}

#[test]
fn recovery_waits_for_all_other_voters() {
    assert_eq!(
        state_for(1, &[]),
        Some(RecoveryState::InSync),
        "a single member needs no responses"
    );
    assert_eq!(state_for(3, &[position(4, 9)]), None);
    assert_eq!(
        state_for(5, &[position(4, 9), position(4, 9), empty_position()]),
        None
    );
    assert!(
        state_for(
            5,
            &[position(4, 9), position(4, 9), empty_position(), empty_position()]
        )
        .is_some()
    );
    let missing = evaluate(
        2,
        &(1..=5).collect(),
        &responses([(1, position(4, 9)), (4, empty_position())]),
    );
    assert_eq!(missing, Err(BTreeSet::from([3, 5])));
}

#[test]
fn a_lost_disk_invalidates_earlier_responses() {
    let mut responses = Responses::default();
    responses.add(2, position(4, 9), true);
    responses.add(3, position(4, 9), true);
    responses.add(4, empty_position(), false);
    assert_eq!(responses.positions.keys().copied().collect::<Vec<_>>(), [4]);
    responses.add(2, position(4, 10), true);
    responses.add(4, empty_position(), false);
    assert_eq!(
        responses.positions.len(),
        2,
        "member 4 has not lost its disk again"
    );
    responses.add(4, position(4, 10), true);
    responses.add(4, empty_position(), false);
    assert_eq!(responses.positions.len(), 1);
}

#[test]
fn voters_in_the_responses_must_respond_too() {
    let of_four = |position| with_voters(&[&[1, 2, 3, 4]], position);
    let two = [of_four(position(4, 9)), position(3, 7)];
    assert_eq!(
        state_for(3, &two),
        None,
        "two responses would be enough in a cluster of three"
    );
    assert!(state_for(3, &[of_four(position(4, 9)), position(3, 7), position(4, 9)]).is_some());
    let in_change = |position| with_voters(&[&[1, 2, 3], &[3, 4, 5]], position);
    let old = [in_change(position(4, 9)), position(4, 9)];
    assert_eq!(
        state_for(3, &old),
        None,
        "only member 3 of the new set has responded"
    );
    let both = [in_change(position(4, 9)), position(4, 9), position(4, 8)];
    assert!(state_for(3, &both).is_some());
    let without = |position| with_voters(&[&[2, 3, 4]], position);
    assert_eq!(state_for(4, &[without(position(4, 9))]), None);
    assert!(
        state_for(4, &[without(position(4, 9)), position(4, 9)]).is_some(),
        "a member that has never voted needs responses from only a majority"
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    /// Before it lost its disk, the member may have voted in any majority. All other members of that majority must
    /// have responded, and at least one of them must still have its disk.
    #[test]
    fn a_member_learns_its_earlier_promises_before_it_votes(size in 1u64..=7, quorum in any::<u64>(), responded in any::<u64>(), empty_disks in any::<u64>()) {
        let voters: BTreeSet<MemberId> = (1..=size).collect();
        let others = |bits: u64| voters.iter().copied().filter(move |&id| id != 1 && bits >> id & 1 == 1);
        let quorum: BTreeSet<_> = others(quorum).chain([1]).collect();
        prop_assume!(quorum.len() > voters.len() / 2 && quorum.len() > 1);
        let voter_ids: Vec<_> = voters.iter().copied().collect();
        let responses = Responses {
            positions: others(responded).map(|id| (id, with_voters(&[&voter_ids], position(4, 9)))).collect(),
            catching_up: others(responded & empty_disks).collect(),
        };
        if evaluate(1, &voters, &responses).is_ok() {
            prop_assert!(quorum.iter().all(|id| *id == 1 || responses.positions.contains_key(id)));
            prop_assert!(quorum.iter().any(|id| *id != 1 && !responses.catching_up.contains(id)));
        }
    }
}

#[test]
fn a_member_must_reach_the_latest_vote_and_log_id() {
    let state = state_for(3, &[position(4, 12), position(5, 9)]);
    let expected = RecoveryState::CatchingUp {
        vote: Vote::new_committed(5, 1),
        log: log(5, 9),
    };
    assert_eq!(
        state,
        Some(expected),
        "the term of an entry counts before its index"
    );
}

#[test]
fn without_initial_members_a_member_waits_for_a_cluster() {
    let state_for = |position| evaluate(4, &BTreeSet::new(), &responses([(1, position)]));
    assert!(evaluate(4, &BTreeSet::new(), &Responses::default()).is_err());
    assert!(state_for(empty_position()).is_err());
    assert!(state_for(with_voters(&[&[1]], position(2, 5))).is_ok());
}

#[test]
fn if_no_member_has_a_log_the_cluster_is_new() {
    assert_eq!(
        state_for(3, &[empty_position(), empty_position()]),
        Some(RecoveryState::InSync)
    );
    let initial_member = Position {
        vote: Vote::new(1, 1),
        last_log_id: Some(LogId::new(CommittedLeaderId::default(), 0)),
        ..empty_position()
    };
    assert_eq!(
        state_for(3, &[initial_member.clone(), empty_position()]),
        Some(RecoveryState::InSync)
    );
    let elected_leader = Position {
        vote: Vote::new_committed(1, 1),
        ..initial_member
    };
    assert!(matches!(
        state_for(3, &[elected_leader, empty_position()]),
        Some(RecoveryState::CatchingUp { .. })
    ));
}

#[test]
fn leaders_of_earlier_terms_are_rejected() {
    let vote = Vote::new_committed(5, 2);
    let catching_up = RecoveryState::CatchingUp { vote, log: None };
    assert_eq!(
        decide(catching_up, &Vote::new_committed(4, 3)),
        MessageDecision::Reject(vote)
    );
    assert_eq!(decide(catching_up, &vote), MessageDecision::Accept);
    assert_eq!(
        decide(catching_up, &Vote::new_committed(6, 1)),
        MessageDecision::Accept
    );
    assert_eq!(
        decide(RecoveryState::Discovering, &vote),
        MessageDecision::RetryLater
    );
    assert_eq!(
        decide(RecoveryState::InSync, &Vote::new_committed(1, 1)),
        MessageDecision::Accept
    );
}
