//! Host names of routes, and the `Host` header that an engine asks for (ADR 106).

use std::borrow::Cow;

use crate::text::first_bytes;

/// Maximum length of a name in the DNS.
const MAX_HOST_BYTES: usize = 253;
const MAX_LABEL_BYTES: usize = 63;

/// Returns a host name as specifications have it: in lower case, and without a final dot.
pub fn normalize_host(name: &str) -> Cow<'_, str> {
    let name = name.strip_suffix('.').unwrap_or(name);
    if name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        name.to_ascii_lowercase().into()
    } else {
        name.into()
    }
}

/// Splits the result of [`RouteSpec::address`](super::RouteSpec::address) into the host and the path.
pub fn split_address(address: &str) -> (Option<&str>, &str) {
    let (host, path) = address.split_at(address.find('/').unwrap_or(0));
    (Some(host).filter(|host| !host.is_empty()), path)
}

/// Returns the problem of a name that is not the result of [`normalize_host`] for a valid one.
pub(super) fn check_host(name: &str) -> Result<(), String> {
    let is_label = |label: &str| {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
        (1..=MAX_LABEL_BYTES).contains(&label.len()) && label.bytes().all(is_allowed)
    };
    let fix = if name.contains("://") {
        "remove the scheme"
    } else if name.contains('/') {
        "remove the path"
    } else if name.contains('[') || name.matches(':').count() > 1 {
        "use a name instead of an IPv6 address"
    } else if name.contains(':') {
        "remove the port"
    } else if name.contains('*') {
        "wildcards are not supported, so write the whole name"
    } else if !name.is_ascii() {
        "write it in the ASCII form that clients send, which begins with xn--"
    } else if name.len() > MAX_HOST_BYTES {
        "use at most 253 characters"
    } else if !name.split('.').all(is_label) {
        "use 1 to 63 small letters, digits, '-' or '_' between the dots"
    } else {
        return Ok(());
    };
    let found = first_bytes(name, 2 * MAX_HOST_BYTES);
    Err(format!(
        "expected a host name such as app.example.com, found {found:?}: {fix}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::RouteSpec;

    #[test]
    fn a_wrong_name_gets_its_fix() {
        for (name, fix) in [
            ("https://a.example", "remove the scheme"),
            ("a.example/v1", "remove the path"),
            ("a.example:8000", "remove the port"),
            ("[::1]", "IPv6"),
            ("*.example", "wildcards"),
            ("bücher.example", "xn--"),
            ("\u{212a}.example", "xn--"),
            (&"a.".repeat(128), "at most 253"),
            (&"a".repeat(64), "1 to 63"),
            ("", "1 to 63"),
            ("a.example..", "1 to 63"),
            ("a b", "1 to 63"),
        ] {
            let problem = check_host(&normalize_host(name)).unwrap_err();
            assert!(problem.contains(fix), "{problem}");
        }
        for name in [
            "localhost",
            "A.Example.",
            "10.0.0.1",
            "xn--bcher-kva.example",
            "my_app",
        ] {
            assert_eq!(check_host(&normalize_host(name)), Ok(()));
        }
    }

    #[test]
    fn an_address_keeps_the_host_apart_from_the_path() {
        for host in [None, Some("a.example")] {
            for path in ["/", "//b.example/", "/v1/chat"] {
                let route = RouteSpec {
                    host: host.map(Into::into),
                    path: path.into(),
                    ..RouteSpec::default()
                };
                assert_eq!(split_address(&route.address()), (host, path));
            }
        }
    }

    #[test]
    fn only_routes_of_the_same_host_conflict() {
        let route = |host: Option<&str>| RouteSpec {
            host: host.map(Into::into),
            path: "/".into(),
            ..RouteSpec::default()
        };
        let hosts = [None, Some("a"), Some("b")];
        for one in hosts {
            for other in hosts {
                assert_eq!(route(one).conflicts_with(&route(other)), one == other);
            }
        }
    }
}
