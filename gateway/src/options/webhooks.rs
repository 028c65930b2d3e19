//! Decides which URLs a job may name as its webhook. Pure.

use std::str::FromStr;

use hyper::Uri;
use percent_encoding::percent_decode_str;

const MAX_URL_BYTES: usize = 2048;

/// A value of `--webhooks`.
#[derive(Debug, Clone)]
pub(crate) struct AllowedWebhooks(Vec<Receiver>);

impl AllowedWebhooks {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl FromStr for AllowedWebhooks {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let urls = text.split(',').map(str::trim).filter(|url| !url.is_empty());
        let receivers = urls.map(|url| Receiver::parse(url).filter(|_| !url.contains(['?', '*'])));
        let expected =
            "expected URLs without a user, query or wildcard, such as https://app.example.com/hooks";
        receivers.collect::<Option<_>>().map(Self).ok_or(expected)
    }
}

/// Returns the closest entry that allows `url`.
pub(crate) fn find_receiver<'a>(allowed: &'a [AllowedWebhooks], url: &str) -> Option<&'a Receiver> {
    let wanted = Receiver::parse(url)?;
    let entries = allowed.iter().flat_map(|list| &list.0);
    let matching =
        entries.filter(|entry| entry.origin == wanted.origin && wanted.path.starts_with(&entry.path));
    matching.max_by_key(|entry| entry.path.len())
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Receiver {
    /// In lower case, and with the port.
    pub(crate) origin: String,
    /// Ends with a slash, so that only whole segments match.
    path: String,
}

impl Receiver {
    /// Uses the parser of the HTTP client, so that both find the same host.
    fn parse(text: &str) -> Option<Self> {
        let url: Uri = text.parse().ok()?;
        let scheme = url.scheme_str()?;
        let authority = url.authority()?;
        let port = match scheme {
            "http" | "https" if authority.as_str() != authority.host() => authority.port_u16()?,
            "http" => 80,
            "https" => 443,
            _ => return None,
        };
        let is_plain = text.len() <= MAX_URL_BYTES
            && !text.contains('#')
            && !authority.host().is_empty()
            && !authority.as_str().contains('@')
            && url.path().split('/').all(is_plain_segment);
        is_plain.then(|| Self {
            origin: format!("{scheme}://{}:{port}", authority.host().to_ascii_lowercase()),
            path: format!("{}/", url.path().trim_end_matches('/')),
        })
    }
}

/// Returns false if a server could read the segment as a step upwards, also after it has decoded it twice.
fn is_plain_segment(segment: &str) -> bool {
    let is_plain = |byte: &u8| byte.is_ascii_graphic() && !b"/\\%".contains(byte);
    let decoded: Vec<u8> = percent_decode_str(segment).collect();
    !decoded.starts_with(b"..") && decoded.iter().all(is_plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_webhook_must_have_the_origin_and_whole_segments_of_an_entry() {
        let allowed = ["https://app.example/hook, http://[::1]:81/,".parse().unwrap()];
        for url in [
            "https://app.example/hook",
            "HTTPS://App.Example:443/hook/",
            "https://app.example/hook/a%40b?next=../x",
            "http://[::1]:81",
        ] {
            assert!(find_receiver(&allowed, url).is_some(), "{url}");
        }
        let paths = [
            "-evil",
            "/..",
            "/../a",
            "/%2e%2E/a",
            "/%252e%252e/a",
            "/..;/a",
            "/a%2f..%2f..",
            "/a\\..\\..",
            "/.%09./a",
            "#a",
        ];
        let others = [
            "http://app.example/hook",
            "https://app.example/",
            "https://app.example:444/hook",
            "https://app.example:99999/hook",
            "https://app.example.other.example/hook",
            "https://app.example@other.example/hook",
            "https://user@app.example:443/hook",
            "/hook",
            "",
        ];
        let urls = paths.map(|rest| format!("https://app.example/hook{rest}"));
        for url in urls.iter().map(String::as_str).chain(others) {
            assert_eq!(find_receiver(&allowed, url), None, "{url}");
        }
    }

    #[test]
    fn entries_for_webhooks_are_plain_urls() {
        for text in [
            "*",
            "app.example",
            "ftp://a.example",
            "https://*.example",
            "https://a.example/?a",
        ] {
            assert!(text.parse::<AllowedWebhooks>().is_err(), "{text}");
        }
    }
}
