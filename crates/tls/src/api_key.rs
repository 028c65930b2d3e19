//! Secrets of API keys, which clients send to gateways.

use mosec_types::KeyHash;
use rand::RngExt as _;
use ring::digest;

/// Prefix of all generated keys, so that secret scanners can detect them.
pub const API_KEY_PREFIX: &str = "mosec_key_";

/// Creates a key with 256 random bits.
pub fn generate_api_key() -> String {
    format!(
        "{API_KEY_PREFIX}{}",
        hex::encode(rand::rng().random::<[u8; 32]>())
    )
}

/// Returns the hash that is stored instead of a key. A fast hash is safe, because random keys cannot be guessed.
pub fn hash_api_key(key: &[u8]) -> KeyHash {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest::digest(&digest::SHA256, key).as_ref());
    KeyHash(hash)
}
