//! Background tasks that complete interrupted membership changes and detect that this process is no member.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ChangeMembers;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::policy::is_removed;
use crate::raft::MemberId;
use crate::raft::describe::{DescribeMember, describe_all};
use crate::raft::handle::RaftHandle;
use crate::raft::leader_contact::LeaderContact;

/// How long a change of voters may stay incomplete before the leader completes it. Until then, the change is probably
/// still in progress.
const FINISH_AFTER: Duration = Duration::from_secs(2);
/// Interval between the leader's checks for incomplete changes.
const FINISH_EVERY: Duration = Duration::from_millis(500);

/// Completes changes of voters that a former leader has left incomplete. Runs until `stop` is cancelled, and acts
/// only while this member is the leader.
///
/// Until such a change is complete, every write needs a majority of both the old and the new voters.
pub async fn finish_changes(handle: RaftHandle, stop: CancellationToken) {
    let mut metrics = handle.raft.metrics();
    let mut since = None::<Instant>;
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = mosec_tasks::tick(FINISH_EVERY) => {}
        }
        let goal = {
            let metrics = metrics.borrow_and_update();
            let sets = metrics.membership_config.membership().get_joint_config();
            (sets.len() > 1).then(|| sets.last().cloned()).flatten()
        };
        let Some(goal) = goal.filter(|_| handle.leading_term().is_some()) else {
            since = None;
            continue;
        };
        if since.get_or_insert_with(Instant::now).elapsed() < FINISH_AFTER {
            continue;
        }
        match handle.change_members(ChangeMembers::ReplaceAllVoters(goal)).await {
            Ok(()) => tracing::info!("completed a membership change that another leader had started"),
            Err(error) => tracing::debug!(%error, "cannot complete a membership change yet"),
        }
        since = None;
    }
}

/// Why this process does not belong to the cluster.
pub enum Exclusion {
    Removed,
    /// The member `reporter` has found another process at this member's address.
    Copy {
        reporter: MemberId,
    },
}

/// Waits until this process turns out to be a removed member or a copy. The leader sends no messages to either. So if
/// there has been no contact with a leader for longer than an election takes, this function asks the other members.
pub async fn wait_until_excluded<A: DescribeMember>(
    handle: &RaftHandle,
    cluster_id: &str,
    describer: &A,
    leader_contact: &LeaderContact,
) -> Exclusion {
    let timeout = handle.lease * 5;
    loop {
        tokio::time::sleep(timeout / 2).await;
        if leader_contact.time_since_contact() < timeout || handle.leading_term().is_some() {
            continue;
        }
        let others = handle.peers.others(handle.member);
        if let Some(&(reporter, _)) = others
            .iter()
            .find(|(id, _)| handle.peers.contact(*id).reports_copy)
        {
            return Exclusion::Copy { reporter };
        }
        let descriptions = describe_all(describer, cluster_id, others).await;
        let positions: BTreeMap<_, _> = descriptions
            .into_iter()
            .filter_map(|(member, description)| Some((member, description.ok()?.position)))
            .collect();
        let known = *handle.raft.metrics().borrow().membership_config.log_id();
        if is_removed(handle.member, known, &positions) || handle.peers.is_revoked.load(Ordering::Relaxed) {
            return Exclusion::Removed;
        }
    }
}
