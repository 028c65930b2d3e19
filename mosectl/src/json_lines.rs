//! Splits a file of JSON lines into its values. Pure.

use anyhow::bail;
use bytes::Bytes;
use serde::de::IgnoredAny;

/// A value as the file spells it, in UTF-8. Its numbers and the order of its fields are unchanged.
#[derive(Debug)]
pub(crate) struct Record {
    /// The line on which it starts, counted from 1.
    pub(crate) line: usize,
    pub(crate) json: Bytes,
}

/// Returns up to `limit` values. Empty lines are skipped, and a value may take several lines, as in the output of `jq`.
pub(crate) fn parse(file: &[u8], limit: usize) -> anyhow::Result<Vec<Record>> {
    let text = Bytes::from(mosec_files::text::decode_data(file)?);
    let line_breaks = |bytes: &[u8]| bytes.iter().filter(|&&byte| byte == b'\n').count();
    let mut values = serde_json::Deserializer::from_slice(&text).into_iter::<IgnoredAny>();
    let (mut records, mut line, mut end) = (Vec::new(), 1, 0);
    while records.len() < limit
        && let Some(value) = values.next()
    {
        let start = text.len() - text[end..].trim_ascii_start().len();
        let skipped = line_breaks(&text[end..start]);
        line += skipped;
        if skipped == 0 && !records.is_empty() {
            bail!(
                "line {line} continues after its JSON value: write one value on each line, without commas between them"
            );
        }
        if let Err(error) = value {
            bail!(
                "the value that starts on line {line} is not JSON: {error}{}",
                explain(&text, &error)
            );
        }
        end = values.byte_offset();
        let json = text.slice(start..end);
        records.push(Record { line, json });
        line += line_breaks(&text[start..end]);
    }
    Ok(records)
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

    #[test]
    fn values_keep_their_spelling_and_lines_in_all_encodings() {
        let text = "\u{feff}{\"b\": 1.10, \"a\": \"é\u{2028}\"}\r\n\r\n [\r\n1]\r\n18446744073709551617";
        let utf16: Vec<_> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for file in [text.as_bytes(), &utf16] {
            let records = parse(file, 9).unwrap();
            let found = Vec::from_iter(
                records
                    .iter()
                    .map(|it| (it.line, str::from_utf8(&it.json).unwrap())),
            );
            assert_eq!(
                found,
                [
                    (1, "{\"b\": 1.10, \"a\": \"é\u{2028}\"}"),
                    (3, "[\n1]"),
                    (5, "18446744073709551617")
                ]
            );
            assert_eq!(parse(file, 2).unwrap().len(), 2);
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
            (b"1 2", "line 1 continues"),
            (b"{}\n\"a #caf\xe9\"", "line 2 has the byte 0xE9"),
        ] {
            let error = parse(file, 9).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
