//! The URL and the headers of commands that call a route. Errors do not repeat them, because they may contain keys.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use hyper::header::{ACCEPT_ENCODING, CONTENT_LENGTH, HeaderName, HeaderValue, USER_AGENT};
use hyper::{HeaderMap, Uri};
use mosec_tls::http::{Client, Trust};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::failure::{Failure, Result};

const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>');

#[derive(Debug, clap::Args)]
pub struct HttpArgs {
    /// Header, such as "Authorization: Bearer KEY", or @FILE with one on each line.
    #[arg(short = 'H', long)]
    header: Vec<String>,
    /// Trust the certificates in this PEM file instead of those of the system.
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Do not check the certificate of the server.
    #[arg(short = 'k', long, conflicts_with = "cacert")]
    insecure: bool,
}

impl HttpArgs {
    pub fn headers(&self, user_agent: &'static str) -> Result<HeaderMap> {
        let mut headers = read_headers(&self.header)?;
        headers
            .entry(USER_AGENT)
            .or_insert(HeaderValue::from_static(user_agent));
        Ok(headers)
    }

    pub fn client(&self) -> Result<Client> {
        Ok(match &self.cacert {
            Some(path) => Client::new(&Trust::File(path.clone()))
                .with_context(|| format!("cannot use --cacert {}", path.display()))?,
            None if self.insecure => Client::new(&Trust::Any)?,
            None => Client::new(&Trust::System)?,
        })
    }
}

pub fn parse_url(text: &str) -> Result<Uri, &'static str> {
    const EXPECTED: &str = "expected the URL of a route, such as http://127.0.0.1:8000/inference";
    let text = utf8_percent_encode(text.trim(), ESCAPED).to_string();
    let url = match text.split('/').next().unwrap_or_default() {
        scheme if scheme.ends_with(':') => text,
        // A single word is more likely the name of a pipeline or script than that of a host.
        host if host.contains(':') => format!("http://{text}"),
        _ => return Err(EXPECTED),
    };
    let url: Uri = url.parse().map_err(|_| EXPECTED)?;
    let authority = url.authority().ok_or(EXPECTED)?;
    if authority.as_str().contains('@') {
        return Err("the URL contains a user name: send credentials with -H \"Authorization: ...\"");
    }
    if !matches!(url.scheme_str(), Some("http" | "https")) || authority.host().is_empty() {
        return Err(EXPECTED);
    }
    // The client would otherwise use the default port, which is another service.
    if authority.port().is_none() && authority.as_str() != authority.host() {
        return Err("the port of the URL is not a number up to 65535");
    }
    Ok(url)
}

fn read_headers(flags: &[String]) -> Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (flag, number) in flags.iter().zip(1..) {
        let Some(path) = flag.strip_prefix('@') else {
            add(&mut headers, flag, &format!("header {number} of -H"))?;
            continue;
        };
        let file = Path::new(if path == "-" { "/dev/stdin" } else { path });
        let text =
            mosec_files::text::read(file).with_context(|| format!("cannot read the headers in {path}"))?;
        for (line, number) in text.lines().map(str::trim).zip(1..) {
            if !line.is_empty() && !line.starts_with('#') {
                add(&mut headers, line, &format!("line {number} of {path}"))?;
            }
        }
    }
    // Commands that were copied from a browser have these. Samples differ in length, and compression hides errors in streams.
    headers.remove(CONTENT_LENGTH);
    headers.remove(ACCEPT_ENCODING);
    Ok(headers)
}

fn add(headers: &mut HeaderMap, line: &str, place: &str) -> Result {
    let added = line.split_once(':').and_then(|(name, value)| {
        let name: HeaderName = name.trim().parse().ok()?;
        headers
            .try_append(name, HeaderValue::from_bytes(value.trim().as_bytes()).ok()?)
            .ok()
    });
    let problem =
        || format!("{place} is not valid: expected NAME: VALUE, such as \"Authorization: Bearer KEY\"");
    added.map(drop).ok_or_else(|| Failure::usage(problem()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_must_name_its_target_exactly() {
        for (text, expected) in [
            (
                "localhost:8000/a?u=http://b",
                "http://localhost:8000/a?u=http://b",
            ),
            ("https://[::1]/é?q=a b%21", "https://[::1]/%C3%A9?q=a%20b%21"),
        ] {
            assert_eq!(parse_url(text).unwrap(), expected);
        }
        for text in [
            "",
            "ocr",
            "/ocr",
            "server.py",
            ":8000/a",
            "ws://a/",
            "http://a:80000/",
            "http://a:/",
            "http://u:p@a/",
        ] {
            assert!(parse_url(text).is_err(), "{text}");
        }
    }

    #[test]
    fn errors_do_not_repeat_a_header() {
        for header in ["Bearer secret", "a: secret\nb: c", "a secret: b"] {
            let error = read_headers(&["a: b".into(), header.into()])
                .unwrap_err()
                .to_string();
            assert!(error.contains("header 2") && !error.contains("secret"), "{error}");
        }
    }
}
