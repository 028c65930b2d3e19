//! Writes the headers that tell an engine the address, scheme and host of its client. Pure.
//!
//! Engines believe these headers, because all their requests come from the gateway. Uvicorn reads the first address of
//! `x-forwarded-for`, Gradio builds its URLs from `x-forwarded-host`, and Gunicorn trusts every peer on a Unix socket.

use std::net::IpAddr;

use hyper::Version;
use hyper::header::{FORWARDED, HOST, HeaderMap, HeaderName, HeaderValue, VIA};

use crate::limits::clients::X_FORWARDED_FOR;

const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const X_FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
/// Headers that only proxies may send, in addition to `x-forwarded-*`. Gunicorn copies the last three into the
/// variables of WSGI.
const PROXY_HEADERS: [&str; 5] = [
    "forwarded",
    "x-real-ip",
    "script-name",
    "path-info",
    "remote-user",
];

/// The connection on which a request has arrived.
pub(super) struct ClientConnection {
    pub(super) peer: IpAddr,
    /// If the peer is a trusted proxy: the client and the earlier proxies, as far as they can be believed.
    pub(super) earlier: Option<Vec<IpAddr>>,
    pub(super) scheme: &'static str,
}

/// Keeps the headers of any peer, and adds the missing ones.
pub(super) fn extend(headers: &mut HeaderMap, source: &ClientConnection) {
    add_scheme_and_host(headers, source);
    if let Ok(peer) = HeaderValue::try_from(source.peer.to_canonical().to_string()) {
        headers.append(X_FORWARDED_FOR, peer);
    }
}

/// Keeps only the headers of a trusted proxy, and adds those of the gateway. `prefix`: start of the path that the engine
/// does not get.
pub(super) fn replace(headers: &mut HeaderMap, source: &ClientConnection, version: Version, prefix: &str) {
    if source.earlier.is_none() {
        let names = headers.keys().filter(|name| is_proxy_header(name.as_str()));
        for name in names.cloned().collect::<Vec<_>>() {
            headers.remove(name);
        }
    }
    add_scheme_and_host(headers, source);
    let earlier = source.earlier.iter().flatten();
    let addresses: Vec<_> = earlier.chain([&source.peer]).map(IpAddr::to_canonical).collect();
    let texts: Vec<_> = addresses.iter().map(IpAddr::to_string).collect();
    set(headers, X_FORWARDED_FOR, texts.join(", "));
    if headers.contains_key(FORWARDED) {
        let host = first_value(headers, &HOST);
        let own = forwarded_element(source.peer, host, Some(source.scheme));
        append(headers, FORWARDED, &own);
    } else {
        let host = first_value(headers, &X_FORWARDED_HOST);
        let scheme = first_value(headers, &X_FORWARDED_PROTO);
        let mut elements = vec![forwarded_element(addresses[0], host, scheme)];
        elements.extend(
            addresses[1..]
                .iter()
                .map(|&proxy| forwarded_element(proxy, None, None)),
        );
        set(headers, FORWARDED, elements.join(", "));
    }
    if !prefix.is_empty() {
        let outer = first_value(headers, &X_FORWARDED_PREFIX).unwrap_or_default();
        let whole = format!("{}{prefix}", outer.trim_end_matches('/'));
        set(headers, X_FORWARDED_PREFIX, whole);
    }
    // RFC 9110, section 7.6.3
    let via = match version {
        Version::HTTP_10 => "1.0 mosec",
        Version::HTTP_2 => "2 mosec",
        _ => "1.1 mosec",
    };
    append(headers, VIA, via);
}

fn add_scheme_and_host(headers: &mut HeaderMap, source: &ClientConnection) {
    if let Some(host) = headers.get(HOST).cloned() {
        headers.entry(X_FORWARDED_HOST).or_insert(host);
    }
    let scheme = HeaderValue::from_static(source.scheme);
    headers.entry(X_FORWARDED_PROTO).or_insert(scheme);
}

fn is_proxy_header(name: &str) -> bool {
    // WSGI and CGI give both spellings the same name.
    let name = name.replace('_', "-");
    name.starts_with("x-forwarded-") || PROXY_HEADERS.contains(&name.as_str())
}

/// Returns the first entry of a list, which describes the request of the client.
fn first_value<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()?.split(',').next().map(str::trim)
}

