//! Lets web pages of other origins call the gateway (CORS). Pure.
//!
//! If origins are configured, only the gateway decides about them. It replaces the decision of an engine, because many
//! engines allow every origin by default. Otherwise, it passes preflights and headers on unchanged.

use hyper::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE,
    ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, HOST, HeaderValue, ORIGIN, VARY,
};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;
use hyper::{HeaderMap, Method, StatusCode};

use super::response::{self, HttpResponse};
use crate::options::AllowedOrigin;

/// Seconds for which a browser may reuse a preflight. A removed origin can send requests for this long.
const MAX_AGE: HeaderValue = HeaderValue::from_static("600");
/// Headers that pages may read. Browsers ignore the `*` if a request has cookies, so the gateway's headers are also named.
const EXPOSED: HeaderValue = HeaderValue::from_static(
    "x-request-id, retry-after, x-should-retry, server-timing, mosec-hint, location, preference-applied, mosec-job-status, *",
);

/// The access that the origin of a request has.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CorsAccess {
    /// The origin is not allowed, or the request has none.
    Denied,
    /// Only `*` matches. Cookies are not allowed, because any page could then act as the user.
    WithoutCookies,
    WithCookies(HeaderValue),
}

impl CorsAccess {
    /// Returns `None` if no origins are configured.
    pub(crate) fn of(allowed: &[AllowedOrigin], headers: &HeaderMap) -> Option<Self> {
        if allowed.is_empty() {
            return None;
        }
        let is_named = |origin: &HeaderValue| {
            let matches =
                |allowed: &AllowedOrigin| matches!(allowed, AllowedOrigin::Named(name) if origin == name);
            allowed.iter().any(matches)
        };
        Some(match headers.get(ORIGIN) {
            Some(origin) if is_named(origin) => Self::WithCookies(origin.clone()),
            Some(_) if allowed.contains(&AllowedOrigin::Any) => Self::WithoutCookies,
            _ => Self::Denied,
        })
    }

    /// Returns the response if the request is a preflight. All methods and headers are allowed, so that the page can read
    /// the error of the actual request.
    pub(crate) fn respond_to_preflight(&self, head: &Parts) -> Option<HttpResponse> {
        let method = requested_method(head)?;
        if *self == Self::Denied {
            return Some(denial());
        }
        let mut response = response::text(StatusCode::NO_CONTENT, "");
        let headers = response.headers_mut();
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, method.clone());
        for names in head.headers.get_all(ACCESS_CONTROL_REQUEST_HEADERS) {
            headers.append(ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
        }
        headers.insert(ACCESS_CONTROL_MAX_AGE, MAX_AGE);
        Some(response)
    }

    /// Changes the headers of a response, so that they grant exactly this access.
    pub(crate) fn apply(self, headers: &mut HeaderMap) {
        headers.remove(ACCESS_CONTROL_ALLOW_ORIGIN);
        headers.remove(ACCESS_CONTROL_ALLOW_CREDENTIALS);
        // Caches must not use this response for another origin.
        headers.append(VARY, HeaderValue::from_static("origin"));
        let origin = match self {
            Self::Denied => return,
            Self::WithoutCookies => HeaderValue::from_static("*"),
            Self::WithCookies(origin) => {
                headers.insert(ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
                origin
            }
        };
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.append(ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED);
    }
}

pub(crate) fn denial() -> HttpResponse {
    let text = "this origin is not allowed: add it to --cors-origins";
    response::as_plain_text(response::text(StatusCode::FORBIDDEN, text))
}

/// Returns the method for which a preflight asks, or `None` if the request is not a preflight.
pub(crate) fn requested_method(head: &Parts) -> Option<&HeaderValue> {
    if head.method != Method::OPTIONS || !head.headers.contains_key(ORIGIN) {
        return None;
    }
    head.headers.get(ACCESS_CONTROL_REQUEST_METHOD)
}

/// Returns the origin of a request, unless it is that of the gateway itself. Browsers also send it in that case.
pub(crate) fn other_origin(head: &Parts) -> Option<&HeaderValue> {
    let origin = head.headers.get(ORIGIN)?;
    let authority = head.uri.authority().map(Authority::as_str);
    let own = authority.or_else(|| head.headers.get(HOST)?.to_str().ok());
    let host = origin
        .to_str()
        .ok()
        .and_then(|origin| Some(origin.split_once("://")?.1));
    (host != own).then_some(origin)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_origin_of_the_gateway_is_not_another_origin() {
        for (uri, origin, is_other) in [
            ("/", "http://a:1", false),
            ("https://b/", "https://b", false),
            ("/", "http://a:2", true),
            ("/", "null", true),
        ] {
            let http = hyper::Request::post(uri)
                .header(HOST, "a:1")
                .header(ORIGIN, origin);
            assert_eq!(
                other_origin(&http.body(()).unwrap().into_parts().0).is_some(),
                is_other,
                "{origin}"
            );
        }
    }

    #[test]
    fn only_origins_that_match_exactly_may_use_cookies() {
        let access = |allowed: &str, origin: &'static str| {
            let allowed: Vec<_> = allowed.split(',').map(|text| text.parse().unwrap()).collect();
            let headers = HeaderMap::from_iter([(ORIGIN, HeaderValue::from_static(origin))]);
            CorsAccess::of(&allowed, &headers).unwrap()
        };
        let named = CorsAccess::WithCookies(HeaderValue::from_static("https://a"));
        assert_eq!(access("*,https://a", "https://a"), named);
        for other in [
            "http://a",
            "https://a.b",
            "https://ba",
            "https://a:1",
            "null",
            "*",
        ] {
            assert_eq!(access("https://a", other), CorsAccess::Denied, "{other}");
            assert_eq!(
                access("*,https://a", other),
                CorsAccess::WithoutCookies,
                "{other}"
            );
        }
    }
}
