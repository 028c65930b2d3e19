//! Finds the first token, the usage and errors in a stream. Pure.

use std::num::NonZeroUsize;
use std::time::Duration;

use hyper::HeaderMap;
use hyper::header::{CONTENT_TYPE, TRANSFER_ENCODING};
use serde_json::Value;
use sse_core::{SseDecoder, SseEvent};

use crate::bench::results::outcome::{Cause, Fault, Streamed};

/// Larger parts, such as images, count as content and are not examined.
const MAX_PART_BYTES: NonZeroUsize = NonZeroUsize::new(256 << 10).expect("it is not zero");

pub(super) struct Stream {
    format: Format,
    found: Streamed,
}

enum Format {
    Events(Box<SseDecoder>),
    /// JSON lines, with the start of the current one.
    Lines(Vec<u8>),
    /// Plain text, audio and other types without parts.
    Bytes,
}

impl Stream {
    /// Returns `None` if a response with these headers is not a stream.
    pub(super) fn of(headers: &HeaderMap) -> Option<Self> {
        let mime = headers.get(CONTENT_TYPE)?.to_str().ok()?.split(';').next()?;
        let format = match mime.trim().to_ascii_lowercase().as_str() {
            "text/event-stream" => Format::Events(Box::new(SseDecoder::with_limit(MAX_PART_BYTES))),
            // Proxies may send a complete document in chunks.
            "application/json" => return None,
            _ if !headers.contains_key(TRANSFER_ENCODING) => return None,
            "application/x-ndjson" | "application/jsonl" => Format::Lines(Vec::new()),
            _ => Format::Bytes,
        };
        Some(Self {
            format,
            found: Streamed::default(),
        })
    }

    /// Reads the next bytes. `now` is the time since the request was sent.
    pub(super) fn read(&mut self, mut data: &[u8], now: Duration) -> Result<(), Fault> {
        let found = &mut self.found;
        match &mut self.format {
            Format::Events(decoder) => {
                while let Some(event) = decoder.next(&mut data) {
                    match event {
                        Ok(SseEvent::Message(message)) => match &*message.event {
                            "error" => return Err(Fault::new(Cause::Stream, &message.data)),
                            "ping" => {}
                            _ => read_part(found, &message.data, now)?,
                        },
                        Ok(SseEvent::Retry(_)) => {}
                        Err(_too_large) => found.add_content(now),
                    }
                }
            }
            Format::Lines(line) => {
                for piece in data.split_inclusive(|&byte| byte == b'\n') {
                    line.extend_from_slice(&piece[..piece.len().min(MAX_PART_BYTES.get() - line.len())]);
                    if piece.ends_with(b"\n") {
                        read_part(found, String::from_utf8_lossy(line).trim(), now)?;
                        line.clear();
                    }
                }
            }
            Format::Bytes => found.add_content(now),
        }
        Ok(())
    }

    pub(super) fn finish(mut self, now: Duration) -> Result<Streamed, Fault> {
        // The last part may lack its line breaks.
        if !matches!(self.format, Format::Bytes) {
            self.read(b"\n\n", now)?;
        }
        Ok(self.found)
    }
}

fn read_part(found: &mut Streamed, text: &str, now: Duration) -> Result<(), Fault> {
    // Parsing each token would make this client the bottleneck.
    let matters = found.first_token.is_none() || text.contains("\"error\"") || text.contains("_tokens\"");
    if !matters || matches!(text, "" | "[DONE]") {
        return Ok(());
    }
    let part: Value = serde_json::from_str(text).unwrap_or_default();
    // OpenAI's Responses API wraps its error and its usage.
    let inner = part.get("response").filter(|it| it.is_object()).unwrap_or(&part);
    if let Some(message) = error_of(inner) {
        return Err(Fault::new(Cause::Stream, message));
    }
    let usage = &inner["usage"];
    found.tokens = usage["completion_tokens"]
        .as_u64()
        .or(usage["output_tokens"].as_u64())
        .or(found.tokens);
    if has_content(&part) {
        found.add_content(now);
    }
    Ok(())
}

