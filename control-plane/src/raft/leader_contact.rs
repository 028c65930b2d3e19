//! Records the messages of other members that decide when this member campaigns.

use std::time::Duration;

use openraft::raft::{VoteRequest, VoteResponse};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{MemberId, Raft, Vote};

/// Why another member rejected a vote request. Ordered by increasing priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum VoteRejection {
    /// The other member has voted in a later term, or for a higher member number in the same term.
    LaterVote,
    /// The other member's log is more up to date: its last log id is higher.
    MoreRecentLog,
}

/// Records when a leader last sent a message, when this member last voted for another member, and why others rejected
/// this member's vote requests.
#[derive(Debug)]
pub struct LeaderContact {
    /// When a leader last sent a message, or this member last voted for another member.
    last_contact: Mutex<Instant>,
    /// When a leader last sent a message, or when this member was last the leader itself.
    last_leader: Mutex<Option<Instant>>,
    rejection: Mutex<Option<VoteRejection>>,
}

impl Default for LeaderContact {
    fn default() -> Self {
        Self {
            last_contact: Mutex::new(Instant::now()),
            last_leader: Mutex::default(),
            rejection: Mutex::default(),
        }
    }
}

impl LeaderContact {
    /// Records a leader's message, or a vote for another member.
    pub fn record_contact(&self) {
        *self.last_contact.lock() = Instant::now();
    }

    /// Records a leader's message, unless a later vote has replaced that leader. Must be called when the message
    /// arrives. If it were called after the message has been written to a slow disk, the leader would look
    /// unreachable.
    pub fn record_leader_message(&self, raft: &Raft, vote: &Vote) {
        let current = raft.metrics().borrow().vote;
        if *vote >= current {
            self.record_contact();
            self.record_leader();
        }
    }

    /// Records that the cluster has a leader, which may be this member.
    pub fn record_leader(&self) {
        *self.last_leader.lock() = Some(Instant::now());
    }

    /// Returns the time since this member last knew a leader, or `None` if it never knew one.
    pub fn time_without_leader(&self) -> Option<Duration> {
        self.last_leader.lock().map(|last| last.elapsed())
    }

    /// Records another member's response to a vote request from this member.
    pub fn record_vote_response(&self, request: &VoteRequest<MemberId>, response: &VoteResponse<MemberId>) {
        if response.vote_granted {
            return;
        }
        let mut rejection = self.rejection.lock();
        let reason = if response.last_log_id > request.last_log_id {
            Some(VoteRejection::MoreRecentLog)
        } else if response.vote > request.vote {
            Some(VoteRejection::LaterVote)
        } else {
            None
        };
        *rejection = (*rejection).max(reason);
    }

    /// Returns the time since the last leader message or vote for another member.
    pub(super) fn time_since_contact(&self) -> Duration {
        self.last_contact().elapsed()
    }

    pub(super) fn last_contact(&self) -> Instant {
        *self.last_contact.lock()
    }

    pub(super) fn rejection(&self) -> Option<VoteRejection> {
        *self.rejection.lock()
    }

    /// Clears the rejections of earlier attempts.
    pub(super) fn begin_attempt(&self) {
        *self.rejection.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::log_id;

    #[tokio::test]
    async fn the_rejection_with_the_highest_priority_counts() {
        let leader_contact = LeaderContact::default();
        let request = VoteRequest {
            vote: Vote::new(3, 1),
            last_log_id: Some(log_id(5)),
        };
        let response = |vote, index| VoteResponse {
            vote,
            vote_granted: false,
            last_log_id: Some(log_id(index)),
        };
        leader_contact.record_vote_response(&request, &response(Vote::new(2, 2), 5));
        assert_eq!(
            leader_contact.rejection(),
            None,
            "a rejection during a leader's lease does not affect the timing"
        );
        leader_contact.record_vote_response(&request, &response(Vote::new(3, 2), 4));
        assert_eq!(leader_contact.rejection(), Some(VoteRejection::LaterVote));
        leader_contact.record_vote_response(&request, &response(Vote::new(2, 3), 6));
        leader_contact.record_vote_response(&request, &response(Vote::new(3, 2), 5));
        assert_eq!(leader_contact.rejection(), Some(VoteRejection::MoreRecentLog));
        leader_contact.begin_attempt();
        assert_eq!(leader_contact.rejection(), None);
    }
}
