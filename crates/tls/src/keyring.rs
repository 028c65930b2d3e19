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
use mosec_types::secret::Sealed;
use mosec_types::secret::SecretValue;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom as _, SystemRandom};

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
    #[error("--secrets-key: expected the path of a file, found a key")]
    NotAPath,
    #[error(
        "--secrets-key {} is in the data directory, so a copy of this directory would reveal all secrets: move the file \
         elsewhere",
        .0.display()
    )]
    InDataDir(PathBuf),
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

    /// Reads the file of `--secrets-key`, which must be outside the data directory.
    pub fn load_for_member(path: &Path, data_dir: Option<&Path>) -> Result<Self, KeyFileError> {
        let is_key = |word: &str| <[u8; KEY_BYTES]>::from_hex(word).is_ok();
        match (
            path.canonicalize(),
            data_dir.and_then(|dir| dir.canonicalize().ok()),
        ) {
            // The other errors would show the key.
            (Err(_), _) if path.to_string_lossy().split_whitespace().any(is_key) => {
                Err(KeyFileError::NotAPath)
            }
            (Ok(file), Some(dir)) if file.starts_with(&dir) => Err(KeyFileError::InDataDir(path.into())),
            _ => Self::load(path),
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

    /// Creates a key that only this process has.
    pub fn temporary() -> io::Result<Self> {
        Ok(Self(Arc::new([Key::new(random()?)])))
    }

    /// Returns the IDs of the keys, starting with the one that encrypts.
    pub fn ids(&self) -> Vec<String> {
        self.0.iter().map(|key| key.id.clone()).collect()
    }

    /// Encrypts a value with the first key.
    ///
    /// # Errors
    /// Returns an error if there is no key, or the system provides no random bytes.
    pub fn seal(&self, name: &SecretName, value: &SecretValue) -> io::Result<Sealed> {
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
    pub fn open(&self, name: &SecretName, sealed: &Sealed) -> Option<SecretValue> {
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

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_value_only_opens_unchanged_with_its_key_and_name(bytes: Vec<u8>, position: prop::sample::Index) {
            let (name, value) = ("hf".parse().unwrap(), SecretValue::new(bytes));
            let keyring = Keyring::temporary().unwrap();
            let sealed = keyring.seal(&name, &value).unwrap();
            prop_assert_ne!(&keyring.seal(&name, &value).unwrap(), &sealed);
            prop_assert_eq!(keyring.open(&name, &sealed), Some(value));
            prop_assert_eq!(keyring.open(&"other".parse().unwrap(), &sealed), None);
            prop_assert_eq!(Keyring::temporary().unwrap().open(&name, &sealed), None);
            let mut data = hex::decode(&sealed.data).unwrap();
            let position = position.index(data.len());
            data[position] ^= 1;
            for data in [&data[..], &data[..position]] {
                prop_assert_eq!(keyring.open(&name, &Sealed { data: hex::encode(data), ..sealed.clone() }), None);
            }
        }
    }

    /// Stored values must open in all later releases. OpenSSL has encrypted this one.
    #[test]
    fn the_stored_form_is_standard_aes_gcm() {
        let sealed = Sealed {
            key: "6cfb7f6fe1f3".into(),
            data: "02020202020202020202020271b7a53c2f9d7a3cd7bf0fa6bc82eaf6ed5e9f71e3".into(),
        };
        let value = Keyring(Arc::new([Key::new([1; KEY_BYTES])])).open(&"hf".parse().unwrap(), &sealed);
        assert_eq!(value, Some(SecretValue::new("value")));
    }

    #[test]
    fn files_are_private_and_errors_do_not_quote_them() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/secrets.key");
        let ids = Keyring::load_or_create(&path).unwrap().ids();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert!(Keyring::create(&path).is_err());
        let inside = Keyring::load_for_member(&path, Some(&dir.path().join("new/..")));
        assert!(matches!(inside, Err(KeyFileError::InDataDir(_))));
        let misplaced = Keyring::load_for_member(Path::new(&"ab".repeat(32)), None);
        assert!(matches!(misplaced, Err(KeyFileError::NotAPath)));
        let line = std::fs::read_to_string(&path).unwrap();
        let load = |text: &str| {
            std::fs::write(&path, text).unwrap();
            Keyring::load_or_create(&path).map(|keyring| keyring.ids())
        };
        let edited = format!(
            "\u{feff}# keys\r\n {}\r\n\r\n{}",
            line.trim().to_uppercase(),
            "ab".repeat(32)
        );
        assert_eq!(load(&edited).unwrap()[..1], ids);
        let error = load(&format!("\n{}", &line[1..])).unwrap_err().to_string();
        assert!(
            error.starts_with("line 2 of ") && !error.contains(&line[1..20]),
            "{error}"
        );
        assert!(matches!(load(""), Err(KeyFileError::Count { found: 0, .. })));
    }
}
