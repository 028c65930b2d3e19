//! The keys that encrypt secrets, and their file.
//!
//! Values are encrypted with AES-256-GCM and a random nonce. The name of the secret is the associated data, so a value does
//! not decrypt under another name.

use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hex::FromHex as _;
use mosec_files::{durable, text};
use mosec_types::SecretName;
use mosec_wire::control::SecretValue;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom as _, SystemRandom};

use crate::state::model::secrets::Sealed;

/// Maximum number of keys in a file. Members send their IDs to each other.
const MAX_KEYS: usize = 16;
const KEY_BYTES: usize = 32;

/// The keys of a member. The first one encrypts, and all decrypt. Empty by default, and cheap to clone.
#[derive(Clone, Default)]
pub struct Keyring(Arc<[Key]>);

struct Key {
    /// Identifies the key without revealing it.
    id: String,
    cipher: LessSafeKey,
}

/// A file with keys cannot be used. The messages never quote its content.
#[derive(Debug, thiserror::Error)]
pub enum KeyFileError {
    #[error("cannot read the secrets key {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot create the secrets key {}", path.display())]
    Create { path: PathBuf, source: io::Error },
    #[error(
        "line {line} of {} is not a secrets key: expected 64 hexadecimal digits, as `mosectl secret keygen` writes them",
        path.display()
    )]
    Line { path: PathBuf, line: usize },
    #[error("expected 1 to {MAX_KEYS} secrets keys in {}, found {found}", path.display())]
    Count { path: PathBuf, found: usize },
}

impl Keyring {
    /// Reads a file with one key on each line. `#` starts a comment.
    pub fn load(path: &Path) -> Result<Self, KeyFileError> {
        let content = text::read(path).map_err(|source| KeyFileError::Read {
            path: path.into(),
            source,
        })?;
        let mut keys = Vec::new();
        for (line, text) in (1..).zip(content.lines()) {
            let digits = text.split('#').next().unwrap_or_default().trim();
            if !digits.is_empty() {
                let path = path.into();
                keys.push(Key::new(
                    <_>::from_hex(digits).map_err(|_| KeyFileError::Line { path, line })?,
                ));
            }
        }
        match keys.len() {
            1..=MAX_KEYS => Ok(Self(keys.into())),
            found => Err(KeyFileError::Count {
                path: path.into(),
                found,
            }),
        }
    }

    /// Creates a file with a new key, which only its owner can read. Never replaces a file.
    pub fn create(path: &Path) -> Result<Self, KeyFileError> {
        let write = || {
            let bytes = random()?;
            let key = Key::new(bytes);
            durable::create_dir(durable::parent(path))?;
            let mut options = std::fs::File::options();
            let mut file = options.write(true).create_new(true).mode(0o600).open(path)?;
            let line = format!("{} # secrets key {}\n", hex::encode(bytes), key.id);
            if let Err(error) = file.write_all(line.as_bytes()).and_then(|()| file.sync_all()) {
                let _ = std::fs::remove_file(path);
                return Err(error);
            }
            durable::sync(durable::parent(path))?;
            Ok(Self(Arc::new([key])))
        };
        write().map_err(|source| KeyFileError::Create {
            path: path.into(),
            source,
        })
    }

    /// Reads the file, or creates it if it does not exist.
    pub fn load_or_create(path: &Path) -> Result<Self, KeyFileError> {
        match Self::load(path) {
            Err(KeyFileError::Read { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                Self::create(path)
            }
            result => result,
        }
    }

    /// Returns the IDs of the keys, starting with the one that encrypts.
    pub fn ids(&self) -> Vec<String> {
        self.0.iter().map(|key| key.id.clone()).collect()
    }

    /// Encrypts a value with the first key.
    ///
    /// # Errors
    /// Returns an error if there is no key, or the system provides no random bytes.
    pub(crate) fn seal(&self, name: &SecretName, value: &SecretValue) -> io::Result<Sealed> {
        let key = self
            .0
            .first()
            .ok_or_else(|| io::Error::other("there is no key"))?;
        let nonce = random()?;
        let mut data = value.expose().to_vec();
        key.cipher
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(name.as_str()),
                &mut data,
            )
            .map_err(|_| io::Error::other("the value is too long"))?;
        Ok(Sealed {
            key: key.id.clone(),
            data: hex::encode(nonce) + &hex::encode(data),
        })
    }

    /// Decrypts a value. Returns `None` if its key is missing, or if the value was changed.
    pub(crate) fn open(&self, name: &SecretName, sealed: &Sealed) -> Option<SecretValue> {
        let key = self.0.iter().find(|key| key.id == sealed.key)?;
        let mut data = hex::decode(&sealed.data).ok()?;
        let (nonce, rest) = data.split_first_chunk_mut::<NONCE_LEN>()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let value = key.cipher.open_in_place(nonce, Aad::from(name.as_str()), rest);
        Some(SecretValue::new(value.ok()?))
    }
}

impl Key {
    fn new(bytes: [u8; KEY_BYTES]) -> Self {
        let hash = digest(&SHA256, &[b"mosec secrets key id".as_slice(), &bytes].concat());
        let key = UnboundKey::new(&AES_256_GCM, &bytes).expect("AES-256 has keys of 32 bytes");
        Self {
            id: hex::encode(&hash.as_ref()[..6]),
            cipher: LessSafeKey::new(key),
        }
    }
}

fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| io::Error::other("the system provides no random bytes"))?;
    Ok(bytes)
}
