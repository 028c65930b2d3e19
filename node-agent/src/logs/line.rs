//! Splits the output of workers into lines. Pure.

use mosec_api::proto::OutputStream;

/// One line of a worker's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LogLine {
    pub(crate) at_unix_ms: u64,
    pub(crate) stream: OutputStream,
    pub(crate) text: Box<str>,
    /// Number of bytes that were removed from the end.
    pub(crate) cut_bytes: u32,
    /// Only for a stage with `nodes`.
    pub(crate) rank: Option<u32>,
}

/// Splits bytes into the lines that a terminal would show. If a carriage return restarts a line, as in progress bars, only
/// the last version of the line is returned.
#[derive(Debug)]
pub(crate) struct LineSplitter {
    max_bytes: usize,
    /// The beginning of a line that has not ended yet.
    line: Vec<u8>,
    /// Number of bytes of the line that are missing in `line`, because it is too long.
    cut_bytes: u32,
    /// Whether the last byte was a carriage return. Unless a line feed follows, the line restarts.
    has_carriage_return: bool,
    keeps_returns: bool,
}

impl LineSplitter {
    /// `max_bytes`: maximum size of a line. Further bytes are removed.
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self {
            max_bytes,
            line: Vec::new(),
            cut_bytes: 0,
            has_carriage_return: false,
            keeps_returns: false,
        }
    }

    /// Sets whether a carriage return within a line is text. It then restarts only a line that is too long.
    pub(crate) fn keeping_returns(self, keeps_returns: bool) -> Self {
        Self {
            keeps_returns,
            ..self
        }
    }

    /// Adds bytes. Calls `on_line` for each line that is now complete, with its text and the number of removed bytes.
    pub(crate) fn push(&mut self, bytes: &[u8], mut on_line: impl FnMut(Box<str>, u32)) {
        for part in bytes.split_inclusive(|byte| matches!(byte, b'\n' | b'\r')) {
            let (text, end) = match part {
                [text @ .., end @ (b'\n' | b'\r')] => (text, Some(*end)),
                text => (text, None),
            };
            if self.has_carriage_return && !(text.is_empty() && end.is_some()) {
                self.has_carriage_return = false;
                if self.keeps_returns && self.cut_bytes == 0 {
                    self.append(b"\r")
                } else {
                    self.reset()
                }
            }
            self.append(text);
            match end {
                Some(b'\n') => self.end_line(&mut on_line),
                Some(_) => self.has_carriage_return = true,
                None => {}
            }
        }
    }

    /// Completes the last line if it has no line feed.
    pub(crate) fn finish(&mut self, mut on_line: impl FnMut(Box<str>, u32)) {
        if !self.line.is_empty() {
            self.end_line(&mut on_line);
        }
    }

    fn append(&mut self, text: &[u8]) {
        let free_bytes = self.max_bytes.saturating_sub(self.line.len());
        let (kept, cut) = text.split_at(free_bytes.min(text.len()));
        self.line.extend_from_slice(kept);
        let cut_bytes = u32::try_from(cut.len()).unwrap_or(u32::MAX);
        self.cut_bytes = self.cut_bytes.saturating_add(cut_bytes);
    }

    fn end_line(&mut self, on_line: &mut impl FnMut(Box<str>, u32)) {
        on_line(String::from_utf8_lossy(&self.line).into(), self.cut_bytes);
        self.reset();
    }

    fn reset(&mut self) {
        self.line.clear();
        self.cut_bytes = 0;
        self.has_carriage_return = false;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn split(max_bytes: usize, parts: &[&[u8]]) -> Vec<(String, u32)> {
        let mut splitter = LineSplitter::new(max_bytes);
        let mut lines = Vec::new();
        let mut on_line = |text: Box<str>, cut_bytes| lines.push((text.into(), cut_bytes));
        for part in parts {
            splitter.push(part, &mut on_line);
        }
        splitter.finish(&mut on_line);
        lines
    }

    #[test]
    fn carriage_returns_can_be_kept() {
        for size in 1..20 {
            let (mut splitter, mut lines) = (LineSplitter::new(100).keeping_returns(true), Vec::new());
            for bytes in b"denied x\rok\r\nnext\n".chunks(size) {
                splitter.push(bytes, |text, _| lines.push(text.into_string()));
            }
            assert_eq!(lines, ["denied x\rok", "next"]);
        }
    }

    #[test]
    fn lines_have_the_text_that_a_terminal_would_show() {
        type Case<'a> = (&'a [&'a [u8]], &'a [(&'a str, u32)]);
        let cases: [Case<'_>; 9] = [
            (&[b""], &[]),
            (&[b"a\n\nb"], &[("a", 0), ("", 0), ("b", 0)]),
            (&[b"he", b"llo\nwor", b"ld\n"], &[("hello", 0), ("world", 0)]),
            (&[b"dos\r\nunix\n"], &[("dos", 0), ("unix", 0)]),
            (&[b"dos\r", b"\n"], &[("dos", 0)]),
            (&[b"\r 10%\r 20%\r100%\n"], &[("100%", 0)]),
            (&[b"123456789012345\n1\n"], &[("12345678", 7), ("1", 0)]),
            (&[b"123456789012345\r12\n"], &[("12", 0)]),
            (&[b"\xff\xc3", b"\xa4\n"], &[("\u{fffd}ä", 0)]),
        ];
        for (parts, expected) in cases {
            let expected: Vec<_> = expected
                .iter()
                .map(|&(text, cut_bytes)| (text.to_owned(), cut_bytes))
                .collect();
            assert_eq!(split(8, parts), expected, "{parts:?}");
        }
    }

    proptest! {
        #[test]
        fn lines_do_not_depend_on_the_size_of_reads(text in "[ab\r\n]{0,60}", first_bytes in 0usize..60) {
            let (first, second) = text.as_bytes().split_at(first_bytes.min(text.len()));
            prop_assert_eq!(split(5, &[first, second]), split(5, &[text.as_bytes()]));
        }

        #[test]
        fn no_line_exceeds_the_maximum_size(bytes: Vec<u8>, max_bytes in 1usize..20) {
            for (text, _) in split(max_bytes, &[&bytes]) {
                // An invalid byte is replaced by a character of three bytes.
                prop_assert!(text.len() <= 3 * max_bytes);
            }
        }
    }
}
