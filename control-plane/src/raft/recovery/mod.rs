//! Prevents a member that starts with an empty disk from voting until it has caught up with the other members.
//!
//! The member may have lost its disk, and with it the record of its promises: the votes that it granted and the log
//! entries that it acknowledged. Other members may still rely on these promises, or may only receive them later. If the
//! member broke a promise, two leaders could commit different entries, and acknowledged writes could be lost.
//!
//! So the member first asks all other voters for their votes and last log ids. It does not vote or campaign until it
//! has reached the latest of each. Until then, it also rejects leaders of earlier terms.
//!
//! # Why all voters must respond
//!
//! A promise may be known only to the candidate or leader that received it. A candidate stores its own vote before it
//! requests votes, and a leader stores an entry before it sends it. So the response of each other member covers
//! everything that the recovering member had promised to it. The responses of a majority are not enough, because they
//! may not include that candidate or leader.
//!
//! # Several lost disks
//!
//! If another member has also lost its disk, its response does not cover the promises that it had received. That member
//! can no longer use the promises itself, but it may have acknowledged writes as a leader. Other members have stored
//! these writes, too. So the responses are sufficient under two conditions:
//!
//! - They were sent after the other member had restarted. Earlier responses are discarded.
//! - Each majority that includes this member also includes another member that still has its disk.
//!
//! # New members and new clusters
//!
//! The responses also contain the current membership, because members may have been added or removed since the disk
//! was lost. A member that has just been added also starts with an empty disk, and follows the same steps.
//!
//! If no member has a log yet, the cluster is new, and all members may vote.
//!
//! This protocol extends the recovery protocol of Liskov and Cowling, "Viewstamped Replication Revisited", 2012,
//! section 4.3.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::BasicNode;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::describe::{DescribeMember, Position};
use super::{LogId, MemberId, Raft, Vote};
use crate::raft::store::log_store::LogStore;

/// Delay between two rounds of requests. It is short, because the initial members of a cluster start at about the
/// same time.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a leader's message waits while this member does not know yet what it must catch up to. Less than the
/// default heartbeat interval, so that messages do not accumulate.
const DISCOVERY_WAIT: Duration = Duration::from_millis(100);

/// Progress of a member's recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveryState {
    /// The member is in sync: it may vote and campaign.
    InSync,
    /// The disk was empty, and too few members have responded to know what this member must catch up to.
    Discovering,
    /// The member accepts only leaders with this vote or a later vote. The member is in sync when it has stored such a
    /// vote and applied the log up to this entry.
    CatchingUp { vote: Vote, log: Option<LogId> },
}

/// Decides which Raft messages a member handles while it recovers.
#[derive(Debug)]
pub struct Recovery(watch::Sender<RecoveryState>);

impl Recovery {
    /// `is_catching_up` means that the member started with an empty disk and has not been in sync since then.
    pub fn new(is_catching_up: bool) -> Self {
        let state = if is_catching_up {
            RecoveryState::Discovering
        } else {
            RecoveryState::InSync
        };
        Self(watch::Sender::new(state))
    }

    pub fn is_in_sync(&self) -> bool {
        *self.0.borrow() == RecoveryState::InSync
    }

    /// Decides whether to handle a leader's message. Waits briefly if the other members have not responded yet.
    pub async fn check_leader(&self, leader: &Vote) -> MessageDecision {
        let mut state = self.0.subscribe();
        let discovered = state.wait_for(|state| *state != RecoveryState::Discovering);
        match tokio::time::timeout(DISCOVERY_WAIT, discovered).await {
            Ok(Ok(state)) => decide(*state, leader),
            _ => MessageDecision::RetryLater,
        }
    }
}

/// The decision about a leader's message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageDecision {
    Accept,
    /// The leader is outdated, because this later vote exists.
    Reject(Vote),
    RetryLater,
}

fn decide(state: RecoveryState, leader: &Vote) -> MessageDecision {
    match state {
        RecoveryState::InSync => MessageDecision::Accept,
        RecoveryState::Discovering => MessageDecision::RetryLater,
        RecoveryState::CatchingUp { vote, .. } if *leader >= vote => MessageDecision::Accept,
        RecoveryState::CatchingUp { vote, .. } => MessageDecision::Reject(vote),
    }
}

/// The other members' responses. If a response shows that a member has lost its disk, all earlier responses are
/// discarded.
#[derive(Debug, Default)]
struct Responses {
    positions: BTreeMap<MemberId, Position>,
    /// Members that also started with an empty disk, and have not caught up yet.
    catching_up: BTreeSet<MemberId>,
}

impl Responses {
    fn add(&mut self, member: MemberId, position: Position, is_in_sync: bool) {
        if is_in_sync {
            self.catching_up.remove(&member);
        } else if self.catching_up.insert(member) {
            // Earlier responses may not cover messages that `member` had sent before it lost its disk.
            self.positions.clear();
        }
        self.positions.insert(member, position);
    }
}

