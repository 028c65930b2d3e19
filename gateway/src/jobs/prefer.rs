//! Reads the header `Prefer` (RFC 7240, section 2). Pure.

use hyper::HeaderMap;
use hyper::header::HeaderName;

pub(super) const PREFER: HeaderName = HeaderName::from_static("prefer");
pub(super) const RESPOND_ASYNC: &str = "respond-async";

/// Returns whether the client prefers a job.
pub(super) fn is_async(headers: &HeaderMap) -> bool {
    let lines = headers.get_all(PREFER).iter();
    lines
        .flat_map(|line| split_list(line.as_bytes()))
        .any(|preference| {
            let name = preference
                .split(|byte| b";=".contains(byte))
                .next()
                .unwrap_or_default();
            name.trim_ascii().eq_ignore_ascii_case(RESPOND_ASYNC.as_bytes())
        })
}

/// Splits a line at the commas outside of quotes.
fn split_list(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut is_quoted = false;
    let mut is_escaped = false;
    line.split(move |&byte| {
        is_quoted ^= byte == b'"' && !is_escaped;
        is_escaped = is_quoted && byte == b'\\' && !is_escaped;
        byte == b',' && !is_quoted
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_preference_may_stand_anywhere_except_in_another_one() {
        for (lines, expected) in [
            ("Respond-Async", true),
            ("wait=10 ,,\trespond-async ; a=b", true),
            ("handling=lenient\nrespond-async=\"\"", true),
            (r#"a="\\", respond-async"#, true),
            (r#"a="\", respond-async, b""#, false),
            ("a; respond-async", false),
            ("a=respond-async", false),
            ("respond-asynchronously", false),
            ("", false),
        ] {
            let headers = lines
                .lines()
                .map(|line| (PREFER, line.parse().unwrap()))
                .collect();
            assert_eq!(is_async(&headers), expected, "{lines}");
        }
    }
}
