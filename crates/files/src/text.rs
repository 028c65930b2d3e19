//! Reads text as editors and shells save it.
//!
//! The text may be UTF-8, UTF-16 or UTF-32, with or without a byte order mark (BOM), and with any kind of line ends.
//! Comments may also be in a code page such as Windows-1252. Elsewhere, that is an error, because the same bytes are other
//! letters in other code pages.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use encoding_rs::{UTF_16BE, UTF_16LE, WINDOWS_1252};

/// Maximum size of a file. The largest ones, lock files with hashes, have a tenth of it.
pub const MAX_BYTES: usize = 4 << 20;

/// Replaces a comment from its first byte that is not UTF-8. Unicode reserves this character for such uses. A parser finds
/// it in a value if the `#` before it did not start a comment, for example in quotes.
pub const UNREADABLE: char = '\u{fdd0}';

const BOM: char = '\u{feff}';
/// Marks the end of a file in DOS. `copy a+b c` on Windows still appends it.
const END_OF_FILE: char = '\u{1a}';

/// Returns the text in a file, with `\n` as line ends and without a BOM.
///
/// # Errors
///
/// Returns an error if the file cannot be read, exceeds [`MAX_BYTES`] or is not text. The error contains neither the
/// path nor any text of the file, which may be secret.
pub fn read(path: &Path) -> io::Result<String> {
    decode(&read_bytes(path)?, CodePage::InComments).map_err(io::Error::other)
}

/// Like [`read`], but takes all bytes that are not UTF-8 for Windows-1252. For ignore files, in which Git permits any bytes.
pub fn read_with_guess(path: &Path) -> io::Result<String> {
    decode(&read_bytes(path)?, CodePage::Windows1252).map_err(io::Error::other)
}

/// Like [`read_with_guess`], but also accepts bytes that are not text. For PEM files, which may contain anything around their blocks.
pub fn read_lossy(path: &Path) -> io::Result<String> {
    Ok(decode_lossy(&read_bytes(path)?))
}

/// Like [`read`], for some lines of a format without comments. They must start with an ASCII character or a BOM, which
/// shows their encoding. An error is the number of a line, and a message.
pub(crate) fn decode_block(bytes: &[u8], first_line: usize) -> Result<String, (usize, String)> {
    decode(bytes, CodePage::Rejected).map_err(|mut error| {
        let (DecodeError::CodePage { line, .. } | DecodeError::Mixed { line }) = &mut error;
        *line += first_line - 1;
        (*line, error.to_string())
    })
}

/// Returns the length of the complete lines at the start of `bytes`, for [`decode_block`].
pub(crate) fn end_of_lines(bytes: &[u8]) -> usize {
    let (start, line_end): (_, &[u8]) = match bytes {
        [0xFF, 0xFE, 0, 0, ..] | [1..=0x7F, 0, 0, 0, ..] => (0, b"\n\0\0\0"),
        [0, 0, ..] => (0, b"\0\0\0\n"),
        [0xFE, 0xFF, ..] | [0, ..] => (0, b"\0\n"),
        _ if bytes.contains(&0) => (appended_utf16_start(bytes), b"\n\0"),
        _ => (0, b"\n"),
    };
    let last = bytes[start..]
        .chunks_exact(line_end.len())
        .rposition(|unit| unit == line_end);
    last.map_or(0, |unit| start + (unit + 1) * line_end.len())
}

/// Like [`read_lossy`], for bytes in memory.
pub fn decode_lossy(bytes: &[u8]) -> String {
    normalize(&to_unicode(bytes, CodePage::Windows1252).0)
}

/// Returns whether text that starts with an ASCII character has a BOM, or is UTF-16 or UTF-32.
pub fn needs_decoding(bytes: &[u8]) -> bool {
    matches!(bytes, [0 | 0xEF | 0xFE | 0xFF, ..] | [_, 0, ..])
}

/// Treatment of bytes that are not UTF-8.
#[derive(Clone, Copy)]
enum CodePage {
    Rejected,
    InComments,
    Windows1252,
}

/// Reason why bytes are not text. Lines are counted from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum DecodeError {
    #[error(
        "line {line} has the byte {byte:#04X}, which is not UTF-8 but an encoding such as Windows-1252: save the file as UTF-8"
    )]
    CodePage { line: usize, byte: u8 },
    #[error(
        "line {line} is not text, or has another encoding than the lines before it: save the file as UTF-8"
    )]
    Mixed { line: usize },
}

fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    // The size in the metadata is not enough, because pipes have none.
    let mut file = File::open(path)?.take(MAX_BYTES as u64 + 1);
    if file.read_to_end(&mut bytes)? > MAX_BYTES {
        let problem = format!("the file is larger than the limit of {} MiB", MAX_BYTES >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, problem));
    }
    Ok(bytes)
}

fn decode(bytes: &[u8], code_page: CodePage) -> Result<String, DecodeError> {
    let (text, error) = to_unicode(bytes, code_page);
    if let Some(error) = error {
        return Err(error);
    }
    let text = normalize(&text);
    match text.find('\0') {
        Some(at) => Err(DecodeError::Mixed {
            line: last_line(&text[..at]),
        }),
        None => Ok(text),
    }
}

/// Returns the text, and the first error if there is one. Invalid parts of UTF-16 and UTF-32 become null characters.
fn to_unicode(bytes: &[u8], code_page: CodePage) -> (String, Option<DecodeError>) {
    match bytes {
        [0xFF, 0xFE, 0, 0, ..] | [1..=0x7F, 0, 0, 0, ..] => (from_utf32(bytes, u32::from_le_bytes), None),
        [0, 0, ..] => (from_utf32(bytes, u32::from_be_bytes), None),
        [0xFE, 0xFF, ..] | [0, ..] => (from_utf16(bytes, UTF_16BE), None),
        [0xFF, 0xFE, ..] => {
            let (utf16, appended) = bytes.split_at(appended_ascii_start(bytes));
            let text = from_utf16(utf16, UTF_16LE) + &String::from_utf8_lossy(appended);
            (text, None)
        }
        _ => {
            let (utf8, appended) = bytes.split_at(appended_utf16_start(bytes));
            let (text, error) = from_utf8(utf8, code_page);
            (text + &from_utf16(appended, UTF_16LE), error)
        }
    }
}

/// Returns where UTF-16 starts in a file of UTF-8, or its length. `>>` in Windows PowerShell appends UTF-16 to any file.
fn appended_utf16_start(bytes: &[u8]) -> usize {
    let Some(null) = bytes.iter().position(|&byte| byte == 0) else {
        return bytes.len();
    };
    // The null is the upper half of the first character.
    let before = &bytes[..null.saturating_sub(1)];
    before.strip_suffix(&[0xFF, 0xFE]).unwrap_or(before).len()
}

/// Returns where lines of ASCII start in a file of UTF-16, or its length. Other shells append UTF-8 to any file, and
/// pairs of its bytes would be valid Chinese characters.
fn appended_ascii_start(bytes: &[u8]) -> usize {
    let start = bytes
        .iter()
        .rposition(|&byte| byte == 0)
        .map_or(2, |null| null + 1);
    let rest = &bytes[start..];
    let is_appended = start % 2 == 0 && rest.ends_with(b"\n") && std::str::from_utf8(rest).is_ok();
    if is_appended { start } else { bytes.len() }
}

fn from_utf8(bytes: &[u8], code_page: CodePage) -> (String, Option<DecodeError>) {
    let mut text = String::with_capacity(bytes.len());
    for line in bytes.split_inclusive(|byte| matches!(byte, b'\n' | b'\r')) {
        let valid = line.utf8_chunks().next().map_or("", |chunk| chunk.valid());
        text += valid;
        let is_comment = || {
            valid.trim_start_matches(BOM).starts_with('#') || valid.contains(" #") || valid.contains("\t#")
        };
        match (&line[valid.len()..], code_page) {
            ([], _) => {}
            (rest, CodePage::Windows1252) => text += &WINDOWS_1252.decode_without_bom_handling(rest).0,
            ([.., last], CodePage::InComments) if is_comment() => {
                text.push(UNREADABLE);
                text.extend(matches!(last, b'\n' | b'\r').then_some(char::from(*last)));
            }
            (&[byte, ..], CodePage::Rejected | CodePage::InComments) => {
                let line = last_line(&text);
                return (text, Some(DecodeError::CodePage { line, byte }));
            }
        }
    }
    (text, None)
}

fn from_utf16(bytes: &[u8], encoding: &'static encoding_rs::Encoding) -> String {
    match encoding.decode_without_bom_handling(bytes) {
        (text, false) => text.into_owned(),
        (text, true) => text.replace(char::REPLACEMENT_CHARACTER, "\0"),
    }
}

fn from_utf32(bytes: &[u8], to_number: fn([u8; 4]) -> u32) -> String {
    let to_char = |unit: &[u8]| char::from_u32(to_number(unit.try_into().ok()?));
    bytes
        .chunks(4)
        .map(|unit| to_char(unit).unwrap_or('\0'))
        .collect()
}

