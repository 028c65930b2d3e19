//! Hot path. Converts between frames and HTTP, for engines and workers with connections. Pure.

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{
    CONNECTION, CONTENT_LENGTH, EXPECT, HOST, HeaderName, HeaderValue, TRANSFER_ENCODING, UPGRADE,
};
use hyper::{HeaderMap, Method, Request, Uri};
use mosec_dispatch::Fact;

use super::frame::NewCall;

/// Creates the request for one attempt. Returns the text of an error if the path or a header is invalid.
pub(super) fn create_request(call: &NewCall) -> Result<Request<Full<Bytes>>, String> {
    let mut request = Request::new(Full::new(call.payload.clone()));
    *request.method_mut() = Method::POST;
    for (name, value) in call.headers() {
        let name = Fact::header_name(name);
        if name == Fact::Path.name().as_bytes() {
            let Some(uri) = Uri::try_from(value).ok().filter(|_| value.starts_with(b"/")) else {
                let path = value.escape_ascii();
                return Err(format!(
                    "invalid path \"{path}\" in a call: expected one such as /v1/completions"
                ));
            };
            *request.uri_mut() = uri;
        } else if let (Ok(name), Ok(value)) = (HeaderName::from_bytes(name), HeaderValue::from_bytes(value)) {
            request.headers_mut().append(name, value);
        } else {
            // The value may be a secret.
            let name = name.escape_ascii();
            return Err(format!(
                "invalid header \"{name}\" in a call: remove the characters that HTTP does not allow"
            ));
        }
    }
    let headers = request.headers_mut();
    // Only the agent knows how it sends the body.
    for name in [CONNECTION, EXPECT, TRANSFER_ENCODING, UPGRADE] {
        headers.remove(name);
    }
    headers.insert(CONTENT_LENGTH, call.payload.len().into());
    headers
        .entry(HOST)
        .or_insert(HeaderValue::from_static("localhost"));
    if let Ok(id) = HeaderValue::try_from(call.request.to_hex()) {
        headers.entry("x-request-id").or_insert(id);
    }
    Ok(request)
}

pub(super) fn to_lines(headers: &HeaderMap) -> Bytes {
    let lines = headers
        .iter()
        .flat_map(|(name, value)| [name.as_str().as_bytes(), b":", value.as_bytes(), b"\n"]);
    lines.collect::<Vec<_>>().concat().into()
}
