//! Splits a file of JSON lines into its values. It reads blocks, so its memory does not depend on the size of the file.

use std::collections::BTreeMap;
use std::io::{self, Read};

use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use crate::formats::{self, Binary, TABLE_ADVICE};
use crate::text;

const BLOCK_BYTES: usize = 256 << 10;
/// The largest request that a cluster accepts, and room for the fields around it.
const MAX_VALUE_BYTES: usize = 65 << 20;

/// A value as the file spells it. Its numbers and the order of its fields are unchanged.
#[derive(Debug)]
pub struct Record {
    /// The line on which it starts, counted from 1.
    pub line: usize,
    pub json: String,
}

#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A line is too long or not text. The message also names it.
    #[error("{message}")]
    Unreadable { line: usize, message: String },
    /// A value is not JSON. The message also names its line.
    #[error("{message}")]
    Invalid { line: usize, message: String },
}

/// Iterates over values, and must not be used after another error than [`ReadError::Invalid`]. Empty lines are skipped,
/// and a value may take several lines, as in the output of `jq`.
pub struct Reader<'a> {
    source: Box<dyn Read + 'a>,
    block_bytes: usize,
    has_ended: bool,
    /// The bytes after the last line end.
    undecoded: Vec<u8>,
    /// Complete lines, which are unread from `offset`.
    text: String,
    offset: usize,
    /// The line at `offset`.
    line: usize,
    /// The line on which the previous value ends.
    previous_line: usize,
    /// The indentation of an invalid value whose other lines are being skipped.
    invalid_indent: Option<usize>,
}

impl<'a> Reader<'a> {
    pub fn new(source: Box<dyn Read + 'a>) -> Self {
        Self {
            source,
            block_bytes: BLOCK_BYTES,
            has_ended: false,
            undecoded: Vec::new(),
            text: String::new(),
            offset: 0,
            line: 1,
            previous_line: 0,
            invalid_indent: None,
        }
    }

    fn next_record(&mut self) -> Result<Option<Record>, ReadError> {
        loop {
            let rest = &self.text[self.offset..];
            self.advance(rest.len() - rest.trim_ascii_start().len());
            let (rest, line) = (&self.text[self.offset..], self.line);
            if let Some(indent) = self.invalid_indent.filter(|_| !rest.is_empty()) {
                if self.indent() > indent || rest.starts_with(['}', ']']) {
                    self.skip_lines(1);
                    continue;
                }
                self.invalid_indent = None;
            }
            let mut values = serde_json::Deserializer::from_str(rest).into_iter::<IgnoredAny>();
            let (message, lines) = match values.next() {
                None if self.has_ended => return Ok(None),
                Some(_) if line == self.previous_line => (
                    format!(
                        "line {line} continues after its JSON value: write one value on each line, without commas between them"
                    ),
                    1,
                ),
                Some(Ok(_)) => {
                    let json = rest[..values.byte_offset()].to_owned();
                    self.advance(json.len());
                    self.previous_line = self.line;
                    return Ok(Some(Record { line, json }));
                }
                // The error in an unfinished line is found at the start of the next value.
                Some(Err(error)) if !error.is_eof() => (self.describe(&error), error.line().max(2) - 1),
                Some(Err(error)) if self.has_ended => (self.describe(&error), error.line()),
                _ => {
                    self.read_block()?;
                    continue;
                }
            };
            self.invalid_indent = Some(self.indent());
            self.skip_lines(lines);
            return Err(ReadError::Invalid { line, message });
        }
    }

    /// Returns the part of the current line before `offset`.
    fn line_start(&self) -> &str {
        self.text[..self.offset].rsplit('\n').next().unwrap_or_default()
    }

    fn indent(&self) -> usize {
        self.line_start()
            .bytes()
            .take_while(u8::is_ascii_whitespace)
            .count()
    }

    fn skip_lines(&mut self, count: usize) {
        let lines = self.text[self.offset..].split_inclusive('\n').take(count);
        let bytes = lines.map(str::len).sum();
        self.advance(bytes);
    }

    fn advance(&mut self, bytes: usize) {
        self.line += line_ends(&self.text[self.offset..][..bytes]);
        self.offset += bytes;
    }

