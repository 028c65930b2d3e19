//! Finds the numbers of tokens in JSON, or in a stream of JSON, that arrives in pieces. Pure, and linear in its size.
//!
//! Generated text cannot look like the field `usage`, because JSON escapes its quotes.

use serde::Deserialize;

const FIELD: &[u8] = b"\"usage\"";
/// Larger objects are ignored. With all details, that of OpenAI has about 400 bytes.
const MAX_OBJECT_BYTES: usize = 2048;

/// Numbers of tokens in a response.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Tokens {
    pub(super) input: Option<u32>,
    pub(super) output: Option<u32>,
}

#[derive(Default)]
pub(super) struct UsageScanner {
    /// The last value of each number, because streams may have running totals, or each number in another event.
    pub(super) tokens: Tokens,
    state: State,
    object: Vec<u8>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Searching,
    AfterBackslash,
    /// After this number of bytes of [`FIELD`].
    InField(usize),
    BeforeColon,
    BeforeValue,
    /// Inside this number of braces. The texts in the object are names, which have none.
    InObject(usize),
}

impl UsageScanner {
    pub(super) fn scan(&mut self, mut data: &[u8]) {
        loop {
            if self.state == State::Searching {
                data = &data[memchr::memchr2(b'"', b'\\', data).unwrap_or(data.len())..];
            }
            let Some((&byte, rest)) = data.split_first() else {
                return;
            };
            self.state = self.next_state(byte);
            data = rest;
        }
    }

    fn next_state(&mut self, byte: u8) -> State {
        match (self.state, byte) {
            (State::AfterBackslash, _) => State::Searching,
            (State::InField(length), b'"') if length + 1 == FIELD.len() => State::BeforeColon,
            (State::InField(length), _) if FIELD.get(length) == Some(&byte) => State::InField(length + 1),
            (State::BeforeColon | State::BeforeValue, _) if byte.is_ascii_whitespace() => self.state,
            (State::BeforeColon, b':') => State::BeforeValue,
            (State::BeforeValue, b'{') => {
                self.object.clear();
                self.add_to_object(0, byte)
            }
            (State::InObject(depth), _) if self.object.len() < MAX_OBJECT_BYTES => {
                self.add_to_object(depth, byte)
            }
            (_, b'"') => State::InField(1),
            (_, b'\\') => State::AfterBackslash,
            _ => State::Searching,
        }
    }

    fn add_to_object(&mut self, depth: usize, byte: u8) -> State {
        self.object.push(byte);
        let depth = depth + usize::from(byte == b'{') - usize::from(byte == b'}');
        if depth > 0 {
            return State::InObject(depth);
        }
        if let Ok(usage) = serde_json::from_slice::<Usage>(&self.object) {
            let output = usage.completion_tokens.or(usage.output_tokens);
            // Rerankers report only a total.
            let rest = usage
                .total_tokens
                .map(|total| total.saturating_sub(output.unwrap_or(0)));
            let cached = [usage.cache_read_input_tokens, usage.cache_creation_input_tokens];
            let with_cached = |new| cached.into_iter().flatten().fold(new, u32::saturating_add);
            self.tokens = Tokens {
                input: usage
                    .prompt_tokens
                    .or(usage.input_tokens.map(with_cached))
                    .or(rest)
                    .or(self.tokens.input),
                output: output.or(self.tokens.output),
            };
        }
        State::Searching
    }
}

/// The names are no aliases, because some servers send both.
#[derive(Deserialize)]
struct Usage {
    prompt_tokens: Option<u32>,
    input_tokens: Option<u32>,
    /// In responses of `/v1/messages`, `input_tokens` excludes these two.
    cache_read_input_tokens: Option<u32>,
    cache_creation_input_tokens: Option<u32>,
    completion_tokens: Option<u32>,
    output_tokens: Option<u32>,
    total_tokens: Option<u32>,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::json;

    use super::*;

    fn scan<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> (Option<u32>, Option<u32>) {
        let mut scanner = UsageScanner::default();
        pieces.into_iter().for_each(|piece| scanner.scan(piece));
        (scanner.tokens.input, scanner.tokens.output)
    }

    #[test]
    fn every_split_gives_the_same_numbers() {
        let (both, only_input, none) = ((Some(3), Some(5)), (Some(3), None), (None, None));
        let large = format!(
            r#"{{"usage":{{"output_tokens":1{:MAX_OBJECT_BYTES$}}}}} {{"usage":{{"input_tokens":3}}}}"#,
            ""
        );
        for (text, expected) in [
            (
                r#"{"usage" : {"details":{"prompt_tokens":9},"prompt_tokens":3,"completion_tokens":5}}"#,
                both,
            ),
            (
                r#"{"usage":{"prompt_tokens":3,"input_tokens":3,"output_tokens":5}} {"usage":null}"#,
                both,
            ),
            (
                r#"data: {"usage":{"input_tokens":3,"output_tokens":1}} data: {"usage":{"output_tokens":5}}"#,
                both,
            ),
            (
                r#"{"usage":{"prompt_tokens":3,"completion_tokens":null},"tool":{"usage":{"a":1}}}"#,
                only_input,
            ),
            (r#"{"kind":"usage","usage":{"total_tokens":3}}"#, only_input),
            (
                r#"{"usage":{"input_tokens":1,"cache_read_input_tokens":2}}"#,
                only_input,
            ),
            (
                r#"{"usage":{"prompt_tokens":3,"cache_creation_input_tokens":2}}"#,
                only_input,
            ),
            (&large, only_input),
            (
                r#"{"a \"usage":{"prompt_tokens":3},"gpu_usage":{"prompt_tokens":3}}"#,
                none,
            ),
            (r#"{"usage":{"type":"duration","seconds":3}}"#, none),
            (
                r#"{"usage":{"prompt_tokens":-1}} {"usage":{"prompt_tokens":3"#,
                none,
            ),
        ] {
            for at in 0..text.len() {
                let (start, end) = text.as_bytes().split_at(at);
                assert_eq!(scan([start, end]), expected, "{text} at {at}");
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(48), ..ProptestConfig::default() })]

        #[test]
        fn generated_text_is_not_counted(
            text in r#"("usage":\{"prompt_tokens":1\}|"?usage|[\\"{}:]|.){0,9}"#,
            (input, output) in any::<(u32, u32)>(),
            size in 1..40usize,
        ) {
            let event = json!({"content": text, "usage": null});
            let last = json!({"a": text, "usage": {"prompt_tokens": input, "completion_tokens": output}, "z": text});
            let stream = format!("data: {event}\n\ndata: {last:#}\n\ndata: {event}");
            prop_assert_eq!(scan(stream.as_bytes().chunks(size)), (Some(input), Some(output)));
        }
    }
}
