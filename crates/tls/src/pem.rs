//! Parses certificates and keys in PEM format.

use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::error::TlsError;

/// Returns the certificates in `pem`, or an error if it contains none.
pub(super) fn parse_certificates(
    pem: &str,
    what: &'static str,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    match parsed {
        Ok(certificates) if certificates.is_empty() => {
            Err(TlsError::invalid(what, "it contains no PEM certificate"))
        }
        Ok(certificates) => Ok(certificates),
        Err(error) => Err(TlsError::invalid(what, error)),
    }
}

pub(super) fn parse_private_key(pem: &str) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|error| TlsError::invalid("private key", error))
}
