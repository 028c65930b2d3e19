//! The secret that each request to the API must have.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context as _, ensure};
use mosec_files::{durable, text};
use mosec_tls::{API_KEY_PREFIX, generate_api_key, hash_api_key};

/// 128 bits as hexadecimal digits. Nothing limits the attempts, so a token must be too long to guess.
const MIN_LENGTH: usize = 32;
/// Characters besides letters and digits that stay unchanged in a link and in a header.
const PUNCTUATION: &str = "-_.~+/=";

pub struct Token(String);

impl Token {
    pub fn random() -> Self {
        Self(generate_api_key().split_off(API_KEY_PREFIX.len()))
    }

    pub(crate) fn load(path: &Path) -> anyhow::Result<Self> {
        let text =
            text::read(path).with_context(|| format!("cannot read the token in {}", path.display()))?;
        let token = text.trim();
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || PUNCTUATION.contains(c);
        ensure!(
            token.len() >= MIN_LENGTH && token.chars().all(is_allowed),
            "the token in {} must be one line of at least {MIN_LENGTH} letters, digits or `{PUNCTUATION}`: \
             name a file that does not exist to get a random one",
            path.display()
        );
        Ok(Self(token.to_owned()))
    }

    pub(crate) fn load_or_create(path: &Path) -> anyhow::Result<Self> {
        if path
            .symlink_metadata()
            .is_err_and(|error| error.kind() == ErrorKind::NotFound)
        {
            let written = durable::write(path, format!("{}\n", Self::random().0).as_bytes());
            written.with_context(|| format!("cannot create the token in {}", path.display()))?;
        }
        Self::load(path)
    }

    /// Adds the token as a fragment, which browsers send to no server or proxy.
    pub fn link(&self, url: &str) -> String {
        format!("{url}#token={}", self.0)
    }

    /// Checks the header `Authorization`. Compares hashes, so that the duration reveals no part of the token.
    pub(super) fn authorizes(&self, header: &[u8]) -> bool {
        let given = header.strip_prefix(b"Bearer ");
        given.is_some_and(|given| hash_api_key(given) == hash_api_key(self.0.as_bytes()))
    }
}
