//! Stores a request with `Prefer: respond-async` as a job.

use std::sync::Arc;

use hyper::header::{ACCEPT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, HOST, HeaderValue, LOCATION};
use hyper::http::request::Parts;
use hyper::{HeaderMap, StatusCode};
use mosec_dispatch::Payload;
use mosec_dispatch::large::THRESHOLD_BYTES;
use mosec_jobs::{Idempotency, Job, Message, NewJob};
use mosec_types::ErrorCode;

use super::caller::JobClient;
use super::prefer::{PREFER, RESPOND_ASYNC};
use super::{api, failure, large, message, template, webhooks};
use crate::access_log;
use crate::http::compression::ContentCoding;
use crate::http::connection_headers::remove_connection_headers;
use crate::http::errors::ErrorFormat;
use crate::http::response::{self, HttpResponse};
use crate::keys::KEY_HEADERS;
use crate::request::inbound::Inbound;
use crate::request::receive::receive_job;
use crate::request::session_id::{STORED_AFFINITY, affinity_key};
use crate::request::{self, Admitted, body_work, form_boundary};
use crate::routing::route::Route;
use crate::shared::Shared;

const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// Limits the memory for the hash of a form. Further parts are hashed with their boundaries.
const MAX_FORM_PARTS: usize = 10_000;

/// Stores the request if its route has jobs. Other routes ignore the preference.
pub(super) async fn handle(shared: &Arc<Shared>, request: &mut Inbound) -> HttpResponse {
    // Admission may remove these headers.
    let owner = JobClient::of(shared, &request.head.headers).owner();
    let accepted = ContentCoding::preferred(&request.head.headers);
    request.prefers_job = true;
    let reply = match request::admit(shared, request).await {
        Ok(admitted) if admitted.route.jobs.is_none() => request::run(shared, admitted, request).await,
        Ok(Admitted { route, id }) => match receive(shared, &route, owner, request).await {
            Ok(response) => return response::complete(response, id, &request.head.method),
            Err(code) => request::reject(shared, &route, id, &request.head, code.into()),
        },
        Err(reply) => reply,
    };
    match &shared.compressor {
        Some(compressor) => compressor.compress_response(reply.response, accepted).await,
        None => reply.response,
    }
}

/// Refuses a large request before its upload if the store has no room for it.
async fn receive(
    shared: &Shared,
    route: &Route,
    owner: String,
    request: &mut Inbound,
) -> Result<HttpResponse, ErrorCode> {
    if let (Some(store), Some(bytes)) = (&shared.job_store, request.body.length())
        && route.pipeline.has_large_payloads()
        && (THRESHOLD_BYTES as u64..=route.pipeline.max_request_bytes).contains(&bytes)
    {
        let key = request.head.headers.get(IDEMPOTENCY_KEY);
        let job = NewJob {
            idempotency: key.map(|key| Idempotency::new(key.as_bytes(), &[])),
            ..template::for_route(route, owner.clone())
        };
        if let Err(error) = async { store.get().await?.upload_request(&job, bytes).await }.await {
            request.discard_body().await;
            return Ok(refused(
                shared,
                route,
                &error,
                ErrorFormat::of(route, &request.head.headers),
            ));
        }
    }
    let body = receive_job(shared, route, request).await?;
    Ok(store(shared, route, owner, request, &body).await)
}

async fn store(
    shared: &Shared,
    route: &Route,
    owner: String,
    request: &Inbound,
    body: &Payload,
) -> HttpResponse {
    let Inbound { head, sender, .. } = request;
    let format = ErrorFormat::of(route, &head.headers);
    let Some(store) = &shared.job_store else {
        route.metrics.count_rejection_named("job_store_unavailable");
        return failure::no_store(format);
    };
    let webhook = match webhooks::allowed_url(shared, &head.headers) {
        Ok(url) => url,
        Err(error) => return error.to_response(format),
    };
    let target = message::encode_target(route.host(), &head.uri);
    let idempotency = match idempotency(&target, head, body).await {
        Ok(idempotency) => idempotency,
        Err(code) => return failure::of_code(code, format),
    };
    let request = Message {
        head: message::encode_request(sender.peer, &target, &stored_headers(shared, route, head)),
        body: body.in_memory().unwrap_or_default(),
    };
    let mut job = NewJob {
        request,
        idempotency,
        webhook,
        ..template::for_route(route, owner)
    };
    let submit = async {
        let store = store.get().await?;
        if large::needs_file(body) {
            job.request = match store.upload_request(&job, body.len() as u64).await? {
                Some(upload) => Box::pin(large::save(upload, &job.request.head, body)).await?,
                None => Message::omitted(),
            };
        }
        store.submit(job).await
    };
    match submit.await {
        Ok(submitted) => {
            let address = route.address();
            let labels = [route.pipeline.name.as_str(), &address];
            let counter = shared
                .metrics
                .jobs
                .submitted
                .owned_by(&route.metrics.pipeline_owner, &labels);
            counter.inc_by(submitted.is_new.into());
            accepted(&submitted.job)
        }
        Err(error) => refused(shared, route, &error, format),
    }
}

