//! Decides on the next step of a membership change, and whether this member has been removed. All functions are pure.

use std::collections::{BTreeMap, BTreeSet};

use mosec_scheduler::state::{Format, Formats};
use openraft::{BasicNode, Membership};

use crate::raft::describe::{Description, Position};
use crate::raft::peers::are_majority;
use crate::raft::{LogId, MemberId};

/// Maximum number of members. Seven members tolerate three failures. More members would slow down writes, which wait
/// for a majority.
pub const MAX_MEMBERS: usize = 7;
/// Maximum number of entries that a member may lack when it becomes a voter. Not 0, because new entries arrive all
/// the time.
const MAX_LAG: u64 = 50;

/// Why a membership change was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    #[error("member {member} already exists at {existing}: remove it first, or choose another number")]
    OtherAddress { member: MemberId, existing: String },
    #[error("address {address} is already used by member {member}: choose another")]
    AddressTaken { address: String, member: MemberId },
    #[error("member {member} was removed, and its number cannot be used again: choose {next}")]
    Retired { member: MemberId, next: MemberId },
    #[error("the cluster already has {MAX_MEMBERS} members, which is the maximum")]
    TooMany,
    #[error("address {address} belongs to {found}, expected {expected}")]
    WrongMember {
        address: String,
        found: String,
        expected: String,
    },
    #[error(
        "member {member} at {address} already has data, from a cluster that it bootstrapped or was removed from: start it \
         with an empty --data-dir and --seeds"
    )]
    NotEmpty { member: MemberId, address: String },
    #[error(
        "member {member} at {address} runs build {build}, which supports {formats}, but the cluster uses {current}: \
         start it with the same build as the other members"
    )]
    Build {
        member: MemberId,
        address: String,
        build: String,
        formats: Formats,
        current: Format,
    },
    #[error("member {0} is the only member, so it cannot be removed")]
    LastMember(MemberId),
    #[error(
        "member {0} is the only one with the certificate authority's key, which is needed to issue and renew certificates: \
         start another member with --ca-dir first"
    )]
    LastMemberWithCaKey(MemberId),
    #[error(
        "cannot remove member {member}: {needed} of the other {others} voters must be in sync, found {}{}",
        in_sync.len(), describe_missing(missing)
    )]
    NoMajority {
        member: MemberId,
        others: usize,
        needed: usize,
        in_sync: BTreeSet<MemberId>,
        missing: BTreeMap<MemberId, String>,
    },
}

fn describe_missing(missing: &BTreeMap<MemberId, String>) -> String {
    missing
        .iter()
        .map(|(member, reason)| format!("; member {member} {reason}"))
        .collect()
}

/// The next step of a membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    Done,
    /// The next step is not possible yet. Contains the reason, for users.
    Wait(String),
    AddLearner,
    MakeVoter,
    RemoveLearner,
    RemoveVoter,
}

/// The leader's view of the membership and the log.
#[derive(Debug, Clone)]
pub(super) struct MembershipView {
    pub(super) membership: Membership<MemberId, BasicNode>,
    /// Whether no membership change is in progress: the membership is committed and has only one set of voters.
    pub(super) is_settled: bool,
    /// The current state format.
    pub(super) format: Format,
    /// Numbers of removed members.
    pub(super) retired: BTreeSet<MemberId>,
    pub(super) last_log: u64,
    /// Index up to which the log of the member to add is known to match the leader's.
    pub(super) matched: Option<u64>,
}

/// A member's description, or the reason why there is none, and the number of code bundles that it lacks.
pub(super) type MemberStatus = (Result<Description, String>, usize);

/// Returns a number that neither a current nor a removed member has.
pub fn next_number(membership: &Membership<MemberId, BasicNode>, retired: &BTreeSet<MemberId>) -> MemberId {
    let members = membership.nodes().map(|(member, _)| member);
    members
        .chain(retired)
        .max()
        .map_or(1, |last| last.saturating_add(1))
}

