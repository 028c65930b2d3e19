//! Decides which certificates of HTTPS servers are accepted.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::crypto::provider;

/// Certificates that a [`Client`](super::Client) accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Trust {
    /// Those of the system's authorities, or of those in `SSL_CERT_FILE` and `SSL_CERT_DIR`.
    System,
    /// Those of the authorities in a PEM file, which may also contain a server's self-signed certificate.
    File(PathBuf),
    /// Those of the authorities in a PEM file, for any name.
    FileForAnyName(PathBuf),
    /// All certificates whose private key the server has. Channel binding relies on that proof.
    AnyWithKey,
    /// All certificates, for any name.
    Any,
}

impl Trust {
    /// Returns the settings of a TLS client. Blocks while it reads certificates.
    ///
    /// # Errors
    ///
    /// Returns an error if the file is unreadable or has no valid certificate.
    pub fn client_config(&self) -> io::Result<ClientConfig> {
        let trusted = match self {
            // A host without certificates can still use plain HTTP.
            Self::System => rustls_native_certs::load_native_certs().certs,
            Self::File(path) | Self::FileForAnyName(path) => read_certificates(path)?,
            Self::Any | Self::AnyWithKey => Vec::new(),
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        if matches!(self, Self::File(_) | Self::FileForAnyName(_)) && roots.is_empty() {
            return Err(io::Error::other("it contains no certificate in PEM format"));
        }
        let provider = provider();
        let verifier = Verifier {
            roots: (!matches!(self, Self::Any | Self::AnyWithKey)).then_some(roots),
            trust: self.clone(),
            trusted,
            algorithms: provider.signature_verification_algorithms,
        };
        Ok(ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth())
    }
}

fn read_certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let text = mosec_files::text::read_lossy(path)?;
    let certificates: Result<_, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    certificates.map_err(io::Error::other)
}

#[derive(Debug)]
struct Verifier {
    /// If `None`, all certificates are accepted.
    roots: Option<RootCertStore>,
    trust: Trust,
    trusted: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(roots) = &self.roots {
            let parsed = ParsedCertificate::try_from(certificate)?;
            match verify_server_cert_signed_by_trust_anchor(&parsed, roots, chain, now, self.algorithms.all) {
                // `openssl req -x509` marks a self-signed certificate as an authority, and curl accepts that. Its dates
                // have been checked before this error.
                Err(error) if is_authority(&error) => {
                    if !self.trusted.iter().any(|trusted| trusted[..] == certificate[..]) {
                        return Err(CertificateError::UnknownIssuer.into());
                    }
                }
                result => result?,
            }
            if !matches!(self.trust, Trust::FileForAnyName(_)) {
                verify_server_name(&parsed, name)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.trust {
            Trust::Any => Ok(HandshakeSignatureValid::assertion()),
            _ => verify_tls12_signature(message, certificate, signature, &self.algorithms),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.trust {
            Trust::Any => Ok(HandshakeSignatureValid::assertion()),
            _ => verify_tls13_signature(message, certificate, signature, &self.algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Returns whether a server's certificate was rejected because it is that of an authority.
fn is_authority(error: &Error) -> bool {
    let Error::InvalidCertificate(CertificateError::Other(other)) = error else {
        return false;
    };
    matches!(other.0.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

    use super::*;

    fn self_signed(is_authority: bool) -> CertificateDer<'static> {
        let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
        params.not_after = rcgen::date_time_ymd(2030, 1, 1);
        if is_authority {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        params
            .self_signed(&KeyPair::generate().unwrap())
            .unwrap()
            .der()
            .clone()
    }

    #[test]
    fn a_self_signed_certificate_must_be_trusted_current_and_for_the_host() {
        for is_authority in [false, true] {
            let trusted = self_signed(is_authority);
            let mut roots = RootCertStore::empty();
            roots.add(trusted.clone()).unwrap();
            let verifier = Verifier {
                roots: Some(roots),
                trust: Trust::System,
                trusted: vec![trusted.clone()],
                algorithms: provider().signature_verification_algorithms,
            };
            let accepts = |certificate: &CertificateDer<'_>, host: &str, year: u64| {
                let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 365 * 86_400));
                let name = ServerName::try_from(host).unwrap();
                verifier
                    .verify_server_cert(certificate, &[], &name, &[], now)
                    .is_ok()
            };
            assert!(accepts(&trusted, "localhost", 2026));
            assert!(!accepts(&trusted, "localhost", 2031));
            assert!(!accepts(&trusted, "other", 2026));
            assert!(!accepts(&self_signed(is_authority), "localhost", 2026));
        }
    }
}
