//! Decides when a member campaigns to become the leader.
//!
//! This replaces openraft's own election timer, with which several members may campaign at the same time, and some
//! candidates wait long before they try again. Here, members take turns, starting with the lowest member number. Each
//! member has a different timeout. It campaigns if it has had no contact with a leader for that time, and again
//! whenever all other members have had a turn.
//!
//! A process that was stalled, for example by a busy CPU, may have missed the leader's messages. So it waits for
//! another full timeout before it campaigns. Otherwise, it could replace a healthy leader, because openraft has no
//! pre-vote.
//!
//! Two kinds of rejected vote requests change the time of the next attempt:
//!
//! - Another member's log is more up to date. This member cannot win while that member is running, so it waits for
//!   two additional rounds.
//! - Another member has a later vote. This member campaigns again soon, because it now knows which term to exceed.
//!   Otherwise, the cluster might never get a leader. Suppose that only this member can win, and that a member with an
//!   outdated log starts a later term before each of its attempts. This member only learns about that term when its
//!   own vote requests are rejected.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::{BasicNode, Membership, ServerState};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::MemberId;
use super::leader_contact::VoteRejection;
use crate::raft::transport::inbox::Inbox;

/// Delays between campaigns. All are multiples of the heartbeat interval, so that one setting scales them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ElectionTiming {
    heartbeat: Duration,
    rank: u32,
    members: u32,
}

impl ElectionTiming {
    /// Returns the timing of `member`, or `None` if it is not a voter. During a change of voters, old and new voters
    /// take turns together.
    fn for_member(
        member: MemberId,
        membership: &Membership<MemberId, BasicNode>,
        heartbeat: Duration,
    ) -> Option<Self> {
        let voters: BTreeSet<_> = membership.voter_ids().collect();
        let rank = voters.iter().position(|&voter| voter == member)?;
        Some(Self::new(heartbeat, rank, voters.len()))
    }

    /// `rank` is this member's position among all voters, ordered by member number. It starts at 0.
    fn new(heartbeat: Duration, rank: usize, members: usize) -> Self {
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        Self {
            heartbeat,
            rank: count(rank),
            members: count(members).max(1),
        }
    }

    /// Returns how long members reject all candidates after a leader's last message.
    pub fn lease(heartbeat: Duration) -> Duration {
        heartbeat * 5
    }

    /// Returns the time without a leader after which this member campaigns. The timeouts of successive ranks differ
    /// by one heartbeat interval, because the times at which members received the leader's last message can differ by
    /// as much.
    fn timeout(&self) -> Duration {
        Self::lease(self.heartbeat) + self.heartbeat * (1 + self.rank)
    }

    /// Returns the normal time between two attempts: one heartbeat interval for each member's turn.
    fn retry_interval(&self) -> Duration {
        self.heartbeat * self.members
    }

    /// Returns the time between two attempts if another member's log is more up to date. That member can campaign
    /// twice in the meantime: it learns this member's term in the first attempt and wins the second.
    fn long_retry_delay(&self) -> Duration {
        self.retry_interval() * 3
    }

    /// Returns the time between two attempts if the term of the first attempt was too low. Long enough for the other
    /// members' responses to arrive.
    fn short_retry_delay(&self) -> Duration {
        self.heartbeat / 2
    }

    /// Returns the interval between checks.
    fn check_interval(heartbeat: Duration) -> Duration {
        heartbeat / 3
    }

    /// Returns how long a follower needs no check after a leader's message. The next message normally arrives in half this time.
    fn rest(&self) -> Duration {
        self.heartbeat * 3
    }

    /// Returns the maximum normal delay of a check. A longer one means that this member was stalled. Even after a rest, a
    /// shorter stall ends more than one heartbeat interval before the timeout.
    fn stall_threshold(&self) -> Duration {
        self.heartbeat * 2 - Self::check_interval(self.heartbeat)
    }
}

/// Input of a check.
#[derive(Debug, Clone, Copy)]
struct ElectionInput {
    timing: ElectionTiming,
    leads: bool,
    /// When a leader last sent a message, or this member last voted for another member.
    last_contact: Instant,
    /// Why the last attempt was rejected, if the reason affects the time of the next one.
    rejection: Option<VoteRejection>,
    now: Instant,
}

