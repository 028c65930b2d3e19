//! Private keys without a certificate, and their certificate signing requests.

use std::path::Path;

use rcgen::{CertificateParams, KeyPair, PublicKeyData as _};

use crate::certificate::hash_key;
use crate::error::TlsError;
use crate::files;
use crate::identity::{Identity, KEY_FILE, NEXT_KEY_FILE};

/// A private key that has no certificate yet. It is never sent to other processes.
pub struct PendingKey(KeyPair);

impl PendingKey {
    pub fn generate() -> Result<Self, TlsError> {
        Ok(Self(KeyPair::generate()?))
    }

    pub fn from_pem(key_pem: &str) -> Result<Self, TlsError> {
        Ok(Self(KeyPair::from_pem(key_pem)?))
    }

    /// Returns the key stored in `dir`. Creates and stores one if it does not exist.
    pub fn load_or_create(dir: &Path) -> Result<Self, TlsError> {
        let path = dir.join(KEY_FILE);
        if path.exists() {
            return Self::from_pem(&files::read(&path)?);
        }
        let key = Self::generate()?;
        files::create_dir(dir)?;
        files::write(&path, &key.pem())?;
        Ok(key)
    }

    /// Returns the key for the next certificate of `current`, whose directory is `dir`. It stays the same until that
    /// certificate is saved.
    pub fn for_renewal(dir: &Path, current: &Identity) -> Result<Self, TlsError> {
        if let Some(key) = Self::of_unfinished_renewal(dir, current) {
            return Ok(key);
        }
        let key = Self::generate()?;
        files::create_dir(dir)?;
        files::write(&dir.join(NEXT_KEY_FILE), &key.pem())?;
        Ok(key)
    }

    /// Returns the key of an earlier [`PendingKey::for_renewal`] whose certificate was not saved.
    pub fn of_unfinished_renewal(dir: &Path, current: &Identity) -> Option<Self> {
        let stored = files::read(&dir.join(NEXT_KEY_FILE)).ok();
        // An interrupted `Identity::save` leaves the key that is now in use.
        Self::from_pem(&stored.filter(|pem| pem != current.key_pem())?).ok()
    }

    /// Returns the SHA-256 hash of the public key.
    pub fn hash(&self) -> String {
        hash_key(&self.0.subject_public_key_info())
    }

    pub fn pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// Returns the certificate signing request as DER. It does not contain the owner's name, because the control plane
    /// determines the name.
    pub fn request(&self) -> Result<Vec<u8>, TlsError> {
        let request = CertificateParams::default().serialize_request(&self.0)?;
        Ok(request.der().to_vec())
    }

    /// Combines this key with its certificate.
    pub fn into_identity(self, ca_pem: &str, cert_pem: &str) -> Result<Identity, TlsError> {
        Identity::from_pem(ca_pem, cert_pem, &self.pem())
    }
}
