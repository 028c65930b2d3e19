//! Selects the cryptographic algorithms.

use std::sync::Arc;

use rustls::CipherSuite;
use rustls::crypto::CryptoProvider;

#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but only needs a C compiler to build"
)]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    let mut provider = rustls::crypto::ring::default_provider();
    // Encryption is the largest cost of a link, and AES-128 needs 10 rounds instead of 14. The keys of the handshake have
    // no more than 128 bits of strength either. Servers follow the order of the client.
    provider
        .cipher_suites
        .sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}
