//! Finds the part of a request that selects its replica.

use std::time::Duration;

use hyper::HeaderMap;
use mosec_dispatch::json::{read, skip, to_standard};
use mosec_dispatch::{AffinityKey, prefix};
use mosec_types::ErrorCode;
use mosec_types::spec::Affinity;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::request_body::ClientBody;
use crate::request::body_work;
use crate::request::session_id::affinity_key;
use crate::routing::Router;
use crate::routing::route::Route;

/// Size of the part of a body that is searched for a prompt. The request is not queued until it has arrived.
const MAX_SCANNED_BYTES: usize = 64 * 1024;
/// Time limit for that part, because a client may wait for a response before it sends more.
const SCAN_TIMEOUT: Duration = Duration::from_secs(1);
/// Size of the start of a plain text that identifies it. Later requests often add to the end.
const TEXT_PREFIX_BYTES: usize = 1024;

/// Returns the key of a request, or `None` if it does not have the part that `affinity` names.
///
/// # Errors
///
/// Returns an error if the body is needed and cannot be read.
pub(super) async fn find_key(
    router: &Router,
    route: &Route,
    headers: &HeaderMap,
    body: &ClientBody,
) -> Result<Option<AffinityKey>, ErrorCode> {
    match route.affinity() {
        Some(Affinity::Prompt) => {
            let start = read_start(body, MAX_SCANNED_BYTES).await?;
            Ok(find_prompt(&to_standard(&start)).map(AffinityKey::of))
        }
        Some(Affinity::Prefix) => Box::pin(find_prefix_key(router, route, body)).await,
        _ => Ok(affinity_key(route, headers)),
    }
}

async fn find_prefix_key(
    router: &Router,
    route: &Route,
    body: &ClientBody,
) -> Result<Option<AffinityKey>, ErrorCode> {
    let start = read_start(body, prefix::MAX_SCANNED_BYTES).await?;
    let prefixes = router.prefixes.of(route.first_stage);
    let replicas = route.replicas.get(usize::from(route.first_stage.stage.0));
    let replicas = replicas.map_or(1, |&count| count.max(1));
    body_work::run(start.into(), move |start| prefixes.find_key(start, replicas)).await
}

async fn read_start(body: &ClientBody, max_bytes: usize) -> Result<Vec<u8>, ErrorCode> {
    let read = tokio::time::timeout(SCAN_TIMEOUT, body.read_ahead(max_bytes));
    read.await.unwrap_or(Ok(()))?;
    Ok(body.copy_start(max_bytes))
}

/// Returns the part of a JSON object that all turns of a conversation share. The end of the object may be missing.
fn find_prompt(mut json: &[u8]) -> Option<&[u8]> {
    skip(&mut json, b'{')?;
    loop {
        let name: String = read(&mut json)?;
        skip(&mut json, b':')?;
        if matches!(name.as_str(), "messages" | "input" | "prompt") {
            return Some(first_messages(json).unwrap_or_else(|| start_of_value(json)));
        }
        read::<IgnoredAny>(&mut json)?;
        skip(&mut json, b',')?;
    }
}

/// Returns a list of messages up to the first one from the user, or `None` if the value is no list of objects.
fn first_messages(json: &[u8]) -> Option<&[u8]> {
    #[derive(Deserialize)]
    struct Message {
        role: Option<String>,
    }
    let mut rest = json;
    skip(&mut rest, b'[').filter(|()| rest.starts_with(b"{"))?;
    while let Some(Message { role }) = read(&mut rest) {
        if role.as_deref() == Some("user") || skip(&mut rest, b',').is_none() {
            return Some(&json[..json.len() - rest.len()]);
        }
    }
    // The message is cut off. The position of the cut depends on earlier fields, so the end is left out.
    Some(&json[..json.len().min(MAX_SCANNED_BYTES / 2)])
}

fn start_of_value(json: &[u8]) -> &[u8] {
    let mut rest = json;
    let length = read(&mut rest).map_or(json.len(), |IgnoredAny| json.len() - rest.len());
    &json[..length.min(TEXT_PREFIX_BYTES)]
}

#[cfg(test)]
mod tests {
    use hyper::header::COOKIE;

    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::request::session_id::find_cookie;

    #[test]
    fn the_prompt_ends_after_the_first_message_of_the_user() {
        for (body, expected) in [
            (
                r#"{"n":1,"messages":[{"role":"system"},{"role":"user"},{"role":"user"}]}"#,
                Some(r#"[{"role":"system"},{"role":"user"}"#),
            ),
            (
                r#" { "a": {"messages": 1} , "input" : [ {"role": "user"} ] }"#,
                Some(r#"[ {"role": "user"}"#),
            ),
            (
                r#"{"messages":[{"role":"system"}],"n":1}"#,
                Some(r#"[{"role":"system"}"#),
            ),
            (r#"{"messages":[{"content":"cut"#, Some(r#"[{"content":"cut"#)),
            (r#"{"prompt":"a","n":1}"#, Some(r#""a""#)),
            (r#"{"input":[1,2],"n":1}"#, Some("[1,2]")),
            (r#"{"model":"messages"}"#, None),
            ("--boundary", None),
            ("", None),
        ] {
            assert_eq!(
                find_prompt(body.as_bytes()),
                expected.map(str::as_bytes),
                "{body}"
            );
        }
    }

    #[test]
    fn a_cookie_is_found_by_its_whole_name_in_any_header() {
        let mut headers = HeaderMap::new();
        for value in ["ids=1; xid=2", "a=id=3; id=4"] {
            headers.append(COOKIE, value.parse().unwrap());
        }
        assert_eq!(find_cookie(&headers, "id"), Some(&b"4"[..]));
        assert_eq!(find_cookie(&headers, "i"), None);
    }

    /// Returns the scanned part of a request whose user has sent these texts.
    fn request(texts: &[&str]) -> Vec<u8> {
        let messages: Vec<_> = texts
            .iter()
            .map(|text| json!({"role": "user", "content": text}))
            .collect();
        let body = json!({"max_tokens": 9 * texts.len(), "messages": messages});
        let mut body = body.to_string().into_bytes();
        body.truncate(MAX_SCANNED_BYTES);
        body
    }

    proptest! {
        #[test]
        fn only_the_first_turn_counts(first in ".*", second in ".*", is_long: bool) {
            let first = first + &"x".repeat(usize::from(is_long) * MAX_SCANNED_BYTES);
            let key = |texts: &[&str]| find_prompt(&request(texts)).unwrap().to_vec();
            prop_assert_eq!(key(&[&first]), key(&[&first, &second]));
            prop_assert_ne!(key(&[&first]), key(&[&format!("another {first}")]));
        }

        #[test]
        fn damaged_bodies_cause_no_panic(text in ".*", at: prop::sample::Index, byte: u8) {
            let mut body = request(&[&text, &text]);
            let at = at.index(body.len());
            body[at] = byte;
            find_prompt(&body);
            find_prompt(&body[..at]);
        }
    }
}
