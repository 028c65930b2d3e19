//! Authentication in a cluster: its certificate authority (CA), certificates and TLS configurations.
//! [`http`] is the client for other servers, which trusts the authorities of the system. [`keyring`] encrypts secrets.
//!
//! All connections use TLS 1.3 with mutual authentication, except that clients have no certificate while they join.
//! A certificate contains the [`Role`] of its owner in two names:
//! - The DNS name `<role>.mosec`. Clients require it from servers, independent of the address that they connect to.
//! - The URI `mosec://<role>/<name>`. Both sides read it as [`PeerIdentity`].
//!
//! Processes get their first certificate with a [`JoinToken`]. Certificates are short-lived and renewed while
//! they are in use. [`LiveIdentity`] also applies revocations and a new CA to the connections of a process.
//!
//! The crypto provider is always passed explicitly, so this crate neither needs nor sets a default for the process.

mod api_key;
mod ca;
mod certificate;
mod crypto;
mod files;
mod fingerprint;
mod handshake;
pub mod http;
mod identity;
pub mod keyring;
mod pem;
mod token;

use std::io;
use std::path::PathBuf;

use mosec_types::id::InvalidName;

pub use api_key::{API_KEY_PREFIX, generate_api_key, hash_api_key};
pub use ca::{ClusterCa, LEAF_LIFETIME, SigningRequest};
pub use certificate::peer::{PeerIdentity, Role, UnknownRole};
pub use certificate::validity::{Renewal, Validity, parse_lifetime, to_unix_ms};
pub use certificate::{Certificate, Claims, Lineage};
pub(crate) use crypto::provider;
pub use files::load_or_create_secret;
pub use fingerprint::Fingerprint;
pub use handshake::limited_stream::LimitedStream;
pub use handshake::{client_config, joining_config, server_config, server_config_with_optional_client_auth};
pub use identity::Identity;
pub use identity::authorities::Authorities;
pub use identity::live::{Distrust, IdentityChanges, LiveIdentity};
pub use identity::pending_key::PendingKey;
pub use token::{JoinToken, hash_secret};

/// Number of uses of a [`JoinToken`] that is never used up.
pub const UNLIMITED_USES: u32 = u32::MAX;
/// The account of the consoles of Compose and Helm. They renew while they run, and get a new identity when they start.
pub const CONSOLE_ACCOUNT: &str = "user/mosec-console";

/// Error when creating, reading or writing certificates and keys.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    #[error("cannot create the certificate")]
    Issue(#[from] rcgen::Error),
    #[error("cannot set up TLS")]
    Setup(#[from] rustls::Error),
    #[error("invalid {what}: {reason}")]
    Invalid { what: &'static str, reason: String },
    #[error(transparent)]
    Name(#[from] InvalidName),
    #[error("the certificate does not identify its owner: {0}")]
    UnknownOwner(String),
    #[error("cannot access {}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("{} belongs to another certificate authority: choose a different directory", .0.display())]
    OtherCa(PathBuf),
    #[error("the certificate in {} has the role {found}, expected {expected}", path.display())]
    Role {
        path: PathBuf,
        found: &'static str,
        expected: &'static str,
    },
}

impl TlsError {
    fn invalid(what: &'static str, reason: impl ToString) -> Self {
        Self::Invalid {
            what,
            reason: reason.to_string(),
        }
    }
}

#[cfg(test)]
mod tests;