    fn read_block(&mut self) -> Result<(), ReadError> {
        self.text.drain(..std::mem::take(&mut self.offset));
        let (pending, line) = (self.text.len() + self.undecoded.len(), self.line);
        if pending > MAX_VALUE_BYTES {
            let limit = MAX_VALUE_BYTES >> 20;
            let message = format!(
                "the value on line {line} is larger than {limit} MiB: write one request on each line"
            );
            return Err(ReadError::Unreadable { line, message });
        }
        // A long value is parsed again after each block. Doubling keeps the total time linear.
        let wanted = pending.min(MAX_VALUE_BYTES - pending).max(self.block_bytes);
        self.has_ended = (&mut self.source)
            .take(wanted as u64)
            .read_to_end(&mut self.undecoded)?
            < wanted;
        if line == 1
            && pending == 0
            && let Some(message) = other_format(&self.undecoded)
        {
            return Err(ReadError::Unreadable { line, message });
        }
        let end = match self.has_ended {
            true => self.undecoded.len(),
            false => text::end_of_lines(&self.undecoded),
        };
        let block = text::decode_block(&self.undecoded[..end], line + line_ends(&self.text));
        self.text += &block.map_err(|(line, message)| ReadError::Unreadable { line, message })?;
        self.undecoded.drain(..end);
        Ok(())
    }

    /// Describes an error in the value at `offset`, with its place in the file.
    fn describe(&self, error: &serde_json::Error) -> String {
        let value = &self.text[self.offset..];
        let indent = if error.line() == 1 {
            self.line_start().len()
        } else {
            0
        };
        let remedy = match explain(value.as_bytes(), error) {
            "" if self.line == 1 && value.starts_with(char::is_alphabetic) => {
                format!(": convert plain text with `jq -Rc '{{text: .}}'`, or {TABLE_ADVICE}")
            }
            remedy => remedy.into(),
        };
        format!(
            "the value that starts on line {} is not JSON: {} at line {} column {}{remedy}",
            self.line,
            error.to_string().split(" at line ").next().unwrap_or_default(),
            self.line + error.line() - 1,
            indent + error.column(),
        )
    }
}

impl Iterator for Reader<'_> {
    type Item = Result<Record, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_record().transpose()
    }
}

/// Returns the fields of an object as they are spelled, or `None` for other text.
pub fn fields(json: &str) -> Option<BTreeMap<String, &RawValue>> {
    serde_json::from_str(json).ok()
}

/// Removes line ends and indentation from valid JSON, which has line ends only between its tokens.
pub fn on_one_line(json: &str) -> String {
    match memchr::memchr2(b'\n', b'\r', json.as_bytes()) {
        Some(_) => json
            .lines()
            .flat_map(|line| line.trim_ascii().split('\r'))
            .collect(),
        None => json.to_owned(),
    }
}

/// Escapes the characters at which Python's `splitlines` would also split. JSON has them only in strings.
pub fn escape_line_separators(json: &mut String) {
    for (letter, escape) in [
        ("\u{85}", r"\u0085"),
        ("\u{2028}", r"\u2028"),
        ("\u{2029}", r"\u2029"),
    ] {
        if json.contains(letter) {
            *json = json.replace(letter, escape);
        }
    }
}

/// Returns an error if the first block of a file shows that it is not JSON lines.
fn other_format(start: &[u8]) -> Option<String> {
    if let Some(format) = Binary::of(start) {
        return Some(format.to_string());
    }
    let lines = text::decode_lossy(&start[..start.len().min(8192)]);
    // The last line may be a part of a value.
    formats::is_table(lines.rsplit_once('\n')?.0)
        .then(|| format!("the file looks like CSV or TSV, not JSON lines: {TABLE_ADVICE}"))
}

fn line_ends(text: &str) -> usize {
    memchr::memchr_iter(b'\n', text.as_bytes()).count()
}

