//! Receives a request that becomes a job. It has passed the same checks of route, model and key as any other.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::CONTENT_ENCODING;
use hyper::http::request::Parts;
use hyper::{Request as HttpRequest, StatusCode};
use mosec_types::ErrorCode;

use super::receive::{max_compressed_bytes, read_early};
use crate::access_log;
use crate::http::compression::ContentCoding;
use crate::http::errors::{ErrorFormat, RequestError};
use crate::http::request_body::discard_request;
use crate::http::response::{self, HttpResponse};
use crate::limits::admission::Reservation;
use crate::limits::body_memory::MemoryPermit;
use crate::routing::route::Route;
use crate::shared::Shared;

/// Extension of a request whose client prefers a job.
#[derive(Clone)]
pub(crate) struct PrefersJob;

/// Extension of a provisional response. The caller must store the job, and respond itself.
#[derive(Clone)]
pub(crate) struct Submission {
    pub(crate) route: Arc<Route>,
    /// Its extensions count for the limit of the key, and delay a shutdown.
    pub(crate) head: Parts,
    pub(crate) body: Bytes,
}

pub(super) fn is_wanted<B>(route: &Route, http: &HttpRequest<B>) -> bool {
    route.jobs.is_some() && http.extensions().get::<PrefersJob>().is_some()
}

pub(super) async fn receive(
    shared: &Shared,
    route: Arc<Route>,
    client: IpAddr,
    mut http: HttpRequest<Incoming>,
) -> HttpResponse {
    match read_body(shared, &route, client, &mut http).await {
        Ok(body) => {
            let (mut response, (head, _)) = (response::empty(StatusCode::ACCEPTED), http.into_parts());
            response.extensions_mut().insert(Submission { route, head, body });
            response
        }
        Err(code) => {
            route.metrics.count_rejection(code);
            access_log::record(|line| line.error = Some(code.name()));
            RequestError::from(code).into_response(
                ErrorFormat::of(&route, http.headers()),
                &route,
                &shared.config,
            )
        }
    }
}

/// Reads and decompresses the body, also if the route has a full queue or no replica.
async fn read_body(
    shared: &Shared,
    route: &Route,
    client: IpAddr,
    http: &mut HttpRequest<Incoming>,
) -> Result<Bytes, ErrorCode> {
    if http.extensions().get::<Reservation>().is_none() {
        let Some(reservation) = shared.admission.reserve() else {
            discard_request(http).await;
            return Err(ErrorCode::Draining);
        };
        http.extensions_mut().insert(reservation);
    }
    let max_bytes = usize::try_from(route.pipeline.max_request_bytes).unwrap_or(usize::MAX);
    let compressor = shared.compressor.as_ref().filter(|_| !route.is_engine);
    let Some((compressor, coding)) = compressor.zip(ContentCoding::of_request(http.headers()).transpose())
    else {
        return read_early(shared, client, http, max_bytes).await;
    };
    let body = read_early(shared, client, http, max_compressed_bytes(max_bytes)).await?;
    let (coding, mut permit) = (coding?, MemoryPermit::default());
    http.headers_mut().remove(CONTENT_ENCODING);
    if body.is_empty() {
        return Ok(body);
    }
    let plain = compressor
        .decompress_request(coding, body, max_bytes, &shared.body_memory, &mut permit)
        .await?;
    Ok(permit.attach_to(plain))
}
