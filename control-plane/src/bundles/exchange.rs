//! Exchanges code bundles with the other members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use mosec_api::proto::control_plane_client::ControlPlaneClient;
use mosec_api::{BUNDLE_TIMEOUT, FORWARDED_KEY, bundle_chunks, collect_bundle, proto};
use mosec_types::BundleId;
use openraft::{BasicNode, Membership};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::{Bundles, Received};
use crate::raft::MemberId;
use crate::raft::peers::are_majority;

/// Timeout for asking another member which bundles it has. Less than a client's timeout for one attempt.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long to wait for the other members after a majority has a bundle. Slower members fetch it themselves later.
const SLOW_MEMBER_GRACE: Duration = Duration::from_secs(1);

/// The members that have a bundle, and the reasons why the others do not have it.
#[derive(Debug, Default)]
pub(crate) struct Holders {
    pub(crate) members: BTreeSet<MemberId>,
    missing: BTreeMap<MemberId, String>,
    /// Those of `missing` that could not tell.
    unknown: BTreeSet<MemberId>,
}

impl Holders {
    /// Returns whether these members are a majority of the voters.
    pub(crate) fn are_majority(&self, membership: &Membership<MemberId, BasicNode>) -> bool {
        are_majority(membership, &self.members)
    }

    /// Returns whether they would be a majority together with the members that could not tell.
    pub(crate) fn may_be_majority(&self, membership: &Membership<MemberId, BasicNode>) -> bool {
        are_majority(membership, &(&self.members | &self.unknown))
    }

    /// Returns whether every member has reported that it has no copy.
    pub(super) fn is_lost(&self) -> bool {
        self.members.is_empty() && self.unknown.is_empty()
    }

    /// Returns an error message that lists the members without a copy, with the reasons.
    pub(crate) fn majority_error(
        &self,
        id: &BundleId,
        membership: &Membership<MemberId, BasicNode>,
    ) -> String {
        let voters = membership.voter_ids().count();
        let missing: Vec<_> = self
            .missing
            .iter()
            .map(|(member, reason)| format!("member {member}: {reason}"))
            .collect();
        format!(
            "bundle {} needs a majority of the control-plane members, but only {} of {voters} have it ({})",
            id.short(),
            self.members.len(),
            missing.join("; ")
        )
    }

    pub(super) fn record(&mut self, member: MemberId, outcome: Result<bool, Status>) {
        match outcome {
            Ok(true) => drop(self.members.insert(member)),
            Ok(false) => drop(self.missing.insert(member, "has no copy".into())),
            Err(status) => {
                self.unknown.insert(member);
                self.missing.insert(member, status.message().to_owned());
            }
        }
    }
}

impl Bundles {
    /// Returns the control plane's membership.
    pub(crate) fn membership(&self) -> Membership<MemberId, BasicNode> {
        self.0.peers.membership()
    }

    /// Returns the other members and their addresses.
    pub(super) fn others(&self) -> Vec<(MemberId, String)> {
        self.0.peers.others(self.0.member)
    }

    /// Asks every member whether it has a bundle.
    pub(crate) async fn find_holders(&self, id: BundleId) -> Holders {
        let mut holders = Holders::default();
        holders.record(self.0.member, self.touch(id).await);
        let mut requests: FuturesUnordered<_> =
            self.others()
                .into_iter()
                .map(|(member, address)| async move {
                    (member, self.member_has_bundle(member, &address, id).await)
                })
                .collect();
        while let Some((member, response)) = requests.next().await {
            holders.record(member, response);
        }
        holders
    }

    /// Sends a bundle of this member to the other members. Returns when all of them have it, or when a majority has
    /// it and the others are slow.
    pub(crate) async fn replicate(&self, id: BundleId, received: &Received) -> Holders {
        let Received { bytes, stored } = received;
        let membership = self.membership();
        let mut holders = Holders::default();
        holders.record(self.0.member, stored.clone().map(|()| true));
        for (member, _) in self.others() {
            holders
                .missing
                .insert(member, format!("did not store it within {BUNDLE_TIMEOUT:?}"));
        }
        let mut transfers: FuturesUnordered<_> =
            self.others()
                .into_iter()
                .map(|(member, address)| async move {
                    (member, self.send_bundle(member, &address, id, bytes).await)
                })
                .collect();
        let mut deadline = Instant::now() + BUNDLE_TIMEOUT;
        let mut has_majority = false;
        loop {
            if holders.are_majority(&membership) && !has_majority {
                has_majority = true;
                deadline = deadline.min(Instant::now() + SLOW_MEMBER_GRACE);
            }
            match timeout_at(deadline, transfers.next()).await {
                Ok(Some((member, outcome))) => {
                    holders.missing.remove(&member);
                    holders.record(member, outcome.map(|()| true));
                }
                Ok(None) | Err(_) => return holders,
            }
        }
    }

