//! Keeps clients from silently repeating an `at_most_once` request after its timeout (ADR 81). Pure.
//!
//! In HTTP, 408 means that the request has not arrived. In MOSEC, it may have run.

use hyper::header::{ACCEPT_LANGUAGE, RETRY_AFTER, USER_AGENT};
use hyper::{HeaderMap, StatusCode};

use super::response::HttpResponse;

/// A client that repeats even a POST after 408, without telling its program.
#[derive(Clone, Copy)]
pub(crate) enum Resender {
    Browser,
    /// The usual client on Android.
    OkHttp,
}

impl Resender {
    pub(crate) fn of(headers: &HeaderMap) -> Option<Self> {
        let agent = headers.get(USER_AGENT)?.as_bytes();
        // PowerShell has such a name too, but no language. `sec-fetch-site` would be missing without HTTPS.
        if agent.starts_with(b"Mozilla/") && headers.contains_key(ACCEPT_LANGUAGE) {
            return Some(Self::Browser);
        }
        agent.starts_with(b"okhttp/").then_some(Self::OkHttp)
    }

    pub(crate) fn prevent_resend(self, response: &mut HttpResponse) {
        if response.status() != StatusCode::REQUEST_TIMEOUT {
            return;
        }
        match self {
            Self::Browser => *response.status_mut() = StatusCode::GATEWAY_TIMEOUT,
            // It leaves a response that asks for a delay to its program.
            Self::OkHttp => {
                response.headers_mut().entry(RETRY_AFTER).or_insert(1.into());
            }
        }
    }
}
