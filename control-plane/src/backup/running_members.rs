//! Checks that no member of the old control plane is running before a backup is restored.
//!
//! A member that still has its disk knows changes that were acknowledged after the backup. If it ran at the same time
//! as restored members, the same revision numbers could be used twice, and acknowledged changes could be lost.

use std::collections::BTreeMap;
use std::time::Duration;

use mosec_api::endpoint;
use mosec_api::raft::raft_client::RaftClient;
use mosec_api::raft::{DescribeReply, DescribeRequest};
use mosec_tls::Identity;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::raft::{LogId, MemberId};

/// Timeout for connecting to a member, and for its response. Much longer than either takes within a cluster.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a backup must not be restored.
#[derive(Debug, thiserror::Error)]
pub enum RunningMemberError {
    #[error(
        "member {member} at {address} serves this cluster: to restore a backup, stop all members first; \
         if only one member lost its disk, start that member with an empty --data-dir instead"
    )]
    Running { member: MemberId, address: String },
    #[error(
        "address {address} belongs to member {member} of cluster {cluster:?}, expected member {expected} of this \
         cluster"
    )]
    OtherMember {
        expected: MemberId,
        address: String,
        member: MemberId,
        cluster: String,
    },
    #[error("cannot check whether member {member} at {address} serves this cluster: {problem}")]
    Unknown {
        member: MemberId,
        address: String,
        problem: String,
    },
}

/// Checks that none of `members` is running with data that the restored members lack. `restored` is the last log id of
/// the restored members.
///
/// # Errors
/// Returns an error if such a member is running. Also returns an error if a process listens at a member's address but
/// does not identify itself as that member.
pub async fn ensure_members_stopped(
    members: &BTreeMap<MemberId, String>,
    cluster_id: &str,
    restored: LogId,
    identity: Option<&Identity>,
) -> Result<(), RunningMemberError> {
    for (&expected, address) in members {
        let found = match describe(address, identity).await {
            // The member is stopped or unreachable. This function cannot distinguish the two.
            None => continue,
            Some(Ok(found)) => found,
            Some(Err(problem)) => {
                return Err(RunningMemberError::Unknown {
                    member: expected,
                    address: address.clone(),
                    problem,
                });
            }
        };
        if found.cluster_id != cluster_id || found.member != expected {
            return Err(RunningMemberError::OtherMember {
                expected,
                address: address.clone(),
                member: found.member,
                cluster: found.cluster_id,
            });
        }
        if has_other_data(&found, restored) {
            return Err(RunningMemberError::Running {
                member: expected,
                address: address.clone(),
            });
        }
    }
    Ok(())
}

/// Returns whether a member may have data that the restored members lack. This is impossible only if its log is empty,
/// or if it was restored from the same backup.
fn has_other_data(found: &DescribeReply, restored: LogId) -> bool {
    found
        .last_log
        .is_some_and(|last| (last.term, last.index) != (restored.leader_id.term, restored.index))
}

/// Requests the description of the member at `address`. Returns `None` if no connection can be opened.
async fn describe(address: &str, identity: Option<&Identity>) -> Option<Result<DescribeReply, String>> {
    match timeout(REQUEST_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(_)) => {}
        Ok(Err(_)) | Err(_) => return None,
    }
    let request = async {
        let channel = endpoint::channel(address, identity).map_err(|error| error.to_string())?;
        let reply = RaftClient::new(channel).describe(DescribeRequest {}).await;
        reply
            .map(tonic::Response::into_inner)
            .map_err(|status| status.message().to_owned())
    };
    let response = timeout(REQUEST_TIMEOUT, request).await;
    Some(response.unwrap_or_else(|_| Err(format!("no response within {REQUEST_TIMEOUT:?}"))))
}

#[cfg(test)]
mod tests {
    use mosec_api::raft::LogId as ProtoLogId;
    use openraft::CommittedLeaderId;

    use super::*;

    #[test]
    fn members_restored_from_the_same_backup_have_no_other_data() {
        let restored = LogId::new(CommittedLeaderId::new(9, 0), 100);
        let reply = |last_log| DescribeReply {
            last_log,
            ..Default::default()
        };
        let log_id = |term, index| {
            Some(ProtoLogId {
                term,
                leader: 0,
                index,
            })
        };
        assert!(!has_other_data(&reply(None), restored));
        assert!(!has_other_data(&reply(log_id(9, 100)), restored));
        for other in [log_id(9, 101), log_id(10, 100), log_id(3, 7)] {
            assert!(has_other_data(&reply(other), restored), "{other:?}");
        }
    }

    #[tokio::test]
    async fn members_count_as_stopped_if_nothing_listens() {
        // The port is reserved, but nothing listens on it.
        let port = mosec_os::port::Port::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let restored = LogId::new(CommittedLeaderId::new(9, 0), 100);
        let members = BTreeMap::from([(1, port.local_addr().to_string())]);
        ensure_members_stopped(&members, "c", restored, None)
            .await
            .unwrap();
    }

    #[tokio::test]
    async fn a_process_that_does_not_identify_itself_as_a_member_is_an_error() {
        let restored = LogId::new(CommittedLeaderId::new(9, 0), 100);
        let other = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let members = BTreeMap::from([(2, other.local_addr().unwrap().to_string())]);
        tokio::spawn(async move { while other.accept().await.is_ok() {} });
        let error = ensure_members_stopped(&members, "c", restored, None)
            .await
            .unwrap_err();
        assert!(
            matches!(error, RunningMemberError::Unknown { member: 2, .. }),
            "{error}"
        );
    }
}
