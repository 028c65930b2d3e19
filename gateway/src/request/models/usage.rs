//! Finds the numbers of tokens in a response, in the places where the clients of OpenAI, Anthropic and Cohere read them.
//! Pure.

use memchr::memmem;
use mosec_dispatch::json;
use serde_json::Value;

use super::outline::Outlines;

/// Fields with the response inside an event: of OpenAI and Cohere's v1, of Anthropic, and of Cohere's v2.
const WRAPPERS: [&str; 3] = ["response", "message", "delta"];
/// The names are no aliases, because some servers send several.
const NUMBERS: [&str; 7] = [
    "prompt_tokens",
    "input_tokens",
    "cache_read_input_tokens",
    "cache_creation_input_tokens",
    "completion_tokens",
    "output_tokens",
    "total_tokens",
];

/// Numbers of tokens in a response.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Tokens {
    pub(super) input: Option<u32>,
    pub(super) output: Option<u32>,
}

pub(super) struct UsageScanner {
    outlines: Outlines,
    /// The last value of each of [`NUMBERS`], because streams may have running totals, or each number in another event.
    numbers: [Option<u32>; NUMBERS.len()],
    cached: Option<u32>,
}

impl UsageScanner {
    pub(super) fn new(has_events: bool) -> Self {
        Self {
            outlines: Outlines::new(has_events),
            numbers: Default::default(),
            cached: None,
        }
    }

    /// Returns the number of events or other objects that end in `data`.
    pub(super) fn scan(&mut self, data: &[u8]) -> u32 {
        let mut objects = 0;
        self.outlines.push(data, &mut |outline| {
            objects += 1;
            // Most events have no numbers.
            if memmem::find(outline, b"_tokens").is_some() {
                read_numbers(&json::to_standard(outline), &mut self.numbers, &mut self.cached);
            }
        });
        objects
    }

    /// Returns the part of the input tokens that the engine has found in its cache, if it reports both.
    pub(super) fn cached_tokens(&self) -> Option<u32> {
        Some(self.cached?.min(self.tokens().input?))
    }

    pub(super) fn tokens(&self) -> Tokens {
        let [
            prompt,
            input,
            cache_read,
            cache_creation,
            completion,
            output,
            total,
        ] = self.numbers;
        let output = completion.or(output);
        // In responses of Anthropic, `input_tokens` excludes the cached ones.
        let input = [input, cache_read, cache_creation]
            .into_iter()
            .flatten()
            .reduce(u32::saturating_add);
        // Rerankers report only a total.
        let rest = total.map(|total| total.saturating_sub(output.unwrap_or(0)));
        Tokens {
            input: prompt.or(input).or(rest),
            output,
        }
    }
}

fn read_numbers(outline: &[u8], numbers: &mut [Option<u32>], cached: &mut Option<u32>) {
    let Some(outer) = json::Object::parse(outline) else {
        return;
    };
    for response in WRAPPERS
        .map(|name| outer.object(name))
        .into_iter()
        .flatten()
        .chain([outer])
    {
        let [meta, usage] = ["meta", "usage"].map(|name| response.get::<Value>(name).unwrap_or_default());
        // Later places win. Cohere bills fewer tokens than its models process.
        for place in [
            &meta["billed_units"],
            &meta["tokens"],
            &usage["billed_units"],
            &usage["tokens"],
            &usage,
        ] {
            for (name, number) in NUMBERS.iter().zip(&mut *numbers) {
                *number = to_count(&place[name]).or(*number);
            }
        }
        // The places of OpenAI's chats, of its responses, of Anthropic, and of earlier releases of llama.cpp.
        *cached = to_count(&usage["prompt_tokens_details"]["cached_tokens"])
            .or_else(|| to_count(&usage["input_tokens_details"]["cached_tokens"]))
            .or_else(|| to_count(&usage["cache_read_input_tokens"]))
            .or_else(|| response.object("timings")?.get("cache_n"))
            .or(*cached);
    }
}

