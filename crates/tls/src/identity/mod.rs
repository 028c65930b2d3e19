//! The identity of a process or user: its certificate, its key and the CA certificate that it trusts.

pub(super) mod authorities;
pub(super) mod live;
pub(super) mod pending_key;

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use rustls::sign::CertifiedKey;

use crate::certificate::Certificate;
use crate::certificate::peer::{PeerIdentity, Role};
use crate::certificate::validity::Validity;
use crate::error::TlsError;
use crate::files::{CA_FILE, CA_KEY_FILE};
use crate::identity::authorities::Authorities;
use crate::pem::{parse_certificates, parse_private_key};
use crate::{crypto, files};

const CERT_FILE: &str = "cert.pem";
pub(crate) const KEY_FILE: &str = "key.pem";
/// Contains the new certificate while [`Identity::save`] replaces the key. The file only exists during that time.
const NEXT_CERT_FILE: &str = "cert-next.pem";
/// Contains the key for which a renewal was requested, until its certificate is saved.
pub(crate) const NEXT_KEY_FILE: &str = "key-next.pem";

/// A certificate with its key, and the CA certificate to verify others.
#[derive(Clone)]
pub struct Identity {
    certificate: Certificate,
    authorities: Authorities,
    cert_pem: String,
    key_pem: String,
    /// The certificate chain and the key, for rustls.
    certified: Arc<CertifiedKey>,
    /// Like `certified`, but the chain also contains the CA certificate.
    certified_with_ca: Arc<CertifiedKey>,
}

impl Identity {
    /// Creates an identity from PEM texts: the trusted CA certificate, and the owner's certificate and private key.
    pub fn from_pem(ca_pem: &str, cert_pem: &str, key_pem: &str) -> Result<Self, TlsError> {
        let chain = parse_certificates(cert_pem, "certificate")?;
        let authorities = Authorities::from_pem(ca_pem)?;
        let certificate = authorities.inspect(&chain)?;
        let provider = crypto::provider();
        let certified = CertifiedKey::from_der(chain, parse_private_key(key_pem)?, &provider)
            .map_err(|error| TlsError::invalid("private key", error))?;
        Ok(Self {
            certified_with_ca: append_authorities(&certified, &authorities),
            certified: Arc::new(certified),
            certificate,
            authorities,
            cert_pem: cert_pem.to_owned(),
            key_pem: key_pem.to_owned(),
        })
    }

    /// Returns this identity with other trusted authorities, which must include its issuer.
    pub(crate) fn with_authorities(&self, authorities: Authorities) -> Self {
        Self {
            certified_with_ca: append_authorities(&self.certified, &authorities),
            authorities,
            ..self.clone()
        }
    }

    /// Returns an error unless `next` has the same owner, and trusts one of the authorities of this identity.
    pub fn check_successor(&self, next: &Self) -> Result<(), TlsError> {
        if self.peer() == next.peer() && self.is_of_same_cluster(next) {
            return Ok(());
        }
        let reason = format!(
            "it belongs to {}, expected {} with the same certificate authority",
            next.peer(),
            self.peer()
        );
        Err(TlsError::invalid("new certificate", reason))
    }

    /// Returns whether both identities trust a common authority.
    pub fn is_of_same_cluster(&self, other: &Self) -> bool {
        let mut fingerprints = other.authorities.fingerprints().iter();
        fingerprints.any(|fingerprint| self.authorities.contains(Some(*fingerprint)))
    }

    /// Reads the identity that [`Identity::save`] wrote to `dir`.
    pub fn load(dir: &Path) -> Result<Self, TlsError> {
        let read = |name| files::read(&dir.join(name));
        let (ca, key) = (read(CA_FILE)?, read(KEY_FILE)?);
        let identity = read(CERT_FILE).and_then(|cert| Self::from_pem(&ca, &cert, &key));
        if identity.is_err() && dir.join(NEXT_CERT_FILE).exists() {
            // `save` was interrupted after it had replaced the key. This completes it.
            let next = Self::from_pem(&ca, &read(NEXT_CERT_FILE)?, &key)?;
            next.save(dir)?;
            return Ok(next);
        }
        identity
    }