/// Returns the fix for text that other programs take for JSON.
fn explain(text: &[u8], error: &serde_json::Error) -> &'static str {
    let line = text
        .split(|&byte| byte == b'\n')
        .nth(error.line().saturating_sub(1));
    match line
        .and_then(|line| line.get(error.column().saturating_sub(1)..))
        .unwrap_or_default()
    {
        _ if error.is_eof() => "",
        [b'#' | b'/', ..] => ": remove the comment",
        [b'`', ..] => ": remove the lines with ```",
        [b'\'', ..] => ": use double quotes",
        [b'}' | b']', ..] => ": look for a comma or a missing value before the bracket",
        rest if rest.starts_with(b"NaN") || rest.starts_with(b"Inf") => {
            ": replace NaN and Infinity by numbers or null"
        }
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(file: &[u8]) -> Result<Vec<Record>, ReadError> {
        Reader::new(Box::new(file)).collect()
    }

    #[test]
    fn indentation_is_removed_but_not_the_spaces_in_strings() {
        assert_eq!(on_one_line("[\r\n  \" a \",\n  1.0\r]\n"), "[\" a \",1.0]");
    }

    #[test]
    fn blocks_may_end_anywhere() {
        // In UTF-16, these letters contain the bytes of a line end.
        let value = "[\n\"上\u{a0a}Ā\u{a0a}😀\"]";
        let text = format!("\u{feff}{}", format!("{value}\r\n\r\n").repeat(20)) + "[\nNaN]";
        let files: [Vec<u8>; 5] = [
            text.clone().into(),
            text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            text.chars().map(u32::from).flat_map(u32::to_le_bytes).collect(),
            text.chars().map(u32::from).flat_map(u32::to_be_bytes).collect(),
        ];
        for (file, block_bytes) in files
            .iter()
            .flat_map(|file| (4..80).map(move |bytes| (file, bytes)))
        {
            let mut reader = Reader {
                block_bytes,
                ..Reader::new(Box::new(&file[..]))
            };
            for line in (1..60).step_by(3) {
                let record = reader.next().unwrap().unwrap();
                assert_eq!((record.line, &*record.json), (line, value));
            }
            let error = reader.next().unwrap().unwrap_err().to_string();
            assert!(
                error.contains("on line 61") && error.contains("line 62 column 1"),
                "{error}"
            );
        }
    }

    #[test]
    fn values_keep_their_spelling_and_lines_in_all_encodings() {
        let text = "\u{feff}{\"b\": 1.10, \"a\": \"é\u{2028}\"}\r\n\r\n [\r\n1]\r\n18446744073709551617";
        let utf16: Vec<_> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for file in [text.as_bytes(), &utf16] {
            let records = parse(file).unwrap();
            let found = Vec::from_iter(records.iter().map(|it| (it.line, &*it.json)));
            assert_eq!(
                found,
                [
                    (1, "{\"b\": 1.10, \"a\": \"é\u{2028}\"}"),
                    (3, "[\n1]"),
                    (5, "18446744073709551617")
                ]
            );
        }
    }

    #[test]
    fn each_invalid_value_is_one_error() {
        for (file, valid, invalid) in [
            ("a\nb\n1\n\nc", &[3][..], &[1, 2, 5][..]),
            (" a\n b\n 1", &[3], &[1, 2]),
            ("{\"a\": 1\n{}\n\"b\n{}\n[\n1", &[2, 4], &[1, 3, 5]),
            ("{\n \"a\": NaN,\n \"b\": [\n  1\n ]\n}\n{}\n a", &[7], &[1, 8]),
            ("1, 2, 3\n4", &[1, 2], &[1]),
        ] {
            for block_bytes in 4..50 {
                let reader = Reader {
                    block_bytes,
                    ..Reader::new(Box::new(file.as_bytes()))
                };
                let mut found = [Vec::new(), Vec::new()];
                for record in reader {
                    match record {
                        Err(ReadError::Invalid { line, .. }) => found[1].push(line),
                        record => found[0].push(record.unwrap().line),
                    }
                }
                assert_eq!(found, [valid, invalid], "{file:?}");
            }
        }
    }

    #[test]
    fn errors_name_the_line() {
        for (file, expected) in [
            (&b"{}\n{\"a\": 1\n{}"[..], "starts on line 2"),
            (b"{}\n{},\n{}", "line 2 continues"),
            (b"{}\n[NaN]", "line 2 column 2: replace NaN"),
            (b"// a\n{}", "remove the comment"),
            (b"{\"a\": 1,}", "look for a comma"),
            (b"\x1f\x8b\x08\0", "gunzip"),
            (b"PAR1\x15\x04\xff", "Parquet table: convert it with `duckdb"),
            (b"\x89PNG\r\n\x1a\n", "PNG image"),
            (b"id;text\r\n1;caf\xe9", "looks like CSV"),
            (b"\"id\",\"text\"\n1,a", "looks like CSV"),
            (b"text\na", "--from csv"),
            (b"1 2", "line 1 continues"),
            (b"{}\n\"a #caf\xe9\"", "line 2 has the byte 0xE9"),
        ] {
            let error = parse(file).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
