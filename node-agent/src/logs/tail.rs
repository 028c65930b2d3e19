//! Finds the last line of a process's output, for the progress of its start.

use std::sync::Arc;

use parking_lot::Mutex;

/// Size of the output that is kept. Enough for a log record with a long message.
const TAIL_BYTES: usize = 2048;
/// Maximum length of the line, which is part of each heartbeat. More does not fit on a terminal.
const MAX_LINE_CHARS: usize = 200;

/// The end of both output streams of a process. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Tail(Arc<Mutex<Vec<u8>>>);

impl Tail {
    pub(super) fn push(&self, bytes: &[u8]) {
        let mut tail = self.0.lock();
        tail.extend_from_slice(&bytes[bytes.len().saturating_sub(TAIL_BYTES)..]);
        let excess = tail.len().saturating_sub(TAIL_BYTES);
        tail.drain(..excess);
    }

    /// Returns the last line with text, or the message of a log record. It may be incomplete, as progress bars are.
    pub(super) fn last_line(&self) -> String {
        let text = String::from_utf8_lossy(&self.0.lock()).into_owned();
        // Nested progress bars end by moving the cursor up.
        let text = text.replace("\x1b[A", "");
        let line = text
            .rsplit(['\n', '\r'])
            .map(str::trim)
            .find(|line| !line.is_empty());
        let line = line.unwrap_or_default();
        let record: serde_json::Value = serde_json::from_str(line).unwrap_or_default();
        let message = record["fields"]["message"].as_str().unwrap_or(line);
        message.chars().take(MAX_LINE_CHARS).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_is_what_a_terminal_shows_last() {
        let (long, cut) = ("é".repeat(5000), "é".repeat(MAX_LINE_CHARS));
        let after_long = format!("{long}\nend");
        for (output, expected) in [
            ("", ""),
            ("one\ntwo\n\n  \n", "two"),
            ("one\r\ntwo\r\n", "two"),
            ("start\n\r 10%|#  |\r 40%|## |", "40%|## |"),
            ("\n\rshard: 5%\x1b[A\n\x1b[A", "shard: 5%"),
            (
                "{\"level\":\"INFO\",\"fields\":{\"message\":\"loading\"}}\n",
                "loading",
            ),
            ("[1, 2]\n", "[1, 2]"),
            (&long, &cut),
            (&after_long, "end"),
        ] {
            for size in [1, 7, 100_000] {
                let tail = Tail::default();
                output.as_bytes().chunks(size).for_each(|part| tail.push(part));
                assert_eq!(tail.last_line(), expected, "in parts of {size} bytes");
            }
        }
    }
}