    /// Returns whether `dir` contains an identity. The identity may be invalid or expired.
    pub fn exists_in(dir: &Path) -> bool {
        [CERT_FILE, NEXT_CERT_FILE]
            .iter()
            .any(|name| dir.join(name).exists())
    }

    /// Reads the identity in `dir` and checks its role.
    ///
    /// # Errors
    ///
    /// Returns an error if `dir` contains no valid identity, or one with another role.
    pub fn load_as(dir: &Path, role: Role) -> Result<Self, TlsError> {
        let identity = Self::load(dir)?;
        if identity.role() == role {
            return Ok(identity);
        }
        Err(TlsError::Role {
            path: dir.to_owned(),
            found: identity.role().name(),
            expected: role.name(),
        })
    }

    /// Writes or replaces `ca.pem`, `cert.pem` and `key.pem` in `dir`. Only their owner can read the files.
    ///
    /// If this is interrupted, [`Identity::load`] returns either the old or the new identity.
    ///
    /// # Errors
    ///
    /// Returns an error if `dir` is the directory of another certificate authority, whose certificate would be lost.
    pub fn save(&self, dir: &Path) -> Result<(), TlsError> {
        files::create_dir(dir)?;
        self.save_authorities(dir)?;
        files::write(&dir.join(NEXT_CERT_FILE), &self.cert_pem)?;
        files::write(&dir.join(KEY_FILE), &self.key_pem)?;
        files::rename(&dir.join(NEXT_CERT_FILE), &dir.join(CERT_FILE))?;
        // Another identity must not continue an interrupted renewal of the previous one.
        files::remove(&dir.join(NEXT_KEY_FILE))
    }

    /// Writes `ca.pem` in `dir`, unless it is up to date. Fails in the same case as [`Identity::save`].
    pub fn save_authorities(&self, dir: &Path) -> Result<(), TlsError> {
        let path = dir.join(CA_FILE);
        if path.exists() && !files::differs(&path, self.ca_pem())? {
            return Ok(());
        }
        if path.exists() && dir.join(CA_KEY_FILE).exists() {
            return Err(TlsError::OtherCa(path));
        }
        files::write(&path, self.ca_pem())
    }

    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    pub fn authorities(&self) -> &Authorities {
        &self.authorities
    }

    pub fn peer(&self) -> &PeerIdentity {
        self.certificate.peer()
    }

    pub fn role(&self) -> Role {
        self.peer().role
    }

    pub fn name(&self) -> &str {
        self.peer().name.as_str()
    }

    /// Returns the trusted CA certificates.
    pub fn ca_pem(&self) -> &str {
        self.authorities.pem()
    }

    /// Returns the certificate, followed by its chain, if any.
    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// Returns the private key.
    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }

    /// Returns the validity period of the certificate.
    pub fn validity(&self) -> Validity {
        self.certificate.validity
    }

    pub(crate) fn certified(&self) -> &Arc<CertifiedKey> {
        &self.certified
    }

    pub(crate) fn certified_with_ca(&self) -> &Arc<CertifiedKey> {
        &self.certified_with_ca
    }
}

fn append_authorities(certified: &CertifiedKey, authorities: &Authorities) -> Arc<CertifiedKey> {
    let chain = [&certified.cert[..], authorities.certificates()].concat();
    Arc::new(CertifiedKey::new(chain, Arc::clone(&certified.key)))
}

impl PartialEq for Identity {
    fn eq(&self, other: &Self) -> bool {
        (self.ca_pem(), &self.cert_pem, &self.key_pem) == (other.ca_pem(), &other.cert_pem, &other.key_pem)
    }
}

impl Eq for Identity {}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Identity").field(self.peer()).finish() // keeps the key out of logs
    }
}