/// Returns the next step to add `member` as a voter. The status is that of the member at `address`.
pub(super) fn next_add_step(
    view: &MembershipView,
    cluster_id: &str,
    member: MemberId,
    address: &str,
    (description, missing_bundles): &MemberStatus,
) -> Result<Step, MembershipError> {
    let is_voter = view.membership.voter_ids().any(|voter| voter == member);
    if let Some(node) = view.membership.get_node(&member)
        && node.addr != address
    {
        let existing = node.addr.clone();
        return Err(MembershipError::OtherAddress { member, existing });
    }
    let mut nodes = view.membership.nodes();
    if let Some((&other, _)) = nodes.find(|(other, node)| **other != member && node.addr == address) {
        let address = address.to_owned();
        return Err(MembershipError::AddressTaken {
            address,
            member: other,
        });
    }
    let is_member = view.membership.get_node(&member).is_some();
    if !is_member && view.retired.contains(&member) {
        let next = next_number(&view.membership, &view.retired);
        return Err(MembershipError::Retired { member, next });
    }
    if !is_member && view.membership.nodes().count() >= MAX_MEMBERS {
        return Err(MembershipError::TooMany);
    }
    if !view.is_settled {
        return Ok(wait_for_change());
    }
    if is_voter {
        return Ok(Step::Done);
    }
    let described = match description {
        Ok(described) => described,
        Err(reason) => {
            let text = format!("member {member} does not respond at {address}: {reason}");
            return Ok(Step::Wait(text));
        }
    };
    if described.cluster_id != cluster_id || described.member != member {
        let name = |cluster: &str, member| format!("member {member} of cluster {cluster:?}");
        return Err(MembershipError::WrongMember {
            address: address.to_owned(),
            found: name(&described.cluster_id, described.member),
            expected: name(cluster_id, member),
        });
    }
    if described.formats.check(view.format).is_err() {
        return Err(MembershipError::Build {
            member,
            address: address.to_owned(),
            build: described.build.clone(),
            formats: described.formats,
            current: view.format,
        });
    }
    if !is_member {
        if described.position.last_log_id.is_some() {
            let address = address.to_owned();
            return Err(MembershipError::NotEmpty { member, address });
        }
        return Ok(Step::AddLearner);
    }
    let matched = view.matched.unwrap_or(0);
    if !described.is_in_sync || matched + MAX_LAG < view.last_log {
        let last = view.last_log;
        let text = format!("member {member} is catching up: it has entry {matched} of {last}");
        return Ok(Step::Wait(text));
    }
    if *missing_bundles > 0 {
        let text = format!("member {member} is fetching code: it lacks {missing_bundles} bundles");
        return Ok(Step::Wait(text));
    }
    Ok(Step::MakeVoter)
}

/// Returns the step to take while a membership change is in progress. Even if the latest membership looks complete,
/// it may not be committed yet.
fn wait_for_change() -> Step {
    Step::Wait("a membership change is in progress".into())
}

/// Returns the next step to remove `member`. `statuses` contains all members.
pub(super) fn next_remove_step(
    view: &MembershipView,
    member: MemberId,
    statuses: &BTreeMap<MemberId, MemberStatus>,
) -> Result<Step, MembershipError> {
    if !view.is_settled {
        return Ok(wait_for_change());
    }
    let membership = &view.membership;
    if membership.get_node(&member).is_none() {
        return Ok(Step::Done);
    }
    let voters: BTreeSet<_> = membership.voter_ids().collect();
    if !voters.contains(&member) {
        return Ok(Step::RemoveLearner);
    }
    let remaining: BTreeSet<_> = voters.into_iter().filter(|voter| *voter != member).collect();
    if remaining.is_empty() {
        return Err(MembershipError::LastMember(member));
    }
    let (mut in_sync, mut missing) = (BTreeSet::new(), BTreeMap::new());
    for &voter in &remaining {
        let problem = match statuses.get(&voter) {
            Some((Ok(described), 0)) if described.is_in_sync => None,
            Some((Ok(described), 0)) if !described.is_in_sync => Some("is not in sync".to_owned()),
            Some((Ok(_), missing_bundles)) => Some(format!("lacks {missing_bundles} code bundles")),
            Some((Err(reason), _)) => Some(format!("does not respond: {reason}")),
            None => Some("was not asked".to_owned()),
        };
        match problem {
            None => drop(in_sync.insert(voter)),
            Some(problem) => drop(missing.insert(voter, problem)),
        }
    }
    let (others, needed) = (remaining.len(), remaining.len() / 2 + 1);
    if in_sync.len() < needed {
        return Err(MembershipError::NoMajority {
            member,
            others,
            needed,
            in_sync,
            missing,
        });
    }
    let has_ca_key = |status: &MemberStatus| status.0.as_ref().is_ok_and(|described| described.has_ca_key);
    let other_has_ca_key = statuses
        .iter()
        .any(|(other, status)| *other != member && has_ca_key(status));
    if statuses.get(&member).is_some_and(has_ca_key) && !other_has_ca_key {
        return Err(MembershipError::LastMemberWithCaKey(member));
    }
    Ok(Step::RemoveVoter)
}

/// Returns whether the other members' logs show that `member` was removed. `known_membership` is the log id of the
/// newest membership that `member` has.
///
/// A majority of the voters in the newest membership among the responses must have responded. Otherwise, an even newer
/// membership may exist.
pub(super) fn is_removed(
    member: MemberId,
    known_membership: Option<LogId>,
    positions: &BTreeMap<MemberId, Position>,
) -> bool {
    let Some(newest) = positions
        .values()
        .map(|position| &position.membership)
        .max_by_key(|membership| *membership.log_id())
    else {
        return false;
    };
    let responded = positions.keys().copied().collect();
    // `known_membership` is `None` if the member was never added. It is equal to the newest log id if the member was
    // the leader and removed itself.
    known_membership.is_some()
        && *newest.log_id() >= known_membership
        && newest.membership().get_node(&member).is_none()
        && are_majority(newest.membership(), &responded)
}

#[cfg(test)]
mod tests;
