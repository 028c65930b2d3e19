//! Lets clients reuse a page that has not changed.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use hyper::header::{ETAG, HeaderValue, IF_NONE_MATCH};
use hyper::{HeaderMap, StatusCode};

use crate::http::response::{self, HttpResponse};

/// Adds a tag for the content. If the client already has this content, responds with status 304 and no body.
pub(super) fn with_etag(headers: &HeaderMap, mut response: HttpResponse) -> HttpResponse {
    let Some(content) = response.body().full_bytes() else {
        return response;
    };
    let mut hasher = DefaultHasher::new();
    content.hash(&mut hasher);
    let tag = format!("\"{:016x}\"", hasher.finish());
    let client_tags = headers.get_all(IF_NONE_MATCH).into_iter();
    let is_known = client_tags
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .any(|known| known.trim().trim_start_matches("W/") == tag || known.trim() == "*");
    if is_known {
        response = response::empty(StatusCode::NOT_MODIFIED);
    }
    if let Ok(tag) = HeaderValue::from_str(&tag) {
        response.headers_mut().insert(ETAG, tag);
    }
    response
}
