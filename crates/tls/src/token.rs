//! Tokens that allow processes and users to join a cluster.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use hex::FromHex as _;
use rand::RngExt as _;
use ring::digest;

use crate::error::TlsError;
use crate::files;
use crate::fingerprint::Fingerprint;

/// Number of uses of a [`JoinToken`] that is never used up.
pub const UNLIMITED_USES: u32 = u32::MAX;

/// Prefix of all tokens, so that secret scanners can detect them.
const PREFIX: &str = "mosec1";

/// A join token, written as `mosec1_<id>_<secret>_<fingerprint>`.
///
/// The fingerprint is that of the CA certificate, so that clients can verify the server before they send the
/// secret. The cluster only stores a hash of the secret.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    id: String,
    secret: [u8; 32],
    fingerprint: Fingerprint,
}

impl JoinToken {
    /// Creates a random token.
    pub fn generate(fingerprint: Fingerprint) -> Self {
        let mut rng = rand::rng();
        Self {
            id: hex::encode(rng.random::<[u8; 6]>()),
            secret: rng.random(),
            fingerprint,
        }
    }

    /// Parses a command-line argument: a token, or `@PATH` to read it from a file.
    ///
    /// Files are safer, because all users of a host can see the arguments of its processes.
    pub fn from_argument(text: &str) -> Result<Self, TlsError> {
        match text.strip_prefix('@') {
            Some(path) => files::read(Path::new(path))?.parse(),
            None => text.parse(),
        }
    }

    /// Returns the token's ID, which is not secret.
    pub fn id(&self) -> &str {
        &self.id
    }

    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// Returns the secret as hexadecimal digits, the format that the control plane expects.
    pub fn secret(&self) -> String {
        hex::encode(self.secret)
    }

    /// Returns the hash of the secret that the cluster stores.
    pub fn secret_hash(&self) -> String {
        hash_secret(&self.id, &self.secret())
    }
}

/// Returns the hash of a token's secret that the cluster stores.
///
/// A fast hash is safe here, because the secret consists of 256 random bits.
pub fn hash_secret(id: &str, secret: &str) -> String {
    let digest = digest::digest(
        &digest::SHA256,
        format!("mosec join token {id} {secret}").as_bytes(),
    );
    hex::encode(digest.as_ref())
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}_{}_{}_{}", self.id, self.secret(), self.fingerprint)
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("JoinToken").field(&self.id).finish() // keeps the secret out of logs
    }
}

impl FromStr for JoinToken {
    type Err = TlsError;

    fn from_str(text: &str) -> Result<Self, TlsError> {
        let invalid = |reason| TlsError::invalid("join token", reason);
        let parts: Vec<_> = text.trim().split('_').collect();
        let [PREFIX, id, secret, fingerprint] = parts[..] else {
            return Err(invalid("expected mosec1_<id>_<secret>_<fingerprint>"));
        };
        if <[u8; 6]>::from_hex(id).is_err() {
            return Err(invalid(
                "its ID does not have 12 hexadecimal digits: copy the complete token",
            ));
        }
        let secret = <[u8; 32]>::from_hex(secret).ok();
        Ok(Self {
            id: id.to_owned(),
            secret: secret.ok_or_else(|| {
                invalid("its secret does not have 64 hexadecimal digits: copy the complete token")
            })?,
            fingerprint: fingerprint.parse().map_err(|_| {
                invalid("its fingerprint does not have 64 hexadecimal digits: copy the complete token")
            })?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ca::ClusterCa;

    #[test]
    fn tokens_can_be_parsed_and_hide_their_secret_in_logs() {
        let ca = ClusterCa::create().unwrap();
        let token = JoinToken::generate(Fingerprint::of_pem(ca.ca_pem()).unwrap());
        let text = token.to_string();
        assert_eq!(text.parse::<JoinToken>().unwrap(), token);
        assert_eq!(format!(" {text}\n").parse::<JoinToken>().unwrap(), token);
        assert!(!format!("{token:?}").contains(&token.secret()));
        assert_ne!(token.secret_hash(), token.secret());
        for broken in [
            &text[1..],
            &text[..text.len() - 1],
            "",
            "mosec1_1_2_3",
            &text[..40],
        ] {
            let error = broken.parse::<JoinToken>().unwrap_err().to_string();
            assert!(error.starts_with("invalid join token: "), "{error}");
        }
    }
}
