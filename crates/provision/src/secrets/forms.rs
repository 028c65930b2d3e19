//! Lists the forms in which a secret usually appears in output by accident. Pure.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use serde_json::Value;

/// Shorter texts are not masked. Lines such as `{` would make logs unreadable, and their masks would reveal them.
pub(super) const MIN_BYTES: usize = 6;
/// Longer texts are masked in fewer forms, because the mask needs memory for each byte of each form.
const MAX_BYTES_FOR_ALL_FORMS: usize = 2048;
/// Minimum length of a user name in a URL that counts as a token, although the URL has a password too.
const MIN_TOKEN_BYTES: usize = 16;
/// Length of the lines that the program `base64` and `base64.encodebytes` write.
const BASE64_LINE_BYTES: usize = 76;
/// Parts of the names that precede a credential in a file or a query, as in `password x` or `access_token=x`.
const LABELS: [&str; 8] = ["pass", "pwd", "secret", "token", "key", "sig", "bearer", "basic"];
/// Characters that `urllib.parse.quote` escapes with `safe=""`.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
const RESERVED_IN_PATHS: &AsciiSet = &RESERVED.remove(b'/');

/// Returns all texts to mask for a value.
pub(super) fn forms_of(value: &[u8]) -> BTreeSet<Vec<u8>> {
    let mut parts = BTreeSet::new();
    add_parts(value, &mut parts);
    if let Ok(json) = serde_json::from_slice(value) {
        add_fields(&json, false, &mut parts);
    }
    let is_long_enough = |text: &Vec<u8>| text.len() >= MIN_BYTES;
    let parts = parts.into_iter().filter(is_long_enough);
    parts.flat_map(encodings).filter(is_long_enough).collect()
}

/// Adds a value, its lines and the credentials in them, because programs print these separately.
fn add_parts(value: &[u8], parts: &mut BTreeSet<Vec<u8>>) {
    let is_large_binary = value.len() > MAX_BYTES_FOR_ALL_FORMS && str::from_utf8(value).is_err();
    let lines = value.split(|byte| !is_large_binary && matches!(byte, b'\n' | b'\r'));
    parts.extend(lines.chain([value]).map(|part| part.trim_ascii().to_vec()));
    let text = String::from_utf8_lossy(value);
    for credential in url_credentials(&text).chain(text.lines().flat_map(labelled_words)) {
        parts.extend([credential.into(), percent_decode_str(credential).collect()]);
    }
}

/// Adds the strings of a JSON document whose keys suggest a credential.
fn add_fields(json: &Value, is_credential: bool, parts: &mut BTreeSet<Vec<u8>>) {
    match json {
        Value::String(text) if is_credential => add_parts(text.as_bytes(), parts),
        Value::Array(items) => {
            for item in items {
                add_fields(item, is_credential, parts);
            }
        }
        Value::Object(fields) => {
            for (key, field) in fields {
                add_fields(field, is_label(key) || key == "auth", parts);
            }
        }
        _ => {}
    }
}

/// Returns the passwords of the URLs in a text, and the user names that are tokens.
fn url_credentials(text: &str) -> impl Iterator<Item = &str> {
    let urls = text.split("://").skip(1);
    let credentials = urls.filter_map(|url| url.split_whitespace().next()?.rsplit_once('@'));
    credentials.flat_map(|(credentials, _)| {
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        let is_token = password.is_empty() || user.len() >= MIN_TOKEN_BYTES;
        [password, if is_token { user } else { "" }]
    })
}

/// Returns the words of a line that follow a label.
fn labelled_words(line: &str) -> impl Iterator<Item = &str> {
    let words = line.split(|c: char| c.is_whitespace() || "=:&?;,\"'".contains(c));
    let words = words.filter(|word| !word.is_empty());
    let pairs = words.clone().zip(words.skip(1));
    pairs.filter_map(|(label, word)| is_label(label).then_some(word))
}

fn is_label(word: &str) -> bool {
    let word = word.to_ascii_lowercase();
    LABELS.iter().any(|label| word.contains(label))
}

fn encodings(part: Vec<u8>) -> Vec<Vec<u8>> {
    if part.len() > MAX_BYTES_FOR_ALL_FORMS {
        let in_json = str::from_utf8(&part).map(json_forms).into_iter().flatten();
        let texts: Vec<_> = base64_forms(&part).into_iter().chain(in_json).collect();
        return texts.into_iter().map(String::into_bytes).chain([part]).collect();
    }
    let in_url = percent_encode(&part, RESERVED).to_string();
    let mut texts = vec![
        in_url.replace("%20", "+"),
        in_url,
        percent_encode(&part, RESERVED_IN_PATHS).to_string(),
        hex::encode(&part),
        hex::encode_upper(&part),
    ];
    texts.extend(base64_forms(&part));
    let text = String::from_utf8_lossy(&part);
    // Workers log JSON, which escapes the escapes in a message again.
    for escaped in python_forms(&part).into_iter().chain(json_forms(&text)) {
        texts.extend(json_forms(&escaped));
        texts.push(escaped);
    }
    texts.into_iter().map(String::into_bytes).chain([part]).collect()
}

/// Returns the characters that depend only on `part`, for each of its three possible positions in the encoded data.
fn base64_forms(part: &[u8]) -> Vec<String> {
    let mut forms = Vec::new();
    for alphabet in [STANDARD_NO_PAD, URL_SAFE_NO_PAD] {
        for offset in 0..3_usize {
            let text = alphabet.encode([&[0; 2][..offset], part].concat());
            forms.push(text[(offset * 8).div_ceil(6)..(offset + part.len()) * 8 / 6].to_owned());
        }
    }
    let lines = forms[0].as_bytes().chunks(BASE64_LINE_BYTES);
    let lines: Vec<_> = lines.map(|line| String::from_utf8_lossy(line).into()).collect();
    [forms, lines].concat()
}

/// Returns the content of a JSON string, without and with escapes for characters beyond ASCII.
fn json_forms(text: &str) -> [String; 2] {
    let quoted = Value::from(text).to_string();
    let plain = &quoted[1..quoted.len() - 1];
    let mut ascii = String::new();
    for unit in plain.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte) if byte.is_ascii() => ascii.push(byte.into()),
            // Writing to a string cannot fail.
            _ => drop(write!(ascii, "\\u{unit:04x}")),
        }
    }
    [plain.to_owned(), ascii]
}

/// Returns the content of `repr` for `bytes` and `str`. Python escapes `'` only if the whole text also contains `"`.
fn python_forms(part: &[u8]) -> [String; 4] {
    let escape = |byte: u8| match byte {
        b'"' | b'\'' => char::from(byte).to_string(),
        _ => byte.escape_ascii().to_string(),
    };
    let bytes: String = part.iter().copied().map(escape).collect();
    let escape_ascii = |c: char| match u8::try_from(c) {
        Ok(byte) if byte.is_ascii() => escape(byte),
        _ => c.to_string(),
    };
    let text: String = String::from_utf8_lossy(part).chars().map(escape_ascii).collect();
    [bytes.replace('\'', "\\'"), text.replace('\'', "\\'"), bytes, text]
}