/// Decides when to campaign. Does no I/O.
#[derive(Debug)]
struct ElectionTimer {
    /// When the next check is due.
    next_check: Instant,
    /// Time of the last check that was late because this member was stalled.
    last_stall: Option<Instant>,
    /// Time of the last attempt.
    last_campaign: Option<Instant>,
    /// Whether the last attempt started after [`ElectionTiming::short_retry_delay`]. The next one then waits longer.
    retried_early: bool,
}

impl ElectionTimer {
    fn new(now: Instant) -> Self {
        Self {
            next_check: now,
            last_stall: None,
            last_campaign: None,
            retried_early: false,
        }
    }

    /// Returns whether to campaign now.
    fn should_campaign(&mut self, input: ElectionInput) -> bool {
        let ElectionInput {
            timing,
            leads,
            last_contact,
            rejection,
            now,
        } = input;
        let was_stalled = now.saturating_duration_since(self.next_check) > timing.stall_threshold();
        self.next_check = now + ElectionTiming::check_interval(timing.heartbeat);
        if leads {
            return false;
        }
        let waited = |since: Instant, time: Duration| now.saturating_duration_since(since) >= time;
        let retry_soon = rejection == Some(VoteRejection::LaterVote) && !self.retried_early;
        let retry_delay = match rejection {
            Some(VoteRejection::MoreRecentLog) => timing.long_retry_delay(),
            Some(VoteRejection::LaterVote) if retry_soon => timing.short_retry_delay(),
            _ => timing.retry_interval(),
        };
        let may_retry = self
            .last_campaign
            .is_none_or(|last_campaign| waited(last_campaign, retry_delay));
        if timing.members > 1 {
            if was_stalled {
                self.last_stall = Some(now);
            }
            self.next_check = self.next_check.max(last_contact + timing.rest());
            let quiet_since = self
                .last_stall
                .map_or(last_contact, |last_stall| last_stall.max(last_contact));
            if !waited(quiet_since, timing.timeout()) {
                return false;
            }
        }
        if may_retry {
            self.last_campaign = Some(now);
            self.retried_early = retry_soon;
        }
        may_retry
    }
}

