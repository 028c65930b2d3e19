//! Reads the value of a secret, and removes what shells and editors add to text.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal as _, Read};
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

use anyhow::Context as _;
use mosec_api::MAX_SECRET_BYTES;
use mosec_cli::failure::{Failure, Result};
use mosec_cli::options::stdio::is_stdio;
use mosec_cli::terminal::print_to_stderr;
use mosec_files::text;
use mosec_types::SecretName;
use mosec_types::secret::SecretValue;
use mosec_types::text::invisible;

use super::prompt;

/// More than the longest value takes in UTF-32 with CRLF.
const MAX_INPUT_BYTES: usize = 9 * MAX_SECRET_BYTES;

/// The source of a value.
#[derive(Debug, clap::Args)]
pub(super) struct Source {
    /// Read the value from this file instead of standard input.
    #[arg(
        long,
        value_name = "FILE",
        allow_hyphen_values = true,
        conflicts_with = "from_env"
    )]
    from_file: Option<PathBuf>,
    /// Read the value from the environment variable with this name.
    #[arg(long, value_name = "VARIABLE", allow_hyphen_values = true)]
    from_env: Option<OsString>,
    /// Store the exact bytes. By default, text becomes UTF-8 with LF, and a single line loses its line end.
    #[arg(long)]
    raw: bool,
    /// Do not change the value: only change the pipelines, or continue with --rollout.
    #[arg(long, conflicts_with_all = ["from_file", "from_env", "raw"])]
    keep_value: bool,
}

impl Source {
    /// Returns the value, or `None` for `--keep-value`. Blocks.
    pub(super) fn read(&self, name: &SecretName) -> Result<Option<SecretValue>> {
        if self.keep_value {
            return Ok(None);
        }
        let mut bytes = self.read_bytes(name)?;
        if !self.raw && bytes.len() < MAX_INPUT_BYTES {
            match clean_text(&bytes) {
                Some(text) => {
                    if let Some(extra) = find_extra(&text) {
                        print_to_stderr(&format!("warning: the value {extra}, which is stored too\n"));
                    }
                    bytes = text.into();
                }
                None => print_to_stderr("the value is not UTF-8 text, so its exact bytes are stored\n"),
            }
        }
        match bytes.len() {
            0 => Err(Failure::usage("the value is empty, so nothing was changed")
                .hint("with `docker-compose run` or `docker run`, standard input needs -T or -i")),
            1..=MAX_SECRET_BYTES => Ok(Some(SecretValue::new(bytes))),
            _ => Err(Failure::usage(format!(
                "the value is larger than the limit of {} KiB",
                MAX_SECRET_BYTES >> 10
            ))
            .hint("keep large data elsewhere, and only its password or key in a secret")),
        }
    }

    fn read_bytes(&self, name: &SecretName) -> Result<Vec<u8>> {
        if let Some(variable) = &self.from_env {
            let value = std::env::var_os(variable).map(OsString::into_vec);
            let problem = "--from-env: no variable with this name is exported";
            return value.ok_or_else(|| {
                Failure::usage(problem).hint("write its name without `$`, as in --from-env HF_TOKEN")
            });
        }
        match self.from_file.as_ref().filter(|path| !is_stdio(path)) {
            Some(path) => Ok(File::open(path)
                .and_then(read_limited)
                .context("cannot read the file of --from-file")?),
            None if io::stdin().is_terminal() => prompt::read_hidden(&format!("value of secret {name}: ")),
            None => Ok(read_limited(io::stdin()).context("cannot read standard input")?),
        }
    }
}

