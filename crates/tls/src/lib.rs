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
mod error;
mod files;
mod fingerprint;
mod handshake;
pub mod http;
mod identity;
pub mod keyring;
mod pem;
mod token;

pub use api_key::{API_KEY_PREFIX, generate_api_key, hash_api_key};
pub use ca::{ClusterCa, LEAF_LIFETIME, SigningRequest};
pub use certificate::peer::{CONSOLE_ACCOUNT, PeerIdentity, Role, UnknownRole};
pub use certificate::validity::{OutOfDate, Renewal, Validity, parse_lifetime, to_unix_ms};
pub use certificate::{Certificate, Claims, Lineage};
pub use error::TlsError;
pub use files::load_or_create_secret;
pub use fingerprint::Fingerprint;
pub use handshake::limited_stream::LimitedStream;
pub use handshake::{
    ServerDates, client_config, joining_config, server_config, server_config_with_optional_client_auth,
};
pub use identity::Identity;
pub use identity::authorities::Authorities;
pub use identity::live::{Distrust, IdentityChanges, LiveIdentity};
pub use identity::pending_key::PendingKey;
pub use token::{JoinToken, UNLIMITED_USES, hash_secret};

#[cfg(test)]
mod tests;