/// Converts line ends, and removes BOMs. Files that were concatenated have a BOM at the start of a later line.
fn normalize(text: &str) -> String {
    // Other files may contain a single CR on purpose: the usual `.gitignore` for macOS does.
    let text = match text.contains('\n') {
        true => text.replace("\r\n", "\n"),
        false => text.replace('\r', "\n"),
    };
    let lines = text.trim_end_matches(END_OF_FILE).split_inclusive('\n');
    lines.map(|line| line.trim_start_matches(BOM)).collect()
}

/// Returns the number of the line at the end of `text`.
fn last_line(text: &str) -> usize {
    text.matches('\n').count() + 1
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn decode(bytes: &[u8]) -> Result<String, DecodeError> {
        super::decode(bytes, CodePage::InComments)
    }

    fn utf16(text: &str) -> Vec<u8> {
        text.encode_utf16().flat_map(u16::to_le_bytes).collect()
    }

    fn encode(text: &str, encoding: &str) -> Vec<u8> {
        let numbers = text.chars().map(u32::from);
        match encoding {
            "utf-16le" => utf16(text),
            "utf-16be" => text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            "utf-32le" => numbers.flat_map(u32::to_le_bytes).collect(),
            "utf-32be" => numbers.flat_map(u32::to_be_bytes).collect(),
            _ => text.into(),
        }
    }

    #[test]
    fn files_of_several_programs_are_read() {
        for (bytes, expected) in [
            (utf16("\u{feff}a\r\n上传"), "a\n上传"),
            (
                [b"numpy\n".to_vec(), utf16("pillow\r\n")].concat(),
                "numpy\npillow\n",
            ),
            (
                [b"a\n".to_vec(), utf16("\u{feff}*.log\r\n")].concat(),
                "a\n*.log\n",
            ),
            (
                [utf16("\u{feff}numpy\r\n"), b"torch\n".to_vec()].concat(),
                "numpy\ntorch\n",
            ),
            (
                [utf16("\u{feff}numpy\r\n"), b"six2\n".to_vec()].concat(),
                "numpy\nsix2\n",
            ),
            ("\u{feff}a\n\u{feff}b\n\u{1a}".into(), "a\nb\n"),
            (
                b"# caf\xE9 \x80\na  # \x93b\x94\n".to_vec(),
                "# caf\u{fdd0}\na  # \u{fdd0}\n",
            ),
            (b"Icon[\r]\r\n".to_vec(), "Icon[\r]\n"),
            (utf16("\u{feff}# 模型"), "# 模型"),
            (utf16("\u{feff}"), ""),
            (Vec::new(), ""),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(expected), "{bytes:02x?}");
        }
    }

    #[test]
    fn ambiguous_bytes_are_an_error_with_their_line() {
        let code_page = DecodeError::CodePage { line: 2, byte: 0xE9 };
        assert_eq!(decode(b"a\r\nname: caf\xE9 # b\n"), Err(code_page));
        assert_eq!(decode_lossy(b"caf\xE9"), "café");
        let three_parts = [utf16("\u{feff}a\n"), b"bc\n".to_vec(), utf16("d\n")].concat();
        assert_eq!(decode(&three_parts), Err(DecodeError::Mixed { line: 2 }));
        assert!(decode(b"\x7fELF\x02\x01\x01\0\0\0\0\0").is_err());
    }

    #[test]
    fn an_endless_file_is_rejected() {
        let error = read(Path::new("/dev/zero")).unwrap_err();
        assert_eq!(error.to_string(), "the file is larger than the limit of 4 MiB");
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn text_is_the_same_in_every_encoding(
            text in "[a-z#]{2}[ -~é€模😀\n]{0,60}\n",
            encoding in select(&["utf-8", "utf-16le", "utf-16be", "utf-32le", "utf-32be"][..]),
            bom in select(&["", "\u{feff}"][..]),
            line_end in select(&["\n", "\r\n", "\r"][..]),
        ) {
            let bytes = encode(&format!("{bom}{}", text.replace('\n', line_end)), encoding);
            prop_assert_eq!(needs_decoding(&bytes), encoding != "utf-8" || !bom.is_empty());
            prop_assert_eq!(decode(&bytes), Ok(text));
        }

        #[test]
        fn any_bytes_are_text_or_an_error(
            bytes in prop::collection::vec(select(&b"\0\xFF\xFE\xD8\xEF\n\r# a"[..]), 0..12),
        ) {
            if let Ok(text) = super::decode(&bytes, CodePage::Windows1252) {
                prop_assert!(!text.contains('\0'));
                prop_assert_eq!(text, decode_lossy(&bytes));
            }
        }
    }
}
