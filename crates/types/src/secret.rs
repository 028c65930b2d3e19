//! The value of a secret, plain and encrypted.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The value of a secret. `Debug` hides it.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretValue(Vec<u8>);

impl SecretValue {
    pub fn new(bytes: impl Into<Vec<u8>>) -> Self {
        Self(bytes.into())
    }

    /// Returns the bytes, which must not reach a log or an error.
    pub fn expose(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for SecretValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretValue(..)")
    }
}

/// An encrypted value. A `Keyring` creates and opens it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealed {
    /// ID of the key.
    pub key: String,
    /// Nonce, ciphertext and tag, in hexadecimal digits.
    pub data: String,
}
