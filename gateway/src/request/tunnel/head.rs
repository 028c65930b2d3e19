//! Changes the heads of requests and responses that pass the gateway. Pure.

use hyper::header::{
    ACCEPT, COOKIE, EXPECT, HOST, HeaderMap, HeaderName, HeaderValue, TRANSFER_ENCODING, UPGRADE,
};
use hyper::http::request::Parts;
use hyper::{Method, Request, Uri, Version};
use mosec_dispatch::Fact;
use mosec_dispatch::json::{Object, to_standard};
use mosec_files::text;
use mosec_types::ErrorCode;
use percent_encoding::percent_decode_str;

use super::forwarded::{self, ClientConnection};
use crate::http::connection_headers::remove_connection_headers;
use crate::request::inbound::Inbound;
use crate::request::job;
use crate::routing::route::Route;

/// With the value `false`, a worker sends all parts in one response.
const MOSEC_STREAM: HeaderName = HeaderName::from_static("mosec-stream");

/// If a body is a JSON object with `"stream": false`, repeats this in a header, because later stages do not get the body.
pub(super) fn copy_stream_field(body: &[u8], headers: &mut HeaderMap) {
    let decoded = text::needs_decoding(body).then(|| text::decode_lossy(body));
    let body = decoded.as_ref().map_or(body, String::as_bytes);
    if Object::parse(&to_standard(body)).and_then(|object| object.get("stream")) == Some(false) {
        headers.insert(MOSEC_STREAM, HeaderValue::from_static("false"));
    }
}

/// Returns whether a request opens a WebSocket.
pub(super) fn is_upgrade(head: &Parts) -> bool {
    // Other protocols, such as HTTP/2, would let the client send any request to the engine.
    let protocol = head.headers.get(UPGRADE).map(HeaderValue::as_bytes);
    head.version == Version::HTTP_11 && protocol.is_some_and(|name| name.eq_ignore_ascii_case(b"websocket"))
}

/// Returns an error if the path contains `..`, because it could lead out of the route.
pub(super) fn check_path(uri: &Uri) -> Result<(), ErrorCode> {
    // Some servers decode the path first, and others ignore everything after a semicolon.
    let path: Vec<u8> = percent_decode_str(uri.path()).collect();
    let is_parent = |segment: &[u8]| segment.split(|&byte| byte == b';').next() == Some(&b".."[..]);
    if path.split(|byte| b"/\\".contains(byte)).any(is_parent) {
        return Err(ErrorCode::BadRequest);
    }
    Ok(())
}

/// Returns an error if the engine could read the host or the body in another way than the gateway (RFC 9112, sections 3.2
/// and 6.1).
pub(super) fn check_headers(headers: &HeaderMap) -> Result<(), ErrorCode> {
    let mut codings = headers.get_all(TRANSFER_ENCODING).iter();
    let has_other_coding = codings.any(|coding| !coding.as_bytes().eq_ignore_ascii_case(b"chunked"));
    if has_other_coding || headers.get_all(HOST).iter().count() > 1 {
        return Err(ErrorCode::BadRequest);
    }
    Ok(())
}

/// Returns the `location` for a request that opens the first page of an app without the final slash. A browser would
/// resolve the page's relative URLs outside of the route.
pub(super) fn root_redirect(head: &Parts, strip: &str) -> Option<HeaderValue> {
    let (prefix, rest) = split_path(&head.uri, strip);
    if prefix.is_empty() || rest.starts_with('/') {
        return None;
    }
    // Clients of APIs send `*/*` or the type of their data, and many of them do not follow redirects.
    let names_html = |value: &HeaderValue| value.to_str().is_ok_and(|types| types.contains("text/html"));
    let is_page = matches!(head.method, Method::GET | Method::HEAD)
        && !is_upgrade(head)
        && head.headers.get(ACCEPT).is_none_or(names_html);
    // A relative URL is also right behind a proxy that removes a prefix of its own.
    let name = prefix.rsplit('/').next().filter(|_| is_page)?;
    HeaderValue::try_from(format!("./{name}/{rest}")).ok()
}

/// Returns the head of a client's request in the form that engines and workers have in common.
///
/// # Errors
///
/// Returns an error if the path is invalid without the route's `strip`.
pub(super) fn for_replica(
    request: &Inbound,
    route: &Route,
    source: &ClientConnection,
) -> Result<Parts, ErrorCode> {
    let client_head = &request.head;
    let uri = engine_uri(&client_head.uri, &route.strip)?;
    let mut head = Request::new(()).into_parts().0;
    head.method = client_head.method.clone();
    head.uri = uri;
    head.headers = client_head.headers.clone();
    let headers = &mut head.headers;
    remove_connection_headers(headers, is_upgrade(client_head));
    job::set_id_header(request.sender.job.as_deref(), headers);
    if let Some(name) = request.sender.key_name(route) {
        let name = HeaderValue::from_str(name).ok().ok_or(ErrorCode::BadRequest)?;
        headers.insert(Fact::KEY_NAME_HEADER, name);
    }
    // HTTP/2 clients may send several `cookie` headers, but HTTP/1.1 allows only one.
    let cookies: Vec<_> = headers
        .get_all(COOKIE)
        .iter()
        .map(HeaderValue::as_bytes)
        .collect();
    if cookies.len() > 1
        && let Ok(cookie) = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))
    {
        headers.insert(COOKIE, cookie);
    }
    // The gateway has already asked the client for the body.
    headers.remove(EXPECT);
    // Clients send the host in this header, or over HTTP/2 in the URI.
    let host = client_head.uri.authority();
    if let Some(host) = host.and_then(|host| HeaderValue::from_str(host.as_str()).ok()) {
        headers.insert(HOST, host);
    }
    if route.engine_rules().check_forwarded {
        let (prefix, _) = split_path(&client_head.uri, &route.strip);
        forwarded::replace(headers, source, client_head.version, prefix);
    } else {
        forwarded::extend(headers, source);
    }
    if let Some(name) = route.engine().and_then(|engine| engine.host_header.as_deref()) {
        headers.insert(HOST, HeaderValue::from_str(name).ok().ok_or(ErrorCode::Internal)?);
    }
    // HTTP/1.0 clients may omit it, but many engines reject HTTP/1.1 requests without it.
    headers
        .entry(HOST)
        .or_insert(HeaderValue::from_static("localhost"));
    Ok(head)
}

