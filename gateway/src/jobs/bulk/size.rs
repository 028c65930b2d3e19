//! Applies `max_request_size` to the lines of batches. Other jobs were checked when they were accepted.

use hyper::StatusCode;
use hyper::http::request::Parts;
use mosec_jobs::Claim;
use mosec_types::ErrorCode;

use crate::http::errors::ErrorFormat;
use crate::http::response::HttpResponse;
use crate::jobs::failure;
use crate::shared::Shared;

/// Returns the result of a line that is too large for its route.
pub(in crate::jobs) fn refuse_large_line(
    shared: &Shared,
    claim: &Claim,
    head: &Parts,
) -> Option<HttpResponse> {
    claim.batch.as_ref()?;
    let table = shared.router.routes.load();
    // This finds no route with models. Their selection checks the limit itself.
    let limit = table
        .for_request(head)
        .find(head.uri.path())?
        .main_route()?
        .pipeline
        .max_request_bytes;
    let bytes = claim.request.body.len() as u64;
    (bytes > limit).then(|| {
        let text =
            format!("the body has {bytes} bytes, but the limit is {limit} bytes: raise `max_request_size`");
        failure::respond(
            StatusCode::PAYLOAD_TOO_LARGE,
            ErrorCode::BodyTooLarge.name(),
            text,
            ErrorFormat::OpenAi,
        )
    })
}
