//! Asks an engine for the usage of a stream, and hides the result from a client that has not asked for it. Pure.

use mosec_dispatch::json::{self, Edit, Object};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::http::edited_body::Editor;

const OPTIONS: &str = "stream_options";
const INCLUDE: &str = "include_usage";
/// llama.cpp adds this field to the last event, whichever that is.
const TIMINGS: &str = "timings";

/// Returns the edit for a request for completions, or `None` if it needs none. Engines reject the option without a stream.
pub(super) fn ask(request: &Object<'_>) -> Option<(Edit, UsageRemover)> {
    request.get::<bool>("stream").filter(|&is_stream| is_stream)?;
    // Values of other types stay, so that the client gets the engine's error.
    let edit = match request.raw(OPTIONS) {
        None | Some(b"null") => request.set(OPTIONS, format_args!("{{\"{INCLUDE}\":true}}")),
        Some(_) => {
            let options = request.object(OPTIONS)?;
            matches!(options.raw(INCLUDE), None | Some(b"null" | b"false"))
                .then(|| options.set(INCLUDE, true))?
        }
    };
    Some((edit, UsageRemover::default()))
}

/// Removes the effects of [`ask`] from a stream.
#[derive(Default)]
pub(super) struct UsageRemover {
    /// An event with a `finish_reason`, and its JSON. It waits for the next event, because a client may disconnect after it.
    held: Option<(Vec<u8>, Vec<u8>)>,
}

#[derive(Deserialize)]
struct Choice {
    finish_reason: Option<IgnoredAny>,
}

impl Editor for UsageRemover {
    fn edit(&mut self, message: &[u8], json: &[u8], out: &mut Vec<u8>) {
        let Some(event) = Object::parse(json).filter(|event| event.raw("error").is_none()) else {
            self.flush(out);
            return out.extend(message);
        };
        let choices: Vec<Choice> = event.get("choices").unwrap_or_default();
        let has_usage = event.object("usage").is_some();
        if has_usage && choices.is_empty() {
            if let Some((last, json)) = self.held.take() {
                let timings = event
                    .raw(TIMINGS)
                    .map(|text| String::from_utf8_lossy(text).replace(['\r', '\n'], ""));
                let edit = timings.and_then(|timings| Some(Object::parse(&json)?.set(TIMINGS, timings)));
                out.extend(json::apply(&last, edit));
            }
            return;
        }
        self.flush(out);
        let removal = event.remove("usage");
        match (
            choices.iter().any(|choice| choice.finish_reason.is_some()),
            has_usage,
        ) {
            // Engines such as llama.cpp also send these numbers without the option.
            (true, true) => out.extend(message),
            (true, false) => {
                self.held = Some((json::apply(message, removal.clone()), json::apply(json, removal)))
            }
            (false, _) => out.extend(json::apply(message, removal)),
        }
    }

    fn flush(&mut self, out: &mut Vec<u8>) {
        out.extend(self.held.take().unwrap_or_default().0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::edited_body::Messages;

    #[test]
    fn only_streams_without_the_option_get_it() {
        for (rest, expected) in [
            (
                r#"true,"x":NaN"#,
                Some(r#"true,"x":NaN,"stream_options":{"include_usage":true}"#),
            ),
            (
                r#"true,"stream_options":null"#,
                Some(r#"true,"stream_options":{"include_usage":true}"#),
            ),
            (
                r#"true,"stream_options":{}"#,
                Some(r#"true,"stream_options":{"include_usage":true}"#),
            ),
            (
                r#"true,"stream_options":{"include_usage":false,"a":1}"#,
                Some(r#"true,"stream_options":{"include_usage":true,"a":1}"#),
            ),
            (r#"true,"stream_options":{"include_usage":true}"#, None),
            (r#"true,"stream_options":7"#, None),
            (r#"false,"a":{"stream":true}"#, None),
        ] {
            let complete = |rest| format!(r#"{{"stream":{rest}}}"#).into_bytes();
            let body = complete(rest);
            let asked = ask(&Object::parse(&json::to_standard(&body)).unwrap());
            assert_eq!(
                asked.map(|(edit, _)| json::apply(&body, [edit])),
                expected.map(complete),
                "{rest}"
            );
        }
    }

    #[test]
    fn the_client_gets_the_stream_of_its_own_request() {
        const LAST: &str = r#"{"choices":[{"finish_reason":"stop"}]}"#;
        const UNCHANGED: &[&str] = &[
            r#"{"choices":[]}"#,
            r#"{"choices":[{"finish_reason":"stop"}],"usage":{}}"#,
            r#"{"error":{},"usage":{}}"#,
            LAST,
        ];
        let cases: [(&[&str], &[&str]); 4] = [
            (
                &[
                    r#"{"choices":[{"p":-Infinity}],"usage":null}"#,
                    LAST,
                    r#"{"choices":[],"usage":{}}"#,
                    "[DONE]",
                ],
                &[r#"{"choices":[{"p":-Infinity}]}"#, LAST, "[DONE]"],
            ),
            (
                &[LAST, r#"{"usage":{},"timings":{"n":1}}"#],
                &[r#"{"choices":[{"finish_reason":"stop"}],"timings":{"n":1}}"#],
            ),
            (
                &[LAST, r#"{"usage":{},"choices":[{}]}"#],
                &[LAST, r#"{"choices":[{}]}"#],
            ),
            (UNCHANGED, UNCHANGED),
        ];
        for (sent, expected) in cases {
            for (end, size) in [("\n\n", 1), ("\n\n", 999), ("\r\n\r\n", 1), ("\r\r", 7)] {
                let stream = |events: &[&str]| {
                    String::from_iter(events.iter().flat_map(|event| ["data: ", event, end]))
                };
                let mut messages = Messages::new(UsageRemover::default(), true);
                let mut out = Vec::from_iter(
                    stream(sent)
                        .as_bytes()
                        .chunks(size)
                        .flat_map(|piece| messages.push(piece)),
                );
                out.extend(messages.finish());
                assert_eq!(String::from_utf8(out).unwrap(), stream(expected));
            }
        }
    }
}
