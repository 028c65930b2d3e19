//! Verifies a server by the fingerprint of its CA. New clients use this, because they have no CA certificate yet.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use hex::FromHex as _;
use ring::digest;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::{DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::TlsError;
use super::identity::parse_certificates;
use super::verify::verify_signatures;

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

/// Accepts servers that present a CA certificate with this fingerprint and a certificate issued by that CA.
#[derive(Debug)]
pub(super) struct FingerprintVerifier {
    pub(super) fingerprint: Fingerprint,
    pub(super) provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for FingerprintVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let ca = intermediates
            .iter()
            .find(|certificate| Fingerprint::of_certificate(certificate) == self.fingerprint)
            .ok_or_else(|| {
                Error::General("the server's certificate authority does not match the token".into())
            })?;
        let mut roots = RootCertStore::empty();
        roots.add(ca.clone().into_owned())?;
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), self.provider.clone())
            .build()
            .map_err(|error| Error::General(error.to_string()))?;
        verifier.verify_server_cert(end_entity, &[], server_name, ocsp_response, now)
    }

    verify_signatures!();
}
