//! Parses the keys of a server without a control plane. Pure.

use mosec_tls::hash_api_key;
use mosec_types::key::MAX_KEYS;
use mosec_types::units::parse_number;
use mosec_types::{ApiKey, KeyHash, KeyName, Rate};

/// Minimum length of a key. Attempts are not limited, so a short key could be guessed.
const MIN_KEY_BYTES: usize = 16;

/// Error in a list of keys. It never contains a key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyListError {
    #[error("expected 1 to {MAX_KEYS} keys, found {0}")]
    Count(usize),
    #[error("key {number} in line {line}: {problem}")]
    Entry {
        number: usize,
        line: usize,
        problem: String,
    },
}

/// Parses entries of the form `KEY [name=NAME] [rate=RATE] [parallel=N] [tokens=RATE] [jobs_of=KEY]`, separated by commas or line breaks.
/// `sha256:HASH` may replace `KEY`. `#` starts a comment, at the start of a line or after an entry.
///
/// # Errors
///
/// Returns an error if an entry is invalid, or if there is none.
pub fn parse_key_list(text: &str) -> Result<Vec<ApiKey>, KeyListError> {
    let lines = (1..).zip(text.lines());
    let entries: Vec<_> = lines
        .flat_map(|(line, text)| without_comment(text).split(',').map(move |entry| (line, entry)))
        .filter(|(_, entry)| !entry.trim().is_empty())
        .collect();
    if !(1..=MAX_KEYS).contains(&entries.len()) {
        return Err(KeyListError::Count(entries.len()));
    }
    let mut keys: Vec<ApiKey> = Vec::new();
    for (number, (line, entry)) in (1..).zip(entries) {
        let invalid = |problem| KeyListError::Entry {
            number,
            line,
            problem,
        };
        let key = parse_entry(entry, number).map_err(invalid)?;
        let is_same = |other: &ApiKey| other.name == key.name || other.hash == key.hash;
        if let Some(index) = keys.iter().position(is_same) {
            let other = index + 1;
            return Err(invalid(format!(
                "it has the same name or text as key {other}: change one of them"
            )));
        }
        keys.push(key);
    }
    Ok(keys)
}

fn without_comment(line: &str) -> &str {
    // A key may contain `#`, and may start with it after a comma.
    let is_comment = |&(at, _): &(usize, &str)| {
        let before = line[..at].trim_end();
        before.is_empty() || (before.len() < at && !before.ends_with(','))
    };
    line.match_indices('#')
        .find(is_comment)
        .map_or(line, |(at, _)| &line[..at])
}

fn parse_hash(secret: &str, expected: &str) -> Result<KeyHash, String> {
    match secret.strip_prefix("sha256:") {
        Some(digits) => Ok(KeyHash::try_from(digits.to_ascii_lowercase())?),
        None if secret.len() >= MIN_KEY_BYTES && secret.is_ascii() => Ok(hash_api_key(secret.as_bytes())),
        None => Err(format!(
            "expected a key of at least {MIN_KEY_BYTES} ASCII characters {expected}"
        )),
    }
}