fn to_count(value: &Value) -> Option<u32> {
    // Cohere's numbers are floats.
    let number = value.as_f64()?;
    (0.0..=u32::MAX.into()).contains(&number).then_some(number as u32)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::json;

    use super::*;

    fn scan(text: &str, has_events: bool, size: usize) -> (Option<u32>, Option<u32>) {
        let mut scanner = UsageScanner::new(has_events);
        text.as_bytes()
            .chunks(size)
            .for_each(|piece| _ = scanner.scan(piece));
        (scanner.tokens().input, scanner.tokens().output)
    }

    #[test]
    fn each_vendor_is_read_in_each_framing() {
        let (both, only_input, none) = ((Some(3), Some(5)), (Some(3), None), (None, None));
        let large = format!(
            r#"{{"image":"{0}","data":[{0}],"usage":{{"input_tokens":3}}}}"#,
            " ".repeat(70_000)
        );
        // A `|` separates the objects of a stream.
        for (objects, expected) in [
            (
                r#"{"usage" : {"details":{"prompt_tokens":9},"prompt_tokens":3,"completion_tokens":5}}"#,
                both,
            ),
            (
                r#"{"usage":{"prompt_tokens":3,"input_tokens":3,"output_tokens":5}}|{"usage":null}"#,
                both,
            ),
            (
                r#"{"response":{"usage":{"input_tokens":3,"output_tokens":5},"metadata":{"usage":{"input_tokens":9}}}}"#,
                both,
            ),
            (
                r#"{"message":{"usage":{"input_tokens":1,"cache_read_input_tokens":2}}}|{"usage":{"input_tokens":1,"output_tokens":5}}"#,
                both,
            ),
            (
                r#"{"message":{"usage":{"input_tokens":1}}}|{"usage":{"input_tokens":null,"cache_creation_input_tokens":2}}"#,
                only_input,
            ),
            (
                r#"{"usage":{"input_tokens":3},"content":[{"input":{"usage":{"input_tokens":9}}}]}"#,
                only_input,
            ),
            (
                r#"{"delta":{"usage":{"tokens":{"input_tokens":3.0,"output_tokens":5.0},"billed_units":{"input_tokens":1}}}}"#,
                both,
            ),
            (
                r#"{"response":{"meta":{"tokens":{"input_tokens":3,"output_tokens":5}}}}"#,
                both,
            ),
            (r#"{"meta":{"billed_units":{"input_tokens":3}}}"#, only_input),
            (
                r#"{"text":"\ud83d","usage":{"note":"}","speed":Infinity,"total_tokens":3}}"#,
                only_input,
            ),
            (
                r#"{"a":{"b":{"c":{"d":{"e":{"f":"}"}}}}},"usage":{"prompt_tokens":3,"cache_creation_input_tokens":2}}"#,
                only_input,
            ),
            (&large, only_input),
            (
                r#"{"a \"usage":{"prompt_tokens":3},"gpu_usage":{"prompt_tokens":3}}"#,
                none,
            ),
            (
                r#"{"usage":{"type":"duration","seconds":3}}|{"input_tokens":3}"#,
                none,
            ),
            (
                r#"{"usage":{"prompt_tokens":-1}}|{"usage":{"prompt_tokens":3"#,
                none,
            ),
        ] {
            for (start, separator, has_events) in [
                ("", "\n", false),
                ("", "\n", true),
                ("[\"{\",", ",", false),
                ("data: {\"\n\n: {\ndata:", "\r\n\r\nevent: a\r\ndata: ", true),
            ] {
                let text = format!("{start}{}", objects.replace('|', separator));
                for size in [1, 7, text.len()] {
                    assert_eq!(
                        scan(&text, has_events, size),
                        expected,
                        "{text:.200} in pieces of {size}"
                    );
                }
            }
        }
    }

    #[test]
    fn cached_tokens_are_a_part_of_the_input() {
        for (objects, expected) in [
            (
                r#"{"usage":{"prompt_tokens":9,"prompt_tokens_details":{"cached_tokens":7}}}"#,
                Some(7),
            ),
            (
                r#"{"response":{"usage":{"input_tokens":9,"input_tokens_details":{"cached_tokens":7}}}}"#,
                Some(7),
            ),
            (
                r#"{"message":{"usage":{"input_tokens":2,"cache_read_input_tokens":7}}} {"usage":{"output_tokens":5}}"#,
                Some(7),
            ),
            (
                r#"{"usage":{"prompt_tokens":9},"timings":{"cache_n":7,"prompt_n":2}}"#,
                Some(7),
            ),
            (
                r#"{"usage":{"prompt_tokens":9,"prompt_tokens_details":{"cached_tokens":99}}}"#,
                Some(9),
            ),
            (
                r#"{"usage":{"prompt_tokens":9,"prompt_tokens_details":null}}"#,
                None,
            ),
            (
                r#"{"tokens_cached":9,"max_tokens":1,"timings":{"cache_n":7}}"#,
                None,
            ),
        ] {
            let mut scanner = UsageScanner::new(false);
            scanner.scan(objects.as_bytes());
            assert_eq!(scanner.cached_tokens(), expected, "{objects}");
            assert!(
                expected.is_none() || scanner.tokens().input == Some(9),
                "{objects}"
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(48), ..ProptestConfig::default() })]

        #[test]
        fn generated_text_is_not_counted(
            text in r#"("usage":\{"prompt_tokens":1\}|"?usage|[\\"{}:\[\]]|.){0,19}"#,
            (input, output) in any::<(u32, u32)>(),
            size in 1..40usize,
        ) {
            let event = json!({"content": text, "usage": null});
            let last = json!({"a": [text], "usage": {"prompt_tokens": input, "completion_tokens": output}, "z": text});
            let last = format!("{last:#}").replace('\n', "\r\ndata: ");
            let stream = format!("data: {text}\n\ndata: {last}\n\ndata: {event}");
            prop_assert_eq!(scan(&stream, true, size), (Some(input), Some(output)));
        }
    }
}