fn refused(shared: &Shared, route: &Route, error: &mosec_jobs::Error, format: ErrorFormat) -> HttpResponse {
    let (_, code) = failure::status_and_code(error);
    route.metrics.count_rejection_named(code);
    failure::of_store(shared, error, format)
}

fn accepted(job: &Job) -> HttpResponse {
    access_log::record(|line| line.job_id = Some(job.id.clone()));
    let mut response = api::describe(StatusCode::ACCEPTED, job);
    let headers = response.headers_mut();
    headers.insert("preference-applied", HeaderValue::from_static(RESPOND_ASYNC));
    if let Ok(location) = HeaderValue::try_from(format!("{}{}", api::PREFIX, job.id)) {
        headers.insert(LOCATION, location);
    }
    response
}

/// Returns the headers for the attempts. They never have a key of the gateway, and other credentials only if needed.
fn stored_headers(shared: &Shared, route: &Route, head: &Parts) -> HeaderMap {
    let mut headers = head.headers.clone();
    remove_connection_headers(&mut headers, false);
    shared.keys.remove_from(&mut headers);
    for name in KEY_HEADERS.iter().chain([&COOKIE]) {
        if !route.is_engine() && !route.headers.contains(name) {
            headers.remove(name);
        }
    }
    if let Some(key) = affinity_key(route, &head.headers).filter(|_| !route.is_engine()) {
        headers.insert(STORED_AFFINITY, key.0.get().into());
    }
    // An engine must not create a job of its own, or use a coding that the reader of the result does not accept.
    for name in [PREFER, ACCEPT_ENCODING, CONTENT_LENGTH] {
        headers.remove(name);
    }
    headers.remove(webhooks::HEADER);
    // Over HTTP/2, the host is part of the URI.
    if let Some(host) = head.uri.authority().and_then(|host| host.as_str().parse().ok()) {
        headers.insert(HOST, host);
    }
    headers
}

/// Hashes the target and the body. Leaves out the boundary of a form, because clients choose a new one for each try.
async fn idempotency(target: &str, head: &Parts, body: &Payload) -> Result<Option<Idempotency>, ErrorCode> {
    let Some(key) = head
        .headers
        .get(IDEMPOTENCY_KEY)
        .filter(|key| !key.is_empty())
        .cloned()
    else {
        return Ok(None);
    };
    let mime = head.headers.get(CONTENT_TYPE).and_then(|mime| mime.to_str().ok());
    let delimiter = mime
        .and_then(form_boundary)
        .map(|boundary| format!("--{boundary}"));
    let target = target.to_owned();
    if matches!(body, Payload::File(_)) {
        let digest = Box::pin(large::hash(body.clone(), delimiter.as_deref())).await;
        let digest = digest.map_err(|_| ErrorCode::Internal)?;
        return Ok(Some(Idempotency::new(
            key.as_bytes(),
            &[target.as_bytes(), digest.as_ref()],
        )));
    }
    let hash = move |body: &[u8]| {
        let mut pieces = vec![target.as_bytes()];
        let mut start = 0;
        if let Some(delimiter) = &delimiter {
            for end in memchr::memmem::find_iter(body, delimiter).take(MAX_FORM_PARTS) {
                pieces.push(&body[start..end]);
                start = end + delimiter.len();
            }
        }
        pieces.push(&body[start..]);
        Some(Idempotency::new(key.as_bytes(), &pieces))
    };
    body_work::run(body.to_bytes(), hash).await
}
