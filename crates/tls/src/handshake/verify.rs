//! Verifies the certificates of peers during a handshake, with the trust that an identity has at that time.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::certificate::Certificate;
use crate::certificate::peer::Role;
use crate::certificate::validity::{Validity, to_unix_ms};
use crate::fingerprint::Fingerprint;
use crate::identity::live::LiveIdentity;

/// Implements the methods of a verifier that concern the signatures of the handshake.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(Error::General("only TLS 1.3 is supported".into()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = &self.provider.signature_verification_algorithms;
            rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.provider
                .signature_verification_algorithms
                .supported_schemes()
        }
    };
}

/// Accepts servers with a certificate of a trusted authority that is not revoked.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    pub(super) identity: LiveIdentity,
    pub(super) provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let roots = self.identity.current().authorities().roots();
        let verifier = WebPkiServerVerifier::builder_with_provider(roots, self.provider.clone()).build();
        let verifier = verifier.map_err(|error| Error::General(error.to_string()))?;
        let verified =
            verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)?;
        let certificate = check(&self.identity, end_entity, intermediates)?;
        self.identity.observe_server(&certificate);
        Ok(verified)
    }

    verify_signatures!();
}

/// Whether the certificate of a server must be valid by the clock of the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerDates {
    Checked,
    /// The server may be the owner of an old key, so the client must send no secret and use no response.
    Ignored,
}

/// Accepts servers that present a CA certificate with this fingerprint and a certificate issued by that CA. New
/// clients use this, because they have no CA certificate yet.
#[derive(Debug)]
pub(super) struct FingerprintVerifier {
    pub(super) fingerprint: Fingerprint,
    pub(super) dates: ServerDates,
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
        let now = match self.dates {
            ServerDates::Checked => now,
            ServerDates::Ignored => {
                let validity = Validity::from_certificate(end_entity)
                    .map_err(|error| Error::General(error.to_string()))?;
                UnixTime::since_unix_epoch(Duration::from_millis(to_unix_ms(validity.not_before)))
            }
        };
        verifier.verify_server_cert(end_entity, &[], server_name, ocsp_response, now)
    }

    verify_signatures!();
}

/// Accepts clients with a certificate of a trusted authority.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    pub(super) identity: LiveIdentity,
    pub(super) provider: Arc<CryptoProvider>,
    /// The roles that may connect, unless they are revoked. If `None`, the server checks each call itself, and also
    /// accepts clients without a certificate.
    pub(super) allowed: Option<Vec<Role>>,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.allowed.is_some()
    }

    /// Clients have only one certificate, so they need no hint.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let roots = self.identity.current().authorities().roots();
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, self.provider.clone()).build();
        let verifier = verifier.map_err(|error| Error::General(error.to_string()))?;
        let verified = verifier.verify_client_cert(end_entity, intermediates, now)?;
        match &self.allowed {
            Some(roles)
                if !roles.contains(&check(&self.identity, end_entity, intermediates)?.peer().role) =>
            {
                Err(CertificateError::ApplicationVerificationFailure.into())
            }
            _ => Ok(verified),
        }
    }

    verify_signatures!();
}

/// Returns the content of a certificate, unless it is revoked.
fn check(
    identity: &LiveIdentity,
    end_entity: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
) -> Result<Certificate, CertificateError> {
    let chain = [std::slice::from_ref(end_entity), intermediates].concat();
    let certificate = identity.inspect(&chain);
    let certificate = certificate.map_err(|_| CertificateError::ApplicationVerificationFailure)?;
    identity
        .check(&certificate)
        .map_err(|_| CertificateError::Revoked)?;
    Ok(certificate)
}
