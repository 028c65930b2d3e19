//! Finds private keys among the files of a bundle, so that they are not uploaded by mistake.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use mosec_files::text;

use crate::error::PackError;
use crate::select::ignore_files::read_own_patterns;
use crate::select::selection::Entry;

/// Maximum size of a file that is searched. A key with a long chain of certificates has less than half of it.
pub(crate) const MAX_SEARCHED_BYTES: u64 = 64 << 10;

/// Returns an error if a file contains a private key, unless a `!` pattern in the ignore file of `root` matches it.
///
/// The file is not left out, because a service that needs it might fail only after it has replaced a working revision.
pub(crate) fn check(root: &Path, entries: &BTreeMap<PathBuf, Entry>) -> Result<(), PackError> {
    let patterns = read_own_patterns(root)?;
    for (path, entry) in entries {
        let is_small_file = matches!(entry, Entry::File { bytes, .. } if *bytes <= MAX_SEARCHED_BYTES);
        if !is_small_file || patterns.matched(path, false).is_whitelist() {
            continue;
        }
        let full = root.join(path);
        let content = fs::read(&full).map_err(|source| PackError::io(&full, source))?;
        if is_in(&content) {
            return Err(PackError::PrivateKey(path.clone()));
        }
    }
    Ok(())
}

/// Returns whether the content of a file has a private key, in any encoding.
pub(crate) fn is_in(content: &[u8]) -> bool {
    // The first form finds keys in archives, whose null bytes are no sign of UTF-16.
    let forms = [
        String::from_utf8_lossy(content),
        text::decode_lossy(content).into(),
    ];
    forms.iter().any(|text| contains_private_key(text))
}

/// Returns whether a line begins a private key in the PEM format, which OpenSSL and OpenSSH use.
fn contains_private_key(text: &str) -> bool {
    let mut lines = text.lines().map(str::trim_end);
    lines.any(|line| line.starts_with("-----BEGIN ") && line.ends_with(" PRIVATE KEY-----"))
}
