//! Collects the response of a job: in memory, or in a file of the store if it is large.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::StatusCode;
use mosec_dispatch::Payload;
use mosec_dispatch::large::{MAX_BYTES, Spool};
use mosec_jobs::{Claim, Error, Store};
use mosec_types::ErrorCode;

use crate::http::errors::{ErrorFormat, OversizeResult};
use crate::http::reply::{Failure, Reply};
use crate::http::response::HttpResponse;
use crate::http::response_body::ResponseBody;
use crate::jobs::{failure, large, message, payload};
use crate::routing::route::Route;
use crate::shared::Shared;

/// Pause before a result is copied again while the store is unavailable or its disk is full.
const STORE_PAUSE: Duration = Duration::from_secs(1);

/// Returns a reply for [`message::encode_response`], or the final response if the gateway refuses the result.
pub(super) async fn collect(
    shared: &Shared,
    store: &Store,
    claim: &Claim,
    route: &Route,
    mut reply: Reply,
    format: ErrorFormat,
) -> Result<Reply, HttpResponse> {
    let response = &mut reply.response;
    let came_as_file = matches!(payload::open(store, &claim.request).1, Payload::File(_));
    let has_files = (came_as_file || route.pipeline.has_large_payloads()) && claim.batch.is_none();
    let limit = if has_files {
        MAX_BYTES
    } else {
        large::MAX_ROW_BYTES
    };
    let body = match response.extensions_mut().remove::<Payload>() {
        Some(file) if has_files => file,
        _ => {
            let spool_dir = if has_files {
                shared.config.spool_dir.as_deref()
            } else {
                None
            };
            let spool = Spool::new(spool_dir, 0);
            match read(response.body_mut(), spool, limit).await {
                Ok(body) => body,
                Err(code) => return Ok(interrupted(code, format)),
            }
        }
    };
    if body.len() > limit || response.extensions().get::<OversizeResult>().is_some() {
        // An update may have moved the job to a revision with the other limit.
        let text = "the result exceeds the limit of 64 MiB for jobs, or 1 GiB for single jobs if `max_request_size` is \
            above 64MiB: store it elsewhere, and return its URL";
        return Err(failure::respond(
            StatusCode::INTERNAL_SERVER_ERROR,
            "result_too_large",
            text,
            format,
        ));
    }
    if !(has_files && large::needs_file(&body)) {
        *response.body_mut() = body.to_bytes().into();
        return Ok(reply);
    }
    *response.body_mut() = Bytes::new().into();
    let head = message::encode_response_head(response.headers_mut());
    loop {
        let save = async {
            large::save(
                store.upload_result(&claim.owner, body.len() as u64).await?,
                &head,
                &body,
            )
            .await
        };
        match Box::pin(save).await {
            Ok(message) => {
                response.extensions_mut().insert(message);
                return Ok(reply);
            }
            // This copy of the result may be unreadable, so the job needs another attempt.
            Err(error @ Error::Query { .. }) => {
                failure::log(shared, &error);
                return Ok(interrupted(ErrorCode::ReplicaLost, format));
            }
            Err(error) => failure::log(shared, &error),
        }
        tokio::time::sleep(STORE_PAUSE).await;
    }
}

/// Reads a body until it ends or exceeds `limit`.
async fn read(body: &mut ResponseBody, mut spool: Spool, limit: usize) -> Result<Payload, ErrorCode> {
    if let Some(bytes) = body.full_bytes() {
        return Ok(Payload::Bytes(bytes.clone()));
    }
    while spool.size() <= limit
        && let Some(frame) = body.frame().await
    {
        // The pieces are copied, because a broken stream reports its error only after they were dropped.
        let data = frame
            .map_err(|_| ErrorCode::ReplicaLost)?
            .into_data()
            .unwrap_or_default();
        spool.write(&data).await?;
    }
    spool.finish().await
}

pub(super) fn interrupted(code: ErrorCode, format: ErrorFormat) -> Reply {
    let cause = Failure::Error {
        code,
        may_have_run: false,
    };
    Reply::failed(failure::of_code(code, format), cause)
}
