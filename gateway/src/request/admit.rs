//! Hot path. Finds the route of a request, and checks that the request may use it.

use std::sync::Arc;

use hyper::http::request::Parts;
use mosec_types::{ErrorCode, RequestId};

use super::inbound::Inbound;
use super::{key_rejection, models, tensors, tunnel};
use crate::http::errors::{self, ErrorFormat, RequestError};
use crate::http::reply::Reply;
use crate::http::{cors, response};
use crate::keys::Rejection;
use crate::routing::route::{Route, RouteKind};
use crate::shared::Shared;
use crate::{access_log, pages};

/// The route and the ID of a request that may run, or become a job.
pub(crate) struct Admitted {
    pub(crate) route: Arc<Route>,
    pub(crate) id: RequestId,
}

/// Selects the route, and checks the key and the method. Reads the body only if its model selects the route.
///
/// # Errors
///
/// Returns the reply if the request is rejected, or asks for one of the gateway's own pages.
#[expect(clippy::result_large_err, reason = "the caller returns the reply as it is")]
pub(crate) async fn admit(shared: &Shared, request: &mut Inbound) -> Result<Admitted, Reply> {
    let head = &request.head;
    let select_route = || shared.router.select_route(head.uri.path(), &head.headers);
    let route = match (!pages::is_health_check(head)).then(select_route).flatten() {
        Some(route) => route,
        None => Box::pin(models::select(shared, request)).await?,
    };
    let of_job = request.sender.job.as_ref().and_then(|job| job.request_id());
    let id = of_job.unwrap_or_else(|| shared.new_request_id());
    access_log::record(|line| line.route = Some(route.names()));
    // With `--cors-origins`, a preflight would not have come this far.
    if cors::requested_method(&request.head).is_some()
        && (route.requires_key || !route.accepts(&request.head.method))
        && let Some(sender) = cors::other_origin(&request.head)
    {
        shared.failure_log.write_denied_origin(sender);
    }
    if route.requires_key
        && let Err(rejection) = check_key(shared, &route, request).await
    {
        return Err(Box::pin(key_rejection::respond(&route, id, rejection, request)).await);
    }
    if let Some(feature) = &route.unmet_feature {
        // Another gateway may have the feature, so the client should try again.
        Box::pin(request.discard_body()).await;
        let text = format!("the gateway cannot serve this route: {feature}");
        let error = RequestError::with_text(ErrorCode::NoReplica, text);
        return Err(reject(shared, &route, id, &request.head, error));
    }
    if route.has_tensors
        && let Some(response) = tensors::prepare(shared, &route, &mut request.head)
    {
        Box::pin(request.discard_body()).await;
        return Err(response::complete(*response, id, &request.head.method).into());
    }
    let head = &request.head;
    if route.kind == RouteKind::WebSockets {
        if let Some(response) = tunnel::refuse_handshake(shared, head) {
            return Err(response::complete(response, id, &head.method).into());
        }
    } else if !route.accepts(&head.method) {
        let response =
            errors::method_not_allowed(head, &route.methods, ErrorFormat::of(&route, &head.headers));
        return Err(response::complete(response, id, &head.method).into());
    }
    Ok(Admitted { route, id })
}

/// Checks the API key of a request, and adds it to the sender.
async fn check_key(shared: &Shared, route: &Route, request: &mut Inbound) -> Result<(), Rejection> {
    let key = match &request.sender.job {
        Some(job) => shared.keys.find_stored(&job.owner, Some(&route.pipeline.name))?,
        None => shared.keys.take_from(&mut request.head.headers)?,
    };
    key.check_scope(&route.pipeline.name)?;
    if key.has_token_limit() {
        Box::pin(models::reserve_tokens(shared, route, &key, request)).await?;
    }
    // The other limits have applied to the submission of a job.
    if request.sender.job.is_none() {
        request.permits.key = Some(shared.keys.start(&key).await?);
    }
    request.sender.key = Some(key);
    Ok(())
}

/// Ends a request that has a route, but has not begun to run.
#[cold]
pub(crate) fn reject(
    shared: &Shared,
    route: &Route,
    id: RequestId,
    head: &Parts,
    error: RequestError,
) -> Reply {
    route.metrics.count_rejection(error.code);
    access_log::record(|line| line.error = Some(error.code.name()));
    let mut reply = error.into_reply(ErrorFormat::of(route, &head.headers), route, &shared.config);
    reply.response = response::complete(reply.response, id, &head.method);
    reply
}
