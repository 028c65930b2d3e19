//! Access control for API calls.
//!
//! [`table`] defines which roles may make each call. [`layer`] rejects all other calls before decoding
//! their messages. The calls themselves only check that an agent acts for its own node, and apply the [`scopes`] of deployers.

pub(crate) mod cert_issuer;
pub(crate) mod incoming;
pub(crate) mod layer;
pub(crate) mod revocation;
pub(crate) mod scopes;
pub(crate) mod table;

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mosec_tls::{Certificate, PeerIdentity, Role};
use mosec_types::{NodeId, Scope};
use tonic::{Request, Status};

/// The identity of a connection's peer. The server adds it to each request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Caller {
    /// The connection uses plain text. All calls are allowed.
    Unchecked,
    /// The connection uses TLS without a client certificate. Only joining is allowed.
    Anonymous,
    /// The TLS handshake has verified the peer's certificate.
    Peer(Arc<Certificate>),
}

impl Caller {
    pub(crate) fn certificate(&self) -> Option<&Certificate> {
        match self {
            Self::Peer(certificate) => Some(certificate),
            Self::Unchecked | Self::Anonymous => None,
        }
    }

    pub(crate) fn peer(&self) -> Option<&PeerIdentity> {
        self.certificate().map(Certificate::peer)
    }

    /// Returns the pipelines to which the caller is limited.
    pub(crate) fn scope(&self) -> Option<&Scope> {
        self.certificate()?.claims.scope.as_ref()
    }

    /// Returns a caller with the name `x`, whose certificate expires 100 s after 1970 began.
    #[cfg(test)]
    pub(crate) fn for_test(role: Role, scope: Option<&str>) -> Self {
        let (name, not_before) = (mosec_scheduler::fixtures::node_id("x"), SystemTime::UNIX_EPOCH);
        let mut claims = mosec_tls::Claims::new(PeerIdentity { role, name }, not_before);
        claims.scope = scope.map(|text| text.parse().unwrap());
        let not_after = not_before + Duration::from_secs(100);
        Self::Peer(Arc::new(Certificate {
            claims,
            validity: mosec_tls::Validity {
                not_before,
                not_after,
            },
            key: String::new(),
            issuer: None,
        }))
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unchecked => f.write_str("unchecked"),
            Self::Anonymous => f.write_str("without a certificate"),
            Self::Peer(certificate) => certificate.peer().fmt(f),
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
    let Caller::Peer(certificate) = caller else {
        return std::future::pending().await;
    };
    while let Ok(left) = certificate.validity.not_after.duration_since(SystemTime::now())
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

/// Returns the scope of the user who sent a request, or an empty text. If another member forwarded it, this is
/// `forwarded_for`.
pub(crate) fn requesting_scope<T>(request: &Request<T>, forwarded_for: String) -> String {
    let caller = caller(request);
    match caller.peer() {
        Some(peer) if peer.role == Role::ControlPlane => forwarded_for,
        _ => caller.scope().map(ToString::to_string).unwrap_or_default(),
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
