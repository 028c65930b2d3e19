//! API calls that store and return code bundles.

use bytes::BytesMut;
use futures_util::stream;
use mosec_api::{BUNDLE_TIMEOUT, bundle_chunks, collect_bundle, proto};
use mosec_types::{BundleId, PipelineSpec};
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

use super::weights;
use crate::access;
use crate::api::forward::is_forwarded;
use crate::api::read_timeout::with_read_timeout;
use crate::api::{Api, ReplyStream, invalid};
use crate::bundles::{Holders, Received};

pub(crate) async fn put(
    api: &Api,
    request: Request<Streaming<proto::BundleChunk>>,
) -> Result<Response<proto::PutBundleResponse>, Status> {
    let caller = access::caller(&request);
    let is_limited = caller.scope().is_some();
    let is_from_member = is_forwarded(&request) && !is_limited;
    // A member that sends a bundle already holds a permit for the transfer. If this member waited for one, too,
    // the two could deadlock.
    let _permit = match is_from_member {
        true => None,
        false => Some(api.bundles.acquire_transfer().await?),
    };
    let timed_out =
        |_| Status::deadline_exceeded(format!("the bundle was not received within {BUNDLE_TIMEOUT:?}"));
    let (id, received) = timeout(BUNDLE_TIMEOUT, receive(api, request.into_inner()))
        .await
        .map_err(timed_out)??;
    if is_limited {
        api.bundles.uploads().record(&caller.to_string(), id);
    }
    let this_member = api.handle.member;
    let members = if is_from_member {
        received.stored?;
        vec![this_member]
    } else {
        let holders = api.bundles.replicate(id, &received).await;
        let membership = api.bundles.membership();
        if !holders.are_majority(&membership) {
            // The client should not retry automatically, because each retry sends the bundle again.
            return Err(Status::aborted(holders.majority_error(&id, &membership)));
        }
        holders.members.into_iter().collect()
    };
    tracing::info!(bundle = %id.short(), bytes = received.bytes.len(), ?members, "bundle stored");
    Ok(Response::new(proto::PutBundleResponse { members }))
}

/// Receives a bundle and stores it.
async fn receive(
    api: &Api,
    mut chunks: Streaming<proto::BundleChunk>,
) -> Result<(BundleId, Received), Status> {
    let first = chunks.message().await?;
    let first = first.ok_or_else(|| invalid("chunks", "expected at least one, found none"))?;
    let id = parse_bundle_id(&first.id)?;
    let start = BytesMut::from(&first.data[..]);
    let bytes = collect_bundle(chunks, start, api.bundles.limits().max_bytes).await?;
    Ok((id, api.bundles.put(id, bytes).await?))
}

pub(crate) async fn has(
    api: &Api,
    request: Request<proto::HasBundleRequest>,
) -> Result<Response<proto::HasBundleResponse>, Status> {
    if !request.get_ref().parts.is_empty() {
        return weights::has_parts(api, &request).await.map(Response::new);
    }
    let id = parse_bundle_id(&request.get_ref().id)?;
    let response = if access::caller(&request).scope().is_some() {
        // A limited deployer always uploads its code, and does not learn which bundles others have stored.
        proto::HasBundleResponse::default()
    } else if is_forwarded(&request) {
        let members = api.bundles.touch(id).await?.then_some(api.handle.member);
        proto::HasBundleResponse {
            members: members.into_iter().collect(),
            ..Default::default()
        }
    } else {
        let holders = api.bundles.find_holders(id).await;
        proto::HasBundleResponse {
            majority: holders.are_majority(&api.bundles.membership()),
            members: holders.members.into_iter().collect(),
            ..Default::default()
        }
    };
    Ok(Response::new(response))
}

pub(crate) async fn get(
    api: &Api,
    request: Request<proto::GetBundleRequest>,
) -> Result<Response<ReplyStream<proto::BundleChunk>>, Status> {
    let id = parse_bundle_id(&request.get_ref().id)?;
    let (permit, bytes) = if is_forwarded(&request) {
        let local = api.bundles.load(id).await?;
        (None, local.ok_or_else(|| Status::not_found("has no copy"))?)
    } else {
        let permit = api.bundles.acquire_transfer().await?;
        (Some(permit), api.bundles.get_or_fetch(id).await?)
    };
    // The permit and the bundle are released when the transfer ends or times out.
    let chunks = bundle_chunks(&id, &bytes);
    let held = (chunks, permit, bytes);
    let chunks = stream::unfold(held, |(mut chunks, permit, bytes)| async move {
        let chunk = chunks.next()?;
        Some((Ok(chunk), (chunks, permit, bytes)))
    });
    let shutdown = api.shutdown.clone();
    let cancelled = async move {
        tokio::select! {
            () = shutdown.cancelled() => Status::unavailable("this member is shutting down"),
            () = tokio::time::sleep(BUNDLE_TIMEOUT) => {
                Status::unavailable(format!("the client did not receive the bundle within {BUNDLE_TIMEOUT:?}"))
            }
        }
    };
    Ok(Response::new(with_read_timeout(chunks, cancelled)))
}

/// Returns an error if no majority of the members stores the code and the model files. Called on the leader before a
/// deployment is logged.
pub(crate) async fn ensure_replicated(api: &Api, spec: &PipelineSpec) -> Result<(), Status> {
    let code = async {
        match spec.source.bundle {
            Some(id) => check_majority(api, id, &api.bundles.find_holders(id).await),
            None => Ok(()),
        }
    };
    let models = async {
        let ids = weights::needed_by(api, spec).await?;
        let holders = api.bundles.find_part_holders(&ids, "").await;
        ids.iter()
            .zip(&holders)
            .try_for_each(|(&id, holders)| check_majority(api, id, holders))
    };
    // If a member is silent, two waits in a row would outlast the client's attempt.
    tokio::try_join!(code, models).map(drop)
}

fn check_majority(api: &Api, id: BundleId, holders: &Holders) -> Result<(), Status> {
    let membership = api.bundles.membership();
    if holders.are_majority(&membership) {
        Ok(())
    } else if holders.may_be_majority(&membership) {
        // The client tries again.
        Err(Status::unavailable(holders.majority_error(&id, &membership)))
    } else {
        Err(Status::failed_precondition(
            holders.majority_error(&id, &membership),
        ))
    }
}

fn parse_bundle_id(text: &str) -> Result<BundleId, Status> {
    text.parse().map_err(|error| invalid("id", error))
}
