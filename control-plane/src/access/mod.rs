//! Access control for API calls.
//!
//! [`table`] defines which roles may make each call. [`layer`] rejects all other calls before decoding
//! their messages. The calls themselves only check that an agent acts for its own node.

pub(crate) mod cert_issuer;
pub(crate) mod incoming;
pub(crate) mod layer;
pub(crate) mod table;

use std::fmt;
use std::time::{Duration, SystemTime};

use mosec_types::NodeId;
use mosec_wire::tls::{PeerIdentity, Role, TlsError, Validity};
use tonic::{Request, Status};

/// The identity of a connection's peer. The server adds it to each request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Caller {
    /// The connection uses plain text. All calls are allowed.
    Unchecked,
    /// The connection uses TLS without a client certificate. Only joining is allowed.
    Anonymous,
    /// The TLS handshake has verified the peer's certificate.
    Peer(Box<AuthenticatedPeer>),
}

/// A peer with a verified certificate, and the time at which the certificate expires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AuthenticatedPeer {
    pub(crate) peer: PeerIdentity,
    pub(crate) not_after: SystemTime,
}

impl Caller {
    /// Returns the caller for the certificates verified by a handshake.
    pub(crate) fn from_certificates(
        chain: Option<&[rustls_pki_types::CertificateDer<'_>]>,
    ) -> Result<Self, TlsError> {
        let Some(leaf) = chain.and_then(<[_]>::first) else {
            return Ok(Self::Anonymous);
        };
        Ok(Self::Peer(Box::new(AuthenticatedPeer {
            peer: PeerIdentity::from_certificate(leaf)?,
            not_after: Validity::from_certificate(leaf)?.not_after,
        })))
    }

    pub(crate) fn peer(&self) -> Option<&PeerIdentity> {
        match self {
            Self::Peer(authenticated) => Some(&authenticated.peer),
            Self::Unchecked | Self::Anonymous => None,
        }
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unchecked => f.write_str("unchecked"),
            Self::Anonymous => f.write_str("without a certificate"),
            Self::Peer(authenticated) => authenticated.peer.fmt(f),
        }
    }
}

/// Returns the caller of a request. If the server has not added a caller, the request counts as anonymous.
pub(crate) fn caller<T>(request: &Request<T>) -> Caller {
    let found = request.extensions().get::<Caller>();
    found.cloned().unwrap_or(Caller::Anonymous)
}

/// Completes when the caller's certificate expires. Never completes for callers without a certificate.
///
/// Use it to end streams, because access is only checked when they start. The client reconnects with its
/// renewed certificate.
pub(crate) async fn until_certificate_expires(caller: Caller) {
    /// Maximum sleep between checks. It is short, because the clock may change or the host may be suspended.
    const MAX_SLEEP: Duration = Duration::from_secs(60);
    let Caller::Peer(authenticated) = caller else {
        return std::future::pending().await;
    };
    while let Ok(left) = authenticated.not_after.duration_since(SystemTime::now())
        && !left.is_zero()
    {
        tokio::time::sleep(left.min(MAX_SLEEP)).await;
    }
}

/// Returns the name of the user who sent a request. If another member forwarded it, this is `forwarded_for`.
/// Returns an empty name if the connection has no certificate.
pub(crate) fn requesting_user<T>(request: &Request<T>, forwarded_for: &str) -> String {
    match caller(request).peer() {
        Some(peer) if peer.role == Role::ControlPlane => forwarded_for.to_owned(),
        Some(peer) => peer.name.to_string(),
        None => String::new(),
    }
}

/// Returns the only node that the caller may act for, or `None` if it may act for any node.
pub(crate) fn allowed_node<T>(request: &Request<T>) -> Option<NodeId> {
    let caller = caller(request);
    let agent = caller.peer().filter(|peer| peer.role == Role::Agent);
    agent.map(|peer| peer.name.clone())
}

/// Returns an error if `node` is not the `allowed` one. `None` allows all nodes.
pub(crate) fn check_node(allowed: Option<&NodeId>, node: &NodeId) -> Result<(), Status> {
    match allowed {
        Some(allowed) if allowed != node => Err(Status::permission_denied(format!(
            "node {allowed} may not act for node {node}"
        ))),
        _ => Ok(()),
    }
}
