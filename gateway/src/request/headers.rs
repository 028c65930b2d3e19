//! Hot path. Selects the headers of a client's request that workers need.

use bytes::Bytes;
use hyper::header::HeaderName;
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method};
use mosec_dispatch::Fact;
use mosec_types::ErrorCode;
use mosec_types::spec::MAX_HEADER_BYTES;

/// Returns the method and the query of a request as lines for [`collect`].
///
/// The result is empty for `POST` without a query. Workers get `HEAD` as `GET`.
pub(super) fn method_and_query(head: &Parts) -> Bytes {
    let mut lines = Vec::new();
    match head.method {
        Method::POST => {}
        Method::HEAD => Fact::Method.append(Method::GET.as_str(), &mut lines),
        _ => Fact::Method.append(head.method.as_str(), &mut lines),
    }
    if let Some(query) = head.uri.query() {
        Fact::Query.append(query, &mut lines);
    }
    lines.into()
}

/// Returns the headers with these names in the format of [`mosec_link::Item::headers`]. If a header occurs
/// several times, includes each of its values. `first_lines`: the result of [`method_and_query`].
///
/// # Errors
///
/// Returns an error if the result exceeds [`MAX_HEADER_BYTES`].
pub(super) fn collect(
    first_lines: &[u8],
    names: &[HeaderName],
    headers: &HeaderMap,
) -> Result<Bytes, ErrorCode> {
    let mut lines = first_lines.to_vec();
    for name in names {
        for value in headers.get_all(name) {
            let line = [name.as_str().as_bytes(), b":", value.as_bytes(), b"\n"];
            lines.extend(line.into_iter().flatten());
        }
    }
    if lines.len() > MAX_HEADER_BYTES {
        return Err(ErrorCode::BadRequest);
    }
    Ok(lines.into())
}

/// Adds the name of the API key to the result of [`collect`], with the same limit.
pub(super) fn with_key_name(lines: &[u8], name: &str) -> Result<Bytes, ErrorCode> {
    let length = lines.len() + Fact::KeyName.line_length(name);
    if length > MAX_HEADER_BYTES {
        return Err(ErrorCode::BadRequest);
    }
    let mut all = Vec::with_capacity(length);
    all.extend_from_slice(lines);
    Fact::KeyName.append(name, &mut all);
    Ok(all.into())
}

#[cfg(test)]
mod tests {
    use hyper::header::{ACCEPT, COOKIE, HeaderValue, USER_AGENT};

    use super::*;

    #[test]
    fn all_values_of_the_selected_headers_are_included() {
        let mut headers = HeaderMap::new();
        headers.append(ACCEPT, HeaderValue::from_static("a/b"));
        headers.append(USER_AGENT, HeaderValue::from_static("someone"));
        headers.append(ACCEPT, HeaderValue::from_bytes(b"c: \xe9").unwrap());
        assert_eq!(
            collect(b"", &[ACCEPT, COOKIE], &headers).unwrap(),
            b"accept:a/b\naccept:c: \xe9\n"[..]
        );
        assert_eq!(collect(b"", &[], &headers).unwrap(), b""[..]);
    }

    #[test]
    fn lines_beyond_the_limit_are_rejected() {
        let mut headers = HeaderMap::new();
        headers.append(ACCEPT, HeaderValue::from_bytes(&[b'x'; 100]).unwrap());
        let long = vec![b'x'; MAX_HEADER_BYTES];
        headers.append(ACCEPT, HeaderValue::from_bytes(&long).unwrap());
        assert_eq!(collect(b"", &[ACCEPT], &headers), Err(ErrorCode::BadRequest));
        assert!(collect(&long, &[], &headers).is_ok());
        headers.insert(ACCEPT, HeaderValue::from_static("a/b"));
        assert_eq!(collect(&long, &[ACCEPT], &headers), Err(ErrorCode::BadRequest));
    }
}
