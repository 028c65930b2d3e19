//! Issues certificates on members that have the key of the cluster's certificate authority.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mosec_wire::tls::{ClusterCa, Identity, PeerIdentity, SigningRequest, TlsError, Validity};

/// Default lifetime of automatically renewed certificates. Certificates are renewed when a third of their
/// lifetime is left, so agents can work for a month without the control plane.
pub const DEFAULT_CERT_TTL: Duration = Duration::from_secs(90 * 24 * 60 * 60);

/// Issues certificates that are valid for a fixed time. Cheap to clone.
#[derive(Debug, Clone)]
pub struct CertificateIssuer {
    ca: Arc<ClusterCa>,
    cert_ttl: Duration,
}

impl CertificateIssuer {
    /// Creates an issuer of certificates that are valid for `cert_ttl`.
    pub fn new(ca: ClusterCa, cert_ttl: Duration) -> Self {
        Self {
            ca: Arc::new(ca),
            cert_ttl,
        }
    }

    pub fn cert_ttl(&self) -> Duration {
        self.cert_ttl
    }

    /// Returns the certificate of the certificate authority.
    pub fn ca_pem(&self) -> &str {
        self.ca.ca_pem()
    }

    /// Issues a certificate with a new key.
    pub fn issue(&self, peer: &PeerIdentity, now: SystemTime) -> Result<Identity, TlsError> {
        let validity = Validity::issued_at(now, self.cert_ttl);
        self.ca
            .issue_with_validity(peer.role, peer.name.as_str(), validity)
    }

    /// Signs a certificate for the key in `request`, and returns it as PEM.
    pub fn sign(
        &self,
        request: &SigningRequest,
        peer: &PeerIdentity,
        now: SystemTime,
    ) -> Result<String, TlsError> {
        self.ca
            .sign(request, peer, Validity::issued_at(now, self.cert_ttl))
    }
}
