//! Estimates the tokens of a request until its response reports them. Pure, and linear in the size of the body.

use super::usage::Tokens;

/// Usual for English text and for code.
const BYTES_PER_TOKEN: usize = 4;
/// An image or a recording counts as at most this many bytes. Its tokens hardly depend on its size, and are usually about a thousand.
const MAX_FILE_BYTES: usize = 4096;

/// Returns the likely number of tokens in the prompt of a request.
pub(super) fn of_prompt(body: &[u8]) -> u32 {
    let is_json = body.trim_ascii_start().starts_with(b"{");
    let bytes = if is_json {
        // Files in JSON are long runs of Base64. Some encoders escape their slashes.
        let is_other = |byte: &u8| !byte.is_ascii_alphanumeric() && !b"+/\\".contains(byte);
        let words = body.split_inclusive(is_other);
        words.map(|word| word.len().min(MAX_FILE_BYTES)).sum()
    } else {
        body.len().min(MAX_FILE_BYTES)
    };
    u32::try_from(bytes / BYTES_PER_TOKEN).unwrap_or(u32::MAX)
}

/// The tokens that a request has used so far. The reports in its response replace the estimates.
pub(super) struct RunningTotal {
    estimated_prompt: u32,
    reported: Tokens,
    /// Each event since the last report counts as one token.
    events: u32,
}

impl RunningTotal {
    pub(super) fn new(estimated_prompt: u32) -> Self {
        Self {
            estimated_prompt,
            reported: Tokens::default(),
            events: 0,
        }
    }

    /// Records further `events`, and the usage that the response has `reported` up to them. Returns the total.
    pub(super) fn update(&mut self, events: u32, reported: Tokens) -> u32 {
        self.events = if reported == self.reported {
            self.events.saturating_add(events)
        } else {
            0
        };
        self.reported = reported;
        let input = reported.input.unwrap_or(self.estimated_prompt);
        let output = reported.output.unwrap_or(0).saturating_add(self.events);
        input.saturating_add(output)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::super::usage::UsageScanner;
    use super::*;

    /// Returns the total after each of the events, which `|` separates.
    fn totals(events: &str) -> Vec<u32> {
        let (mut scanner, mut total) = (UsageScanner::new(true), RunningTotal::new(100));
        let update = |event| {
            let events = scanner.scan(format!(": ping\n\ndata: {event}\n\n").as_bytes());
            total.update(events, scanner.tokens())
        };
        events.split('|').map(update).collect()
    }

    #[test]
    fn events_count_until_a_report_replaces_the_estimates() {
        let openai = r#"{}|{"usage":null}|{"usage":{"prompt_tokens":30,"completion_tokens":5}}|[DONE]"#;
        assert_eq!(totals(openai), [101, 102, 35, 35]);
        let anthropic = r#"{"message":{"usage":{"input_tokens":30,"output_tokens":1}}}|{}|{}|{"usage":{"output_tokens":9}}"#;
        assert_eq!(totals(anthropic), [31, 32, 33, 39]);
    }

    #[test]
    fn a_file_counts_as_about_a_thousand_tokens_whatever_its_size() {
        let image = format!(
            r#"{{"url":"data:image/png;base64,{}"}}"#,
            r"iVBO+\/9".repeat(300_000)
        );
        let form = format!("--boundary\r\n{}", "\0 ".repeat(300_000));
        for body in [image, form] {
            assert!((1024..1040).contains(&of_prompt(body.as_bytes())));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(109), ..ProptestConfig::default() })]

        #[test]
        fn text_counts_as_a_quarter_of_its_bytes(text in "\\PC{0,40}", repeats in 0..500usize) {
            let body = serde_json::json!({"prompt": format!("{text} ").repeat(repeats)}).to_string();
            prop_assert_eq!(of_prompt(body.as_bytes()) as usize, body.len() / 4);
        }
    }
}
