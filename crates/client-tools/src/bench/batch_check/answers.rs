//! Turns the body of a response into a value that can be compared. Pure.

use std::num::NonZeroUsize;

use ring::digest::{SHA256, digest};
use serde_json::Value;
use sse_core::{SseDecoder, SseEvent};

/// The start of the text that stands for binary data.
pub(super) const BINARY: &str = "binary data with the hash ";
/// Numbers that Python writes, although JSON does not have them.
const SPECIAL_NUMBERS: [&str; 3] = ["NaN", "Infinity", "-Infinity"];
/// The limit of `serde_json`. `rmpv` counts each list or map twice.
const MAX_MSGPACK_DEPTH: usize = 2 * 128;

/// The response to one request.
#[derive(Debug)]
pub(super) struct Answer {
    /// The index of its sample.
    pub(super) sample: usize,
    pub(super) value: Value,
    /// Set instead of `value` if the request has failed.
    pub(super) error: Option<String>,
}

/// Returns the value of a body, or the list of its parts if it is a stream.
pub(super) fn decode(content_type: &str, body: &[u8]) -> Value {
    let mime = content_type.split(';').next().unwrap_or_default();
    let mime = mime.trim().to_ascii_lowercase();
    if mime.ends_with("msgpack") {
        return decode_msgpack(body);
    }
    let Ok(text) = str::from_utf8(body) else {
        return binary(body);
    };
    match mime.as_str() {
        "text/event-stream" => decode_events(text),
        "application/x-ndjson" | "application/jsonl" => {
            let lines = text.split('\n').filter(|line| !line.trim().is_empty());
            lines.map(decode_text).collect()
        }
        _ => decode_text(text),
    }
}

fn binary(bytes: &[u8]) -> Value {
    let hash = hex::encode(&digest(&SHA256, bytes).as_ref()[..8]);
    format!("{BINARY}{hash}").into()
}

fn decode_text(text: &str) -> Value {
    serde_json::from_str(text)
        .or_else(|_| serde_json::from_str(&quote_special_numbers(text)))
        .unwrap_or_else(|_| text.into())
}

/// Turns the numbers that are not finite into strings.
fn quote_special_numbers(mut json: &str) -> String {
    let mut quoted = String::with_capacity(json.len());
    let (mut is_in_string, mut is_escaped) = (false, false);
    while let Some(character) = json.chars().next() {
        if !is_in_string && let Some(word) = SPECIAL_NUMBERS.iter().find(|word| json.starts_with(**word)) {
            quoted.extend(["\"", word, "\""]);
            json = &json[word.len()..];
            continue;
        }
        is_in_string ^= character == '"' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        quoted.push(character);
        json = &json[character.len_utf8()..];
    }
    quoted
}

fn decode_events(text: &str) -> Value {
    // The last event may lack its line breaks.
    let text = format!("{text}\n\n");
    let mut decoder = SseDecoder::with_limit(NonZeroUsize::MIN.saturating_add(text.len()));
    let mut rest = text.as_bytes();
    let mut parts = Vec::new();
    while let Some(event) = decoder.next(&mut rest) {
        if let Ok(SseEvent::Message(message)) = event
            && &*message.event != "ping"
        {
            parts.push(decode_text(&message.data));
        }
    }
    parts.into()
}

fn decode_msgpack(body: &[u8]) -> Value {
    let mut rest = body;
    match rmpv::decode::read_value_with_max_depth(&mut rest, MAX_MSGPACK_DEPTH) {
        Ok(value) if rest.is_empty() => from_msgpack(value),
        _ => binary(body),
    }
}

/// Replaces all that JSON lacks. Binary data and numbers that are not finite become texts.
fn from_msgpack(value: rmpv::Value) -> Value {
    match value {
        rmpv::Value::Nil => Value::Null,
        rmpv::Value::Boolean(value) => value.into(),
        rmpv::Value::Integer(number) => match number.as_u64() {
            Some(positive) => positive.into(),
            None => number.as_i64().into(),
        },
        rmpv::Value::F32(number) => from_float(number.into()),
        rmpv::Value::F64(number) => from_float(number),
        rmpv::Value::String(text) => match text.as_str() {
            Some(text) => text.into(),
            None => binary(text.as_bytes()),
        },
        rmpv::Value::Binary(bytes) | rmpv::Value::Ext(_, bytes) => binary(&bytes),
        rmpv::Value::Array(items) => items.into_iter().map(from_msgpack).collect(),
        rmpv::Value::Map(entries) => {
            let name = |key: rmpv::Value| key.as_str().map_or_else(|| key.to_string(), Into::into);
            let entries = entries.into_iter();
            entries
                .map(|(key, item)| (name(key), from_msgpack(item)))
                .collect()
        }
    }
}

fn from_float(number: f64) -> Value {
    match number {
        f64::INFINITY => "Infinity".into(),
        f64::NEG_INFINITY => "-Infinity".into(),
        _ if number.is_nan() => "NaN".into(),
        _ => number.into(),
    }
}