fn read_limited(input: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(MAX_INPUT_BYTES as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns text without a byte order mark and with LF as line ends, or `None` for other bytes.
///
/// A single line loses its line end and the blank lines around it, which a token must not have. Several lines keep them,
/// because OpenSSH needs the line end in keys.
fn clean_text(bytes: &[u8]) -> Option<String> {
    let text = text::decode_lossy(bytes);
    // Random bytes can be valid UTF-16, but not with mostly ASCII characters.
    let ascii_count = text.chars().filter(char::is_ascii).count();
    let is_wide = bytes.contains(&0) && text::needs_decoding(bytes) && ascii_count * 2 > text.chars().count();
    let has_controls = text.contains(|letter: char| letter.is_control() && !matches!(letter, '\n' | '\t'));
    if has_controls || !(is_wide || str::from_utf8(bytes).is_ok()) {
        return None;
    }
    let mut lines = text.lines().filter(|line| !line.trim().is_empty());
    Some(match (lines.next(), lines.next()) {
        (None, _) => text.trim_end_matches('\n').to_owned(),
        (Some(line), None) => line.to_owned(),
        _ => text,
    })
}

/// Describes characters that are probably no part of a token or password.
fn find_extra(text: &str) -> Option<&'static str> {
    const QUOTES: [char; 6] = ['"', '\'', '“', '”', '‘', '’'];
    let is_variable =
        |name: &str| name.contains('_') && name.chars().all(|c| c.is_ascii_uppercase() || c == '_');
    if text.trim().contains('\n') {
        let content: Vec<_> = text
            .lines()
            .filter(|line| !line.trim().is_empty() && !line.starts_with('#'))
            .collect();
        matches!(content[..], [line] if !line.contains(' ')).then_some("has a comment")
    } else if text.trim() != text {
        Some("starts or ends with a space")
    } else if invisible::find(text).is_some() {
        Some("has an invisible character")
    } else if text.starts_with(QUOTES) && text.ends_with(QUOTES) {
        Some("has a quote at each end")
    } else {
        let (name, _) = text
            .trim_start_matches("export ")
            .trim_end_matches('=')
            .split_once('=')?;
        is_variable(name).then_some("starts with the name of a variable")
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// Returns `text` as shells and editors save it.
    fn saved_forms(text: &str) -> Vec<Vec<u8>> {
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16 = |to_bytes: fn(u16) -> [u8; 2]| windows.encode_utf16().flat_map(to_bytes).collect();
        vec![
            text.into(),
            windows.clone().into(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ]
    }

    #[test]
    fn only_a_single_line_loses_its_line_end() {
        for (text, expected) in [
            ("hf_abc", "hf_abc"),
            ("hf_abc\n  \n", "hf_abc"),
            ("\n\t\nhf_abc\n", "hf_abc"),
            ("hf_abc\n\n", "hf_abc"),
            (" pässword # $x \n", " pässword # $x "),
            ("BEGIN\nabc\nEND\n", "BEGIN\nabc\nEND\n"),
            ("{\n\t}", "{\n\t}"),
        ] {
            for bytes in saved_forms(text) {
                assert_eq!(clean_text(&bytes).as_deref(), Some(expected), "{bytes:?}");
            }
        }
        assert_eq!(clean_text(b"p\xe4ssword\n"), None);
    }

    #[test]
    fn characters_around_a_token_are_noticed() {
        for text in [
            "abc ",
            "abc\u{200b}",
            "\"abc\"",
            "export HF_TOKEN=abc",
            "# mine\nabc\n",
        ] {
            assert!(find_extra(text).is_some(), "{text}");
        }
        for text in [
            "abc",
            "#abc",
            "A_B==",
            "host=a user=b",
            "it's",
            "BEGIN\nabc\nEND\n",
        ] {
            assert_eq!(find_extra(text), None, "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn binary_keys_are_not_text_even_if_they_start_like_it(
            start in prop::sample::select(vec![&b"\xff\xfe"[..], b"\xfe\xff", b"\xef\xbb\xbf", b"a\0", b"\0", b""]),
            middle in any::<[u8; 29]>(),
        ) {
            prop_assert_eq!(clean_text(&[start, &middle, b"\n"].concat()), None);
        }
    }
}