/// Campaigns whenever it is this member's turn, until `stop` is cancelled.
pub async fn run(inbox: Inbox, member: MemberId, heartbeat: Duration, stop: CancellationToken) {
    let Inbox {
        raft,
        leader_contact,
        recovery,
        ..
    } = inbox;
    let mut timer = ElectionTimer::new(Instant::now());
    let metrics = raft.metrics();
    let mut server = raft.server_metrics();
    let mut earliest = Instant::now();
    loop {
        let due = async {
            if server.borrow().state == ServerState::Leader {
                // A leader needs no checks. An error means that Raft has stopped.
                let _ = server.wait_for(|it| it.state != ServerState::Leader).await;
                timer.next_check = Instant::now() + ElectionTiming::check_interval(heartbeat);
            }
            sleep_until(timer.next_check.max(earliest)).await;
        };
        if stop.run_until_cancelled(due).await.is_none() {
            return;
        }
        earliest = Instant::now() + ElectionTiming::check_interval(heartbeat);
        if !recovery.is_in_sync() {
            continue;
        }
        let (leads, timing) = {
            let metrics = metrics.borrow();
            let timing =
                ElectionTiming::for_member(member, metrics.membership_config.membership(), heartbeat);
            (metrics.state == ServerState::Leader, timing)
        };
        let Some(timing) = timing else {
            continue;
        };
        let input = ElectionInput {
            timing,
            leads,
            last_contact: leader_contact.last_contact(),
            rejection: leader_contact.rejection(),
            now: Instant::now(),
        };
        if timer.should_campaign(input) {
            tracing::debug!(member, "campaigning to become the leader");
            leader_contact.begin_attempt();
            if raft.trigger().elect().await.is_err() {
                // Raft has stopped. The monitor logs the reason and stops the process.
                return stop.cancelled().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEARTBEAT: Duration = Duration::from_millis(100);

    /// Returns the times in milliseconds at which a member campaigns. The member checks at the times in `checks`, and
    /// received the last message from a leader at `last_contact`.
    fn campaign_times(
        rank: usize,
        members: usize,
        checks: impl Iterator<Item = u64>,
        last_contact: u64,
    ) -> Vec<u64> {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let timing = ElectionTiming::new(HEARTBEAT, rank, members);
        let mut timer = ElectionTimer::new(start);
        checks
            .filter(|&now| {
                timer.should_campaign(ElectionInput {
                    timing,
                    leads: false,
                    last_contact: at(last_contact),
                    rejection: None,
                    now: at(now),
                })
            })
            .collect()
    }

    fn checks_until(until: u64) -> impl Iterator<Item = u64> {
        (0..until).step_by(30)
    }

    #[test]
    fn members_take_turns() {
        assert_eq!(campaign_times(0, 3, checks_until(1300), 0), [600, 900, 1200]);
        assert_eq!(campaign_times(1, 3, checks_until(1300), 0), [720, 1020]);
        assert_eq!(campaign_times(2, 3, checks_until(1300), 0), [810, 1110]);
        assert_eq!(
            campaign_times(0, 3, checks_until(1300), 500),
            [1110],
            "a leader sent a later message"
        );
        assert_eq!(campaign_times(4, 5, checks_until(1600), 0), [1020, 1530]);
    }

    #[test]
    fn old_and_new_voters_take_turns_and_learners_do_not() {
        let nodes = (1..=5).map(|id| (id, BasicNode::new(id)));
        let sets = vec![BTreeSet::from([1, 3]), BTreeSet::from([3, 4])];
        let joint = Membership::new(sets, nodes.collect::<std::collections::BTreeMap<_, _>>());
        let timing = |member| ElectionTiming::for_member(member, &joint, HEARTBEAT);
        assert_eq!(timing(3), Some(ElectionTiming::new(HEARTBEAT, 1, 3)));
        assert_eq!(timing(4), Some(ElectionTiming::new(HEARTBEAT, 2, 3)));
        assert_eq!(timing(5), None, "a learner");
        assert_eq!(
            ElectionTiming::for_member(1, &Membership::default(), HEARTBEAT),
            None,
            "no log yet"
        );
    }

    #[test]
    fn a_single_member_does_not_wait_for_others() {
        assert_eq!(campaign_times(0, 1, checks_until(200), 0), [0, 120]);
    }

    #[test]
    fn a_leader_does_not_campaign() {
        let start = Instant::now();
        let timing = ElectionTiming::new(HEARTBEAT, 0, 3);
        let mut timer = ElectionTimer::new(start);
        let leader_input = ElectionInput {
            timing,
            leads: true,
            last_contact: start,
            rejection: None,
            now: start + Duration::from_secs(10),
        };
        assert!(!timer.should_campaign(leader_input));
    }

    /// Returns the times at which member 0 of three campaigns, if all attempts are rejected for this reason.
    fn campaign_times_after(rejection: VoteRejection) -> Vec<u64> {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let timing = ElectionTiming::new(HEARTBEAT, 0, 3);
        let mut timer = ElectionTimer::new(start);
        let mut response = None;
        checks_until(2200)
            .filter(|&now| {
                let (last_contact, now) = (start, at(now));
                let campaigns = timer.should_campaign(ElectionInput {
                    timing,
                    leads: false,
                    last_contact,
                    rejection: response,
                    now,
                });
                response = response.or(campaigns.then_some(rejection));
                campaigns
            })
            .collect()
    }

    #[test]
    fn the_reason_for_a_rejection_determines_the_time_of_the_next_attempt() {
        assert_eq!(
            campaign_times_after(VoteRejection::LaterVote),
            [600, 660, 960, 1020, 1320, 1380, 1680, 1740, 2040, 2100]
        );
        assert_eq!(campaign_times_after(VoteRejection::MoreRecentLog), [600, 1500]);
    }

    #[test]
    fn a_follower_rests_between_messages_and_still_campaigns_in_time() {
        let start = Instant::now();
        let (mut timer, mut checks) = (ElectionTimer::new(start), 0);
        let campaign = loop {
            let now = timer.next_check;
            // The leader sends a message every 150 ms, and fails after 3 s.
            let last_message = ((now - start).as_millis() as u64).min(3000) / 150 * 150;
            checks += 1;
            if timer.should_campaign(ElectionInput {
                timing: ElectionTiming::new(HEARTBEAT, 0, 3),
                leads: false,
                last_contact: start + Duration::from_millis(last_message),
                rejection: None,
                now,
            }) {
                break (now - start).as_millis();
            }
        };
        assert!((3600..3640).contains(&campaign), "{campaign}");
        assert!(checks <= 22, "{checks}");
    }

    #[test]
    fn a_stalled_member_first_waits_for_a_leader() {
        let checks = checks_until(300).chain((5000..5700).step_by(30));
        assert_eq!(campaign_times(0, 3, checks, 290), [5600]);
    }
}