/// Splits the path and the query after `strip`.
fn split_path<'a>(uri: &'a Uri, strip: &str) -> (&'a str, &'a str) {
    let full = uri.path_and_query().map_or("/", |full| full.as_str());
    // The client may have percent-encoded `strip`, so only its number of segments is certain.
    let mut ends = full.match_indices(['/', '?']).map(|(at, _)| at);
    full.split_at(ends.nth(strip.matches('/').count()).unwrap_or(full.len()))
}

/// Returns the path and the query that the engine gets. `strip`: start of the path that is removed.
fn engine_uri(uri: &Uri, strip: &str) -> Result<Uri, ErrorCode> {
    let (_, rest) = split_path(uri, strip);
    let is_complete = rest.starts_with('/');
    let path = if is_complete {
        rest.to_owned()
    } else {
        format!("/{rest}")
    };
    path.parse().map_err(|_| ErrorCode::BadRequest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_configured_start_of_a_path_is_removed() {
        for (uri, strip, expected) in [
            ("/v1/models", "", Ok("/v1/models")),
            ("/qwen/v1/models?a=b%2F", "/qwen", Ok("/v1/models?a=b%2F")),
            ("/app", "/app", Ok("/")),
            ("/app?q=1", "/app", Ok("/?q=1")),
            ("/app/", "/app", Ok("/")),
            ("/caf%C3%A9/a%20b?c=/d", "/café", Ok("/a%20b?c=/d")),
            ("/v1/a%2Fb//c", "", Ok("/v1/a%2Fb//c")),
            ("http://host/v1/x", "", Ok("/v1/x")),
            ("/v1/../secret", "", Err(ErrorCode::BadRequest)),
            ("/v1/%2e%2E/secret", "", Err(ErrorCode::BadRequest)),
            ("/v1/..%2fsecret", "", Err(ErrorCode::BadRequest)),
            ("/v1/..;a/secret", "", Err(ErrorCode::BadRequest)),
            ("/v1/..x", "", Ok("/v1/..x")),
        ] {
            let uri = uri.parse().unwrap();
            let result = check_path(&uri).and_then(|()| engine_uri(&uri, strip));
            let expected = expected.map(|path| path.parse().unwrap());
            assert_eq!(result, expected, "{uri} without {strip:?}");
        }
    }

    #[test]
    fn only_the_first_page_is_redirected() {
        const BROWSER: Option<&str> = Some("text/html,*/*;q=0.8");
        for (method, uri, strip, accept, expected) in [
            ("GET", "/app", "/app", BROWSER, Some("./app/")),
            ("HEAD", "/a/b:c?d=/e", "/a/b:c", None, Some("./b:c/?d=/e")),
            ("GET", "/caf%C3%A9", "/café", BROWSER, Some("./caf%C3%A9/")),
            ("GET", "/app/", "/app", BROWSER, None),
            ("GET", "/app/page", "/app", BROWSER, None),
            ("GET", "/app", "", BROWSER, None),
            ("GET", "/app", "/app", Some("*/*"), None),
            ("POST", "/app", "/app", BROWSER, None),
        ] {
            let mut http = Request::builder().method(method).uri(uri).body(()).unwrap();
            let accept = accept.map(|types| (ACCEPT, HeaderValue::from_static(types)));
            http.headers_mut().extend(accept);
            let expected = expected.map(HeaderValue::from_static);
            assert_eq!(
                root_redirect(&http.into_parts().0, strip),
                expected,
                "{method} {uri}"
            );
        }
    }

    #[test]
    fn only_the_top_level_stream_field_is_copied() {
        for (body, is_copied) in [
            (r#" {"a": [1], "stream": false}"#, true),
            (r#"{"stream": true}"#, false),
            (r#"{"stream": 0}"#, false),
            (r#"{"a": {"stream": false}}"#, false),
            ("\u{feff}{\"stream\": false}", true),
            (r#"{"a": NaN, "stream": false}"#, true),
            ("[false]", false),
            ("", false),
        ] {
            let mut headers = HeaderMap::new();
            copy_stream_field(body.as_bytes(), &mut headers);
            assert_eq!(headers.contains_key(MOSEC_STREAM), is_copied, "{body}");
        }
    }
}
