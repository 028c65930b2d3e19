//! Finds API keys among the subprotocols of a WebSocket, because browsers cannot set other headers. Pure.

use hyper::header::{HeaderMap, HeaderValue, SEC_WEBSOCKET_PROTOCOL};

const PREFIX: &[u8] = b"openai-insecure-api-key.";

pub(super) fn find_key(headers: &HeaderMap) -> Option<&[u8]> {
    offered(headers).find_map(|name| name.strip_prefix(PREFIX))
}

/// Keeps the other subprotocols, including keys that an engine checks itself.
pub(super) fn remove_keys(headers: &mut HeaderMap, is_known: impl Fn(&[u8]) -> bool) {
    let is_key = |name: &[u8]| name.strip_prefix(PREFIX).is_some_and(&is_known);
    if offered(headers).any(is_key) {
        let others = Vec::from_iter(offered(headers).filter(|name| !is_key(name))).join(&b", "[..]);
        match HeaderValue::from_bytes(&others) {
            Ok(value) if !value.is_empty() => headers.insert(SEC_WEBSOCKET_PROTOCOL, value),
            _ => headers.remove(SEC_WEBSOCKET_PROTOCOL),
        };
    }
}

fn offered(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let lines = headers.get_all(SEC_WEBSOCKET_PROTOCOL).into_iter();
    lines.flat_map(|line| {
        line.as_bytes()
            .split(|&byte| byte == b',')
            .map(<[u8]>::trim_ascii)
    })
}