/// Returns an element of `forwarded` (RFC 7239, sections 4 to 6).
fn forwarded_element(address: IpAddr, host: Option<&str>, scheme: Option<&str>) -> String {
    let mut element = match address.to_canonical() {
        IpAddr::V4(address) => format!("for={address}"),
        IpAddr::V6(address) => format!("for=\"[{address}]\""),
    };
    // Other characters are left out instead of escaped, because many parsers ignore quotes.
    let consists_of = |text: &str, others: &[u8]| {
        !text.is_empty()
            && text
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || others.contains(&byte))
    };
    if let Some(host) = host.filter(|host| consists_of(host, b"-._:[]")) {
        element += &format!(";host=\"{host}\"");
    }
    if let Some(scheme) = scheme.filter(|scheme| consists_of(scheme, b"")) {
        element += &format!(";proto={scheme}");
    }
    element
}

fn set(headers: &mut HeaderMap, name: HeaderName, value: impl Into<Vec<u8>>) {
    match HeaderValue::from_bytes(&value.into()) {
        Ok(value) => headers.insert(name, value),
        Err(_) => headers.remove(name),
    };
}

/// Adds an entry to a list. The result is one line, because some servers read only one.
fn append(headers: &mut HeaderMap, name: HeaderName, entry: &str) {
    let lines = headers.get_all(&name).iter().map(HeaderValue::as_bytes);
    let list = lines
        .chain([entry.as_bytes()])
        .collect::<Vec<_>>()
        .join(&b", "[..]);
    set(headers, name, list);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sorted lines that an engine gets. `earlier`: as in [`ClientConnection`].
    fn replaced(peer: &str, earlier: Option<&[&str]>, prefix: &str, lines: &[&str]) -> Vec<String> {
        let mut headers = HeaderMap::new();
        for (name, value) in lines.iter().map(|line| line.split_once(": ").unwrap()) {
            headers.append(HeaderName::try_from(name).unwrap(), value.parse().unwrap());
        }
        let source = ClientConnection {
            peer: peer.parse().unwrap(),
            earlier: earlier.map(|texts| texts.iter().map(|text| text.parse().unwrap()).collect()),
            scheme: "http",
        };
        replace(&mut headers, &source, Version::HTTP_11, prefix);
        let line = |(name, value): (_, &HeaderValue)| format!("{name}: {}", value.to_str().unwrap());
        let mut lines: Vec<_> = headers.iter().map(line).collect();
        lines.sort();
        lines
    }

    #[test]
    fn a_client_cannot_describe_itself() {
        let sent = [
            "host: a:81",
            "forwarded: for=1.1.1.1",
            "x-forwarded-for: 1.1.1.1",
            "x_forwarded_for: 1.1.1.1",
            "x-forwarded-host: b",
            "x-forwarded-proto: https",
            "x-forwarded-prefix: /b",
            "x-forwarded-ssl: on",
            "x-real-ip: 1.1.1.1",
            "script_name: /b",
        ];
        let expected = [
            r#"forwarded: for="[2001:db8::1]";host="a:81";proto=http"#,
            "host: a:81",
            "via: 1.1 mosec",
            "x-forwarded-for: 2001:db8::1",
            "x-forwarded-host: a:81",
            "x-forwarded-proto: http",
        ];
        assert_eq!(replaced("2001:db8::1", None, "", &sent), expected);
    }

    #[test]
    fn a_host_cannot_add_parameters() {
        let lines = replaced("::ffff:2.2.2.2", None, "", &[r#"host: a";for=1.1.1.1"#]);
        assert_eq!(lines[0], "forwarded: for=2.2.2.2;proto=http");
    }

    #[test]
    fn the_headers_of_a_trusted_proxy_are_continued() {
        let sent = [
            "host: inner",
            "via: 2 edge",
            "x-forwarded-for: 1.1.1.1, 2.2.2.2",
            "x-forwarded-host: outer",
            "x-forwarded-prefix: /team/",
            "x-forwarded-proto: https",
            "x-forwarded-user: ann",
        ];
        let expected = [
            r#"forwarded: for=2.2.2.2;host="outer";proto=https, for=10.0.0.1"#,
            "host: inner",
            "via: 2 edge, 1.1 mosec",
            "x-forwarded-for: 2.2.2.2, 10.0.0.1",
            "x-forwarded-host: outer",
            "x-forwarded-prefix: /team/app",
            "x-forwarded-proto: https",
            "x-forwarded-user: ann",
        ];
        assert_eq!(replaced("10.0.0.1", Some(&["2.2.2.2"]), "/app", &sent), expected);
        let lines = replaced("10.0.0.1", Some(&[]), "", &["host: inner", "forwarded: for=_a"]);
        assert_eq!(
            lines[0],
            r#"forwarded: for=_a, for=10.0.0.1;host="inner";proto=http"#
        );
    }
}
