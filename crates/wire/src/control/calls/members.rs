//! Client calls to list, add and remove control-plane members.

use std::time::Duration;

use crate::control::client::{ControlClient, ControlError};
use crate::control::proto;

/// Time limits for one attempt and for all attempts. In each step, the leader requests the state of all members and
/// waits twice for a majority.
const STEP_TIMEOUTS: (Duration, Duration) = (Duration::from_secs(12), Duration::from_secs(30));

impl ControlClient {
    /// Returns the members and their states. Any member can respond, even without a leader.
    pub async fn members(&self) -> Result<proto::ListMembersResponse, ControlError> {
        let request = proto::ListMembersRequest {};
        self.call(request, |mut client, request| async move {
            client.list_members(request).await
        })
        .await
    }

    /// Takes the next step to add a voting member at `address` (`host:port`). Repeat the call until the
    /// change is complete.
    pub async fn add_member(&self, member: u64, address: &str) -> Result<proto::MemberChange, ControlError> {
        let request = proto::AddMemberRequest {
            member,
            address: address.to_owned(),
            by: String::new(),
        };
        self.call_within(STEP_TIMEOUTS, request, |mut client, request| async move {
            client.add_member(request).await
        })
        .await
    }

    /// Takes the next step to remove a member. Repeat the call until the change is complete.
    pub async fn remove_member(&self, member: u64) -> Result<proto::MemberChange, ControlError> {
        let request = proto::RemoveMemberRequest {
            member,
            by: String::new(),
        };
        self.call_within(STEP_TIMEOUTS, request, |mut client, request| async move {
            client.remove_member(request).await
        })
        .await
    }
}