/// Returns the recovery state of `member` according to the other members' responses. `initial_members` is empty if the
/// member joins an existing cluster.
///
/// Each response contains a membership. For each of these memberships, enough voters must have responded. Then the
/// responses also contain the latest membership, because a majority of the previous voters had to store it.
///
/// # Errors
///
/// Returns the members that must respond or catch up first. Empty if this member does not know the cluster's members
/// yet.
fn evaluate(
    member: MemberId,
    initial_members: &BTreeSet<MemberId>,
    responses: &Responses,
) -> Result<RecoveryState, BTreeSet<MemberId>> {
    let Responses {
        positions,
        catching_up,
    } = responses;
    let vote = positions
        .values()
        .map(|response| response.vote)
        .fold(Vote::default(), later_vote);
    let log = positions
        .values()
        .filter_map(|response| response.last_log_id)
        .max();
    // The bootstrap writes the entry with index 0 before the first election.
    let is_new = log.is_none_or(|log| log.index == 0) && !vote.committed;
    let logged: Vec<_> = positions
        .values()
        .flat_map(|response| response.membership.membership().get_joint_config())
        .collect();
    let sets = match logged.is_empty() {
        false => logged,
        // Without initial members, this member must join an existing cluster.
        true if initial_members.is_empty() => return Err(BTreeSet::new()),
        true => vec![initial_members],
    };
    let mut missing = BTreeSet::new();
    for voters in sets {
        let is_voter = voters.contains(&member);
        let others = voters.iter().filter(|voter| **voter != member);
        let (responded, silent): (Vec<_>, Vec<_>) = others.partition(|voter| positions.contains_key(voter));
        let majority = voters.len() / 2 + 1;
        // If this member is not one of these voters, it has made no promises that count for them. Then the responses
        // of a majority are enough.
        let max_silent = if is_voter { 0 } else { voters.len() - majority };
        if silent.len() > max_silent {
            missing.extend(silent);
        }
        // Each majority that includes this member must include another one that still has its disk.
        let with_empty_disk: Vec<_> = responded
            .into_iter()
            .filter(|voter| catching_up.contains(voter))
            .collect();
        if is_voter && !is_new && with_empty_disk.len() > majority.saturating_sub(2) {
            missing.extend(with_empty_disk);
        }
    }
    if !missing.is_empty() {
        return Err(missing);
    }
    Ok(if is_new {
        RecoveryState::InSync
    } else {
        RecoveryState::CatchingUp { vote, log }
    })
}

/// Returns the later vote. With this Raft configuration, all votes are comparable.
fn later_vote(one: Vote, other: Vote) -> Vote {
    if other > one { other } else { one }
}

/// Recovers a member that started with an empty disk. Returns when it is in sync or `stop` is cancelled.
pub async fn run<A: DescribeMember>(
    recovery: &Recovery,
    raft: &Raft,
    log: &LogStore,
    others: OtherMembers<A>,
    stop: &CancellationToken,
) {
    if recovery.is_in_sync() {
        return;
    }
    let recover = async {
        let state = others.discover().await;
        match state {
            RecoveryState::InSync => tracing::info!("no member has a log: this is a new cluster"),
            _ => tracing::info!(?state, "data directory is empty; catching up before voting"),
        }
        recovery.0.send_replace(state);
        if let RecoveryState::CatchingUp { vote, log } = state {
            let mut metrics = raft.metrics();
            let reached = metrics.wait_for(|found| found.vote >= vote && found.last_applied >= log);
            if reached.await.is_err() {
                // Raft has stopped. The monitor logs the reason and stops the process.
                return stop.cancelled().await;
            }
        }
        // This also makes all earlier writes durable, including the log entries that the member has received.
        if let Err(error) = log.mark_in_sync().await {
            tracing::error!(%error, "cannot store that this member is in sync");
            return stop.cancelled().await;
        }
        recovery.0.send_replace(RecoveryState::InSync);
        tracing::info!("in sync; this member may vote");
    };
    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = recover => {}
    }
}

/// Requests the state of the other members.
pub struct OtherMembers<A> {
    pub describer: A,
    pub cluster_id: String,
    pub member: MemberId,
    /// The initial members, including this one. Empty if this member joins an existing cluster.
    pub initial_members: BTreeMap<MemberId, BasicNode>,
    /// Addresses of existing members, if there are no `initial_members`.
    pub seeds: Vec<String>,
}

impl<A: DescribeMember> OtherMembers<A> {
    /// Asks the other members repeatedly, until their responses show what this member must catch up to. This member can
    /// still reach that point after further changes, because the latest vote and log id of a cluster only increase.
    async fn discover(&self) -> RecoveryState {
        let initial_members: BTreeSet<_> = self.initial_members.keys().copied().collect();
        let mut responses = Responses::default();
        let (mut logged_hint, mut logged_missing) = (false, BTreeSet::new());
        loop {
            let missing = match evaluate(self.member, &initial_members, &responses) {
                Ok(state) => return state,
                Err(missing) => missing,
            };
            if missing != logged_missing {
                tracing::info!(members = ?missing, "data directory is empty: waiting for responses from these members");
                logged_missing = missing;
            }
            for address in self.addresses(&responses.positions) {
                match self.describer.describe(&address).await {
                    Ok(other) if other.cluster_id == self.cluster_id && other.member != self.member => {
                        responses.add(other.member, other.position, other.is_in_sync);
                    }
                    _ => {}
                }
            }
            let is_member =
                |position: &Position| position.membership.membership().get_node(&self.member).is_some();
            let positions = &responses.positions;
            if !logged_hint
                && !positions.is_empty()
                && !positions.values().any(is_member)
                && initial_members.is_empty()
            {
                logged_hint = true;
                tracing::info!(
                    member = self.member,
                    "this member is not part of the cluster yet: add it with `mosectl cluster add`"
                );
            }
            if evaluate(self.member, &initial_members, &responses).is_err() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Returns all known addresses of other members.
    fn addresses(&self, responses: &BTreeMap<MemberId, Position>) -> BTreeSet<String> {
        let logged = responses
            .values()
            .flat_map(|response| response.membership.nodes());
        let mut nodes: BTreeMap<_, _> = logged.map(|(member, node)| (*member, &node.addr)).collect();
        // Configured addresses take precedence over those in the log.
        nodes.extend(
            self.initial_members
                .iter()
                .map(|(member, node)| (*member, &node.addr)),
        );
        nodes.remove(&self.member);
        nodes.into_values().chain(&self.seeds).cloned().collect()
    }
}

#[cfg(test)]
mod tests;
