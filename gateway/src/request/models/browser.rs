//! Lets the engine of a model decide about pages of other origins, although a preflight has no body (ADR 48). Pure.
//!
//! The gateway accepts a preflight without a model, and redirects the actual request to `?model=NAME`. The browser sends
//! another preflight for this URL, which reaches the right engine.

use hyper::header::{ACCEPT_LANGUAGE, HeaderValue, LOCATION, ORIGIN, USER_AGENT};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::name;
use crate::http::cors::{self, CorsAccess};
use crate::http::response::{self, HttpResponse};
use crate::routing::models::Candidates;

/// Returns the response if the request is a preflight that one of the candidates might allow.
pub(super) fn accept_preflight(candidates: &Candidates, head: &Parts) -> Option<HttpResponse> {
    let access = CorsAccess::WithCookies(head.headers.get(ORIGIN)?.clone());
    let mut response = access.respond_to_preflight(head)?;
    access.apply(response.headers_mut());
    may_allow_pages(candidates).then_some(response)
}

/// Returns a redirect if a page of another origin has sent the request, and its query does not name `model`.
pub(super) fn redirect(candidates: &Candidates, head: &Parts, model: &str) -> Option<HttpResponse> {
    let origin = cors::other_origin(head).filter(|_| obeys_cors(head))?;
    let query = head.uri.query().unwrap_or_default();
    if name::find("", b"", query).is_ok_and(|name| name == model) || !may_allow_pages(candidates) {
        return None;
    }
    let pair = format!("model={}", utf8_percent_encode(model, NON_ALPHANUMERIC));
    let others = query
        .split_terminator('&')
        .filter(|pair| !pair.starts_with("model="));
    // A relative URL is also right behind a proxy that changes the path.
    let location = format!("?{}", Vec::from_iter(others.chain([pair.as_str()])).join("&"));
    let mut response = response::empty(StatusCode::TEMPORARY_REDIRECT);
    response
        .headers_mut()
        .extend(location.parse::<HeaderValue>().map(|value| (LOCATION, value)));
    CorsAccess::WithCookies(origin.clone()).apply(response.headers_mut());
    Some(response)
}

fn may_allow_pages(candidates: &Candidates) -> bool {
    let routes = candidates.routes();
    routes
        .iter()
        .any(|route| !route.requires_key && route.accepts(&Method::OPTIONS))
}

/// Returns whether a browser may have sent a preflight for this request. Other clients may not follow redirects.
fn obeys_cors(head: &Parts) -> bool {
    let headers = &head.headers;
    if let Some(site) = headers.get("sec-fetch-site") {
        return site == "cross-site" || site == "same-site";
    }
    // Browsers send that header only with HTTPS or to localhost. Some let a page replace `user-agent`.
    headers.contains_key(ACCEPT_LANGUAGE)
        || headers
            .get(USER_AGENT)
            .is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"))
}
