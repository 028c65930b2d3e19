//! Keeps the values of secrets in the data directory, encrypted with a key that is elsewhere.
//!
//! Each stage has one file: a random nonce, and its values as JSON, sealed with ChaCha20-Poly1305. The name of the file is
//! authenticated too, so a file cannot take the place of another one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use mosec_files::durable;
use mosec_tls::{Identity, load_or_create_secret};
use mosec_types::SecretName;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;

/// Name of the file with the [`NodeKey`] in the identity directory.
const KEY_FILE: &str = "saved-secrets-key";
/// Name of the directory with the values in the data directory.
const DIR: &str = "secrets";

/// The values of a stage's secrets.
pub(crate) type Values = BTreeMap<SecretName, Vec<u8>>;

/// The key of this node for all that it derives from secrets.
#[derive(Clone)]
pub struct NodeKey(hmac::Key);

impl NodeKey {
    /// Reads the key from the identity directory, or creates it there.
    ///
    /// If that is impossible, uses the private key of the identity, which changes with each renewal.
    pub fn load(identity_dir: Option<&Path>, identity: &Identity) -> Self {
        match identity_dir.map(|dir| load_or_create_secret(&dir.join(KEY_FILE))) {
            Some(Ok(key)) => return Self::new(&key),
            Some(Err(error)) => tracing::warn!(
                error = mosec_types::text::with_causes(&error),
                "cannot keep a key for saved secrets, so they are valid only for the current certificate"
            ),
            None => {}
        }
        Self::new(identity.key_pem().as_bytes())
    }

    pub(super) fn new(key: &[u8]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, key))
    }

    /// Returns a text that identifies a value. Without the key, it cannot confirm a guess.
    pub(super) fn fingerprint(&self, value: &[u8]) -> String {
        hex::encode(hmac::sign(&self.0, &[b"mosec fingerprint ", value].concat()))
    }

    fn cipher(&self) -> LessSafeKey {
        let key = hmac::sign(&self.0, b"mosec saved secrets");
        LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key.as_ref()).expect("SHA-256 has 32 bytes"))
    }
}

/// The files with values. All methods block.
pub(super) struct SavedSecrets {
    dir: PathBuf,
    cipher: LessSafeKey,
}

impl SavedSecrets {
    pub(super) fn new(data_dir: &Path, key: &NodeKey) -> Self {
        Self {
            dir: data_dir.join(DIR),
            cipher: key.cipher(),
        }
    }

    /// Returns `None` if the file is missing, damaged, or encrypted with another key.
    pub(super) fn read(&self, name: &str) -> Option<Values> {
        let mut bytes = fs::read(self.dir.join(name)).ok()?;
        let (nonce, sealed) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        serde_json::from_slice(self.cipher.open_in_place(nonce, Aad::from(name), sealed).ok()?).ok()
    }

    /// Saves values, unless their file is valid.
    pub(super) fn write(&self, name: &str, values: &Values) -> io::Result<()> {
        if self.read(name).is_some() {
            return Ok(());
        }
        let (nonce, mut sealed) = (rand::random::<[u8; NONCE_LEN]>(), serde_json::to_vec(values)?);
        self.cipher
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(name), &mut sealed)
            .map_err(|_| io::Error::other("the values are too large"))?;
        durable::create_dir(&self.dir)?;
        durable::write(&self.dir.join(name), &[&nonce[..], &sealed].concat())
    }

    /// Removes all other files.
    pub(super) fn retain(&self, names: &BTreeSet<String>) -> io::Result<()> {
        let entries = match fs::read_dir(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            if !names.contains(&*entry.file_name().to_string_lossy()) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }
}
