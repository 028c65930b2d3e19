//! The fingerprint of a certificate authority.

use std::fmt;
use std::str::FromStr;

use hex::FromHex as _;
use ring::digest;
use rustls_pki_types::CertificateDer;

use crate::error::TlsError;
use crate::pem::parse_certificates;

/// SHA-256 hash of a CA certificate.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint([u8; 32]);

impl Fingerprint {
    /// Returns the fingerprint of the first CA certificate in `ca_pem`.
    pub fn of_pem(ca_pem: &str) -> Result<Self, TlsError> {
        Ok(Self::of_certificate(
            &parse_certificates(ca_pem, "CA certificate")?[0],
        ))
    }

    pub(super) fn of_certificate(certificate: &CertificateDer<'_>) -> Self {
        let digest = digest::digest(&digest::SHA256, certificate);
        Self(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Fingerprint {
    type Err = TlsError;

    fn from_str(text: &str) -> Result<Self, TlsError> {
        let bytes = <[u8; 32]>::from_hex(text).ok();
        bytes
            .map(Self)
            .ok_or_else(|| TlsError::invalid("fingerprint", "expected 64 hexadecimal digits"))
    }
}
