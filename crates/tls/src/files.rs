//! Reads and writes files with secrets. Only their owner can read them, and they are replaced atomically.

use std::io;
use std::path::Path;

use hex::FromHex as _;
use mosec_files::{durable, text};
use rand::RngExt as _;

use crate::error::TlsError;

/// The CA certificate, in the directory of an authority or of an identity.
pub(super) const CA_FILE: &str = "ca.pem";
/// The key of an authority.
pub(super) const CA_KEY_FILE: &str = "ca-key.pem";

pub(super) fn read(path: &Path) -> Result<String, TlsError> {
    text::read_lossy(path).map_err(file_error(path))
}

/// Returns whether a file exists and has another text than `expected`.
pub(super) fn differs(path: &Path, expected: &str) -> Result<bool, TlsError> {
    Ok(path.exists() && read(path)? != expected)
}

pub(super) fn create_dir(dir: &Path) -> Result<(), TlsError> {
    durable::create_dir(dir).map_err(file_error(dir))
}

/// Writes or replaces a file atomically. Its directory must exist.
pub(super) fn write(path: &Path, text: &str) -> Result<(), TlsError> {
    durable::write(path, text.as_bytes()).map_err(file_error(path))
}

/// Returns the secret stored in the file `path`. Creates the file with a random secret if it does not exist.
pub fn load_or_create_secret(path: &Path) -> Result<[u8; 32], TlsError> {
    if path.exists() {
        let secret = <[u8; 32]>::from_hex(read(path)?.trim()).ok();
        return secret.ok_or_else(|| {
            let reason = format!("{} does not contain 64 hexadecimal digits", path.display());
            TlsError::invalid("secret", reason)
        });
    }
    let secret: [u8; 32] = rand::rng().random();
    write(path, &hex::encode(secret))?;
    Ok(secret)
}

/// Renames a file, replacing an existing one, and syncs the directory to disk.
pub(super) fn rename(from: &Path, to: &Path) -> Result<(), TlsError> {
    durable::rename(from, to).map_err(file_error(to))
}

/// Deletes a file if it exists.
pub(super) fn remove(path: &Path) -> Result<(), TlsError> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(file_error(path)(error)),
        _ => Ok(()),
    }
}

fn file_error(path: &Path) -> impl FnOnce(io::Error) -> TlsError {
    move |source| TlsError::File {
        path: path.to_owned(),
        source,
    }
}
