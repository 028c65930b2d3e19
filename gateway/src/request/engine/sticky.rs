//! Sends requests about a stored response to the replica that has it, if the engine has `sticky_responses` (ADR 22).

use std::sync::Arc;

use hyper::header::ACCEPT_ENCODING;
use hyper::{HeaderMap, Method, StatusCode, Uri};
use mosec_dispatch::pin;
use mosec_types::{ErrorCode, ReplicaId};

use crate::request::body_work;
use crate::request::inbound::Inbound;
use crate::request::receive::{max_bytes, read_early};
use crate::request::response_id::{self, Owner};
use crate::routing::route::Route;
use crate::shared::Shared;

/// Restores the engine's own IDs in a request of the Responses API. If they name a revision that still gets requests,
/// changes `route` to it, and returns the replica.
pub(super) async fn restore_ids(
    shared: &Shared,
    route: &mut Arc<Route>,
    request: &mut Inbound,
) -> Result<Option<ReplicaId>, ErrorCode> {
    let mut revisions = shared.router.revisions_of(route);
    revisions.retain(|other| other.has_sticky_responses());
    if revisions.is_empty() {
        return Ok(None);
    }
    request.head.headers.remove(ACCEPT_ENCODING);
    let owner = if let Some((path, owner)) = response_id::split_path(request.head.uri.path()) {
        request.head.uri = with_path(&request.head.uri, path).ok_or(ErrorCode::BadRequest)?;
        Some(owner)
    } else {
        if request.head.method == Method::POST {
            read_early(shared, request, max_bytes(route, false)).await?;
        }
        body_work::edit(shared, request, response_id::split_body).await?
    };
    Ok(owner.and_then(|owner| {
        *route = revisions
            .into_iter()
            .find(|other| other.first_stage == owner.stage)?;
        Some(owner.replica)
    }))
}

fn with_path(uri: &Uri, mut path: String) -> Option<Uri> {
    path.extend(uri.query().into_iter().flat_map(|query| ["?", query]));
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(path.parse().ok()?);
    Uri::from_parts(parts).ok()
}

/// Removes the header in which the agent names the replica of a response.
pub(super) fn take_owner(route: &Route, headers: &mut HeaderMap) -> Option<Owner> {
    let replica = ReplicaId(
        headers
            .remove(pin::RESPONSE_HEADER)?
            .to_str()
            .ok()?
            .parse()
            .ok()?,
    );
    route.has_sticky_responses().then_some(Owner {
        stage: route.first_stage,
        replica,
    })
}

/// Returns the remedy if an engine may not have found a response because another replica has it.
pub(super) fn hint(route: &Route, status: StatusCode) -> Option<&'static str> {
    let is_possible =
        status == StatusCode::NOT_FOUND && !route.has_sticky_responses() && route.nodes.len() > 1;
    is_possible
        .then_some("another replica may have stored this response: set `sticky_responses` for the engine")
}
