//! Health check of a control-plane member.

use std::sync::Arc;
use std::time::Duration;

use crate::raft::handle::RaftHandle;
use crate::raft::leader_contact::LeaderContact;
use crate::raft::recovery::Recovery;

/// How long a member may be without a leader before it counts as unhealthy. With the default heartbeat, a failed leader
/// is replaced within 1.4 s, and each unsuccessful attempt adds half a second.
pub(crate) const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(10);

/// Checks the health of a member.
#[derive(Clone)]
pub(crate) struct Health {
    pub(crate) handle: RaftHandle,
    pub(crate) leader_contact: Arc<LeaderContact>,
    pub(crate) recovery: Arc<Recovery>,
}

impl Health {
    /// Returns the reason if the member is unhealthy.
    pub(crate) fn check(&self) -> Result<(), String> {
        check_state(
            self.has_raft_stopped(),
            self.recovery.is_in_sync(),
            self.time_without_leader(),
        )
    }

    /// Returns whether the member has had recent contact with a leader.
    pub(crate) fn knows_leader(&self) -> bool {
        self.time_without_leader()
            .is_some_and(|time| time < LEADERLESS_TIMEOUT)
    }

    fn has_raft_stopped(&self) -> bool {
        let raft = self.handle.raft.metrics();
        let failed = raft.borrow().running_state.is_err();
        failed || raft.has_changed().is_err()
    }

    /// Returns how long the member has been without a leader, or `None` if it never had one.
    fn time_without_leader(&self) -> Option<Duration> {
        match self.handle.leading_term() {
            Some(_) => Some(Duration::ZERO),
            None => self.leader_contact.time_without_leader(),
        }
    }
}

/// Returns the reason if the member is unhealthy. `time_without_leader` is the time without a leader, or `None` if
/// there never was one.
fn check_state(stopped: bool, is_in_sync: bool, time_without_leader: Option<Duration>) -> Result<(), String> {
    if stopped {
        return Err("raft has stopped".into());
    }
    if !is_in_sync {
        return Err("catching up with the other members: this member does not vote yet".into());
    }
    match time_without_leader {
        None => Err("no leader found yet: a majority of the members must be running and reachable".into()),
        Some(time) if time >= LEADERLESS_TIMEOUT => {
            let seconds = time.as_secs();
            Err(format!(
                "no leader for {seconds} s: a majority of the members must be running and reachable"
            ))
        }
        Some(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unhealthy_member_reports_the_reason() {
        let short = Some(LEADERLESS_TIMEOUT - Duration::from_millis(1));
        // Stopped, in sync, time without a leader, expected reason.
        let cases = [
            (false, true, Some(Duration::ZERO), None),
            (false, true, short, None),
            (false, true, Some(LEADERLESS_TIMEOUT), Some("no leader for 10 s")),
            (false, true, None, Some("no leader found yet")),
            (false, false, Some(Duration::ZERO), Some("catching up")),
            (true, false, None, Some("raft has stopped")),
        ];
        for (stopped, is_in_sync, time_without_leader, reason) in cases {
            let found = check_state(stopped, is_in_sync, time_without_leader).err();
            let contains_reason = |found: &String| reason.is_some_and(|reason| found.contains(reason));
            assert_eq!(
                found.as_ref().map(contains_reason),
                reason.map(|_| true),
                "{found:?}"
            );
        }
    }
}
