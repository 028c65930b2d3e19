//! Computes the ID of a bundle.

use mosec_types::BundleId;

/// Returns the ID of the bundle with these bytes.
pub fn id_of(bytes: &[u8]) -> BundleId {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    let digest = digest.as_ref().try_into();
    BundleId::from_digest(digest.expect("a SHA-256 has 32 bytes"))
}