fn error_of(part: &Value) -> Option<&str> {
    // Beside other fields, a text with this name may be a result of the model.
    let is_alone = part.as_object()?.keys().all(|key| key.starts_with("error"));
    let error = &part["error"];
    error["message"]
        .as_str()
        .or(error.as_str().filter(|text| is_alone && !text.is_empty()))
}

/// Returns false for the parts that the APIs of OpenAI and Anthropic send before the model has produced anything.
fn has_content(part: &Value) -> bool {
    let is_set =
        |value: &Value| !value.is_null() && value != "" && !value.as_array().is_some_and(Vec::is_empty);
    if let Some(choices) = part["choices"].as_array() {
        return choices.iter().any(|choice| match choice["delta"].as_object() {
            Some(delta) => delta.iter().any(|(name, value)| name != "role" && is_set(value)),
            None => choice["text"] != "",
        });
    }
    match part["type"].as_str().unwrap_or_default() {
        "message_start" | "content_block_start" => false,
        kind => !kind.starts_with("response.") || kind.ends_with(".delta"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVENTS: &str = "text/event-stream; charset=utf-8";
    const LINES: &str = "application/x-ndjson";

    /// Reads byte by byte. Returns the index of the piece with the first token, and the number of tokens.
    fn read(mime: &str, pieces: &[&str]) -> Result<(Option<u64>, Option<u64>), Fault> {
        let headers = [
            (CONTENT_TYPE, mime.parse().unwrap()),
            (TRANSFER_ENCODING, "chunked".parse().unwrap()),
        ];
        let mut stream = Stream::of(&HeaderMap::from_iter(headers)).unwrap();
        for (piece, index) in pieces.iter().zip(0..) {
            for byte in piece.bytes() {
                stream.read(&[byte], Duration::from_secs(index))?;
            }
        }
        let found = stream.finish(Duration::MAX)?;
        Ok((found.first_token.map(|time| time.as_secs()), found.tokens))
    }

    #[test]
    fn the_first_token_follows_comments_and_announcements() {
        for parts in [
            [
                r#"{"choices":[{"delta":{"role":"assistant","content":"","tool_calls":[]}}]}"#,
                r#"{"choices":[{"delta":{"reasoning_content":"é"}}]}"#,
                r#"{"choices":[],"usage":{"completion_tokens":7}}"#,
            ],
            [
                r#"{"type":"message_start"}"#,
                r#"{"type":"content_block_delta"}"#,
                r#"{"usage":{"output_tokens":7}}"#,
            ],
            [
                r#"{"type":"response.created","response":{"error":null}}"#,
                r#"{"type":"response.output_text.delta"}"#,
                r#"{"response":{"usage":{"output_tokens":7}}}"#,
            ],
        ] {
            let [first, second, last] = parts.map(|part| format!("data: {part}\r\n\r\n"));
            assert_eq!(
                read(EVENTS, &[":\n\n", &first, &second, &last]).unwrap(),
                (Some(2), Some(7)),
                "{first}"
            );
        }
        assert_eq!(read(EVENTS, &["data: [DONE]\n\n"]).unwrap(), (None, None));
        assert_eq!(read("audio/pcm", &["", "a"]).unwrap(), (Some(1), None));
    }

    #[test]
    fn errors_are_found_after_parts_of_any_size() {
        let large = format!("data: {}\n\n", "a".repeat(MAX_PART_BYTES.get() + 9));
        for (mime, error) in [
            (EVENTS, "event: error\ndata: lost\n\n"),
            (EVENTS, r#"data: {"error":{"message":"lost"}}"#),
            (EVENTS, r#"data: {"response":{"error":{"message":"lost"}}}"#),
            (LINES, r#"{"error":"lost"}"#),
        ] {
            assert_eq!(read(mime, &[&large, error]).unwrap_err().detail, "lost");
        }
        for result in [
            r#"{"error":0.1}"#,
            r#"{"word":"teh","error":"spelling"}"#,
            r#""error""#,
        ] {
            assert!(read(LINES, &[result]).is_ok(), "{result}");
        }
    }
}