fn parse_entry(entry: &str, number: usize) -> Result<ApiKey, String> {
    let mut words = entry.split_whitespace();
    let secret = words.next().unwrap_or_default();
    let hash = parse_hash(
        secret,
        "as the first word: create one with `openssl rand -hex 32`",
    )?;
    let parse_name = |text: &str| KeyName::new(text).map_err(|error| error.to_string());
    let mut key = ApiKey::new(parse_name(&format!("key-{number}"))?, hash);
    for word in words {
        match word.split_once('=') {
            Some(("name", name)) => key.name = parse_name(name)?,
            Some(("rate", rate)) => key.rate = Some(rate.parse()?),
            Some(("parallel", count)) => {
                let invalid = |_| format!("expected a number above zero for parallel, found {count:?}");
                key.parallel = Some(parse_number(count).map_err(invalid)?);
            }
            Some(("tokens", rate)) => key.tokens = Some(Rate::parse_tokens(rate)?),
            Some(("jobs_of", old)) => {
                key.jobs_of = Some(parse_hash(
                    old,
                    "for jobs_of: use the earlier key itself, or sha256:HASH",
                )?);
            }
            _ => {
                return Err(
                    "expected only name=NAME, rate=RATE, parallel=N, tokens=RATE and jobs_of=KEY after the key".into(),
                );
            }
        }
    }
    Ok(key)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECRET: &str = "0123456789abcdef";
    /// From `printf abc | sha256sum`.
    const HASH_OF_ABC: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

    #[test]
    fn keys_have_optional_names_and_limits() {
        let text = format!(
            "# a, b\n\n{SECRET} name=app rate=10/s parallel=2 tokens=900/min\r\n{SECRET}==, sha256:{HASH_OF_ABC}\n"
        );
        let keys = parse_key_list(&text).unwrap();
        let described: Vec<_> = keys.iter().map(ToString::to_string).collect();
        assert_eq!(
            described,
            [
                "key app (rate: 10/s, parallel: 2, tokens: 900/min)",
                "key key-2",
                "key key-3"
            ]
        );
        assert_eq!(keys[0].hash, hash_api_key(SECRET.as_bytes()));
        assert_eq!(keys[2].hash, hash_api_key(b"abc"));
    }

    #[test]
    fn a_successor_names_the_earlier_key_or_its_hash() {
        let text = format!("{SECRET}1 jobs_of={SECRET}=\n{SECRET}2 jobs_of=sha256:{HASH_OF_ABC}");
        let owners = Vec::from_iter(parse_key_list(&text).unwrap().iter().map(ApiKey::job_owner));
        assert_eq!(
            owners,
            [
                hash_api_key(format!("{SECRET}=").as_bytes()),
                hash_api_key(b"abc")
            ]
        );
    }

    #[test]
    fn errors_have_a_position_but_no_key() {
        for (text, expected) in [
            ("# none\n", "expected 1 to 1000 keys, found 0"),
            ("\napp KEY", "key 1 in line 2: expected a key of at least 16"),
            ("KEY KEY", "key 1 in line 1: expected only name=NAME"),
            (
                "KEY,KEY",
                "key 2 in line 1: it has the same name or text as key 1",
            ),
            ("KEY name=a\nKEY2 name=a", "key 2 in line 2: it has the same name"),
            ("KEY pipelines=a", "key 1 in line 1: expected only name=NAME"),
            (
                "KEY jobs_of=app",
                "key 1 in line 1: expected a key of at least 16",
            ),
            ("KEY rate=10", "key 1 in line 1: expected a rate above zero"),
            ("KEY parallel=0", "key 1 in line 1: expected a number above zero"),
            (
                "KEY tokens=9/month",
                "key 1 in line 1: expected 1 to 4294967295 tokens",
            ),
            ("sha256:KEY", "key 1 in line 1: expected a SHA-256 hash"),
        ] {
            let error = parse_key_list(&text.replace("KEY", SECRET))
                .unwrap_err()
                .to_string();
            assert!(error.starts_with(expected) && !error.contains(SECRET), "{error}");
        }
    }

    proptest! {
        #[test]
        fn no_text_causes_a_panic_or_an_empty_list(text in "(\\PC|\n| name=| rate=| parallel=| tokens=|sha256:|[a-f]{16}){0,20}") {
            prop_assert_ne!(parse_key_list(&text), Ok(Vec::new()));
        }
    }

    #[test]
    fn comments_and_other_spellings_give_the_same_keys() {
        let hash = String::from(hash_api_key(b"#123456789abcdef"));
        let plain = parse_key_list("0123456789#bcdef rate=600/min, #123456789abcdef").unwrap();
        let text = format!(
            "0123456789#bcdef rate=600/minute  # a, b\n # c\nsha256:{}",
            hash.to_uppercase()
        );
        assert_eq!(parse_key_list(&text).unwrap(), plain);
    }
}
