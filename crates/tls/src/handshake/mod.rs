//! TLS configurations for clients and servers: TLS 1.3 with mutual authentication and without session resumption.
//!
//! Resumption would skip the verification of certificates. It would also save little time, because
//! connections are long-lived.

pub(super) mod limited_stream;
mod verify;

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::server::ResolvesServerCert;
use rustls::version::TLS13;
use rustls::{ClientConfig, ServerConfig};

pub use self::verify::ServerDates;
use self::verify::{ClientVerifier, FingerprintVerifier, ServerVerifier};
use crate::certificate::peer::Role;
use crate::crypto::provider;
use crate::error::TlsError;
use crate::fingerprint::Fingerprint;
use crate::identity::live::{LiveIdentity, WithCaCertificate};

/// Returns a configuration for servers. Clients need a certificate of the same CA with one of the roles in `allowed`.
pub fn server_config(
    identity: impl Into<LiveIdentity>,
    allowed: &[Role],
    alpn: &[u8],
) -> Result<ServerConfig, TlsError> {
    let identity = identity.into();
    server_config_for(identity.clone(), Some(allowed.to_vec()), Arc::new(identity), alpn)
}

/// Returns a configuration for the control plane, which also accepts clients without a certificate so that
/// they can join.
///
/// The caller must restrict the calls of clients that are revoked or have no certificate. Those of another CA are rejected.
/// The server also presents the CA certificate, for clients that only know its fingerprint.
pub fn server_config_with_optional_client_auth(
    identity: impl Into<LiveIdentity>,
    alpn: &[u8],
) -> Result<ServerConfig, TlsError> {
    let identity = identity.into();
    server_config_for(
        identity.clone(),
        None,
        Arc::new(WithCaCertificate(identity)),
        alpn,
    )
}

fn server_config_for(
    identity: LiveIdentity,
    allowed: Option<Vec<Role>>,
    certificate: Arc<dyn ResolvesServerCert>,
    alpn: &[u8],
) -> Result<ServerConfig, TlsError> {
    let verifier = ClientVerifier {
        identity,
        provider: provider(),
        allowed,
    };
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(certificate);
    config.alpn_protocols = vec![alpn.to_vec()];
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    Ok(config)
}

/// Returns a configuration for clients. Servers need a certificate of the same CA.
///
/// To require a role, pass its [`Role::dns_name`] as the server name of a connection.
pub fn client_config(identity: impl Into<LiveIdentity>, alpn: &[u8]) -> Result<ClientConfig, TlsError> {
    let identity = identity.into();
    let verifier = ServerVerifier {
        identity: identity.clone(),
        provider: provider(),
    };
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .dangerous() // safe: `ServerVerifier` uses the verifier of rustls, with the current CA certificates
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_cert_resolver(Arc::new(identity));
    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// Returns a configuration for clients that have no certificate yet and only know the fingerprint of the CA.
pub fn joining_config(
    fingerprint: Fingerprint,
    dates: ServerDates,
    alpn: &[u8],
) -> Result<ClientConfig, TlsError> {
    let verifier = FingerprintVerifier {
        fingerprint,
        dates,
        provider: provider(),
    };
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .dangerous() // safe: `FingerprintVerifier` finds the CA certificate by its fingerprint and verifies the server with it
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(config)
}