    /// Fetches a bundle from any other member, and stores it.
    pub(crate) async fn fetch(&self, id: BundleId) -> Result<Received, Status> {
        let mut failures = Vec::new();
        for (member, address) in self.others() {
            match timeout(BUNDLE_TIMEOUT, self.download(&address, id)).await {
                Ok(Ok(received)) => {
                    tracing::info!(bundle = %id.short(), member, "fetched a code bundle from another member");
                    return Ok(received);
                }
                Ok(Err(status)) => failures.push(format!("member {member}: {}", status.message())),
                Err(_) => failures.push(format!("member {member}: no response within {BUNDLE_TIMEOUT:?}")),
            }
        }
        let reason = match failures.is_empty() {
            true => String::new(),
            false => format!(
                ", and cannot be fetched from the others ({})",
                failures.join("; ")
            ),
        };
        let message = format!("bundle {} is not on member {}{reason}", id.short(), self.0.member);
        Err(Status::not_found(message))
    }

    async fn member_has_bundle(&self, member: MemberId, address: &str, id: BundleId) -> Result<bool, Status> {
        self.query_bundle(&mut self.client(address)?, member, id).await
    }

    pub(super) async fn query_bundle(
        &self,
        client: &mut ControlPlaneClient<Channel>,
        member: MemberId,
        id: BundleId,
    ) -> Result<bool, Status> {
        let request = self.member_request(proto::HasBundleRequest {
            id: id.to_string(),
            ..Default::default()
        });
        Ok(Self::ask(client, request).await?.members.contains(&member))
    }

    pub(super) async fn ask(
        client: &mut ControlPlaneClient<Channel>,
        request: Request<proto::HasBundleRequest>,
    ) -> Result<proto::HasBundleResponse, Status> {
        let response = timeout(REQUEST_TIMEOUT, client.has_bundle(request)).await;
        let response =
            response.map_err(|_| Status::unavailable(format!("no response within {REQUEST_TIMEOUT:?}")))?;
        Ok(response?.into_inner())
    }

    async fn send_bundle(
        &self,
        member: MemberId,
        address: &str,
        id: BundleId,
        bytes: &Bytes,
    ) -> Result<(), Status> {
        // The question only saves a transfer. A member that is too busy to respond in time may still store the bundle.
        if let Ok(true) = self.member_has_bundle(member, address, id).await {
            return Ok(());
        }
        let mut client = self.client(address)?;
        let chunks = futures_util::stream::iter(bundle_chunks(&id, bytes));
        client.put_bundle(self.member_request(chunks)).await.map(drop)
    }

    async fn download(&self, address: &str, id: BundleId) -> Result<Received, Status> {
        let mut client = self.client(address)?;
        let request = self.member_request(proto::GetBundleRequest { id: id.to_string() });
        let chunks = client.get_bundle(request).await?.into_inner();
        let bytes = collect_bundle(chunks, BytesMut::new(), mosec_bundle::MAX_BYTES).await?;
        self.put(id, bytes).await
    }

    pub(super) fn client(&self, address: &str) -> Result<ControlPlaneClient<Channel>, Status> {
        let channel = self.0.peers.dedicated_channel(address);
        let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(ControlPlaneClient::new(channel))
    }

    /// Returns a request that the receiving member handles itself, without asking other members.
    pub(super) fn member_request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert(FORWARDED_KEY, self.0.member.into());
        request
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_does_not_respond_may_have_the_bundle() {
        let membership = Membership::new(vec![BTreeSet::from([1, 2, 3])], ());
        let mut holders = Holders::default();
        holders.record(1, Ok(true));
        holders.record(2, Ok(false));
        assert!(!holders.may_be_majority(&membership));
        holders.record(3, Err(Status::unavailable("no response")));
        assert!(holders.may_be_majority(&membership) && !holders.are_majority(&membership));
    }
}
