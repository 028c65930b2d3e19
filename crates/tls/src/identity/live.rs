//! An identity that follows its cluster while it is in use: renewals, revocations of others, and a new authority.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mosec_types::{RotationStep, Trust};
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::CertificateDer;
use tokio::sync::watch;

use crate::certificate::Certificate;
use crate::certificate::peer::{PeerIdentity, Role};
use crate::error::TlsError;
use crate::fingerprint::Fingerprint;
use crate::identity::Identity;
use crate::identity::authorities::Authorities;

/// The reason why a certificate that was valid is no longer accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Distrust {
    #[error("the identity of {0} was revoked")]
    Revoked(PeerIdentity),
    #[error("the certificate of {0} is from a certificate authority that was replaced")]
    FormerAuthority(PeerIdentity),
}

/// An identity whose certificate, key and trust can change. Clones share it.
///
/// New connections use the new certificate. Existing connections keep the old one.
#[derive(Clone)]
pub struct LiveIdentity(Arc<Shared>);

struct Shared {
    state: watch::Sender<State>,
    has_seen_renewed_member: AtomicBool,
}

struct State {
    identity: Arc<Identity>,
    trust: Arc<Trust>,
    /// The step of a replacement of the authority, if the identity trusts its two authorities.
    step: Option<RotationStep>,
}

impl State {
    /// Gives the identity the authorities of the cluster, if they continue its own.
    ///
    /// Others come from an earlier state, such as a saved topology, or from before an operator replaced all identities by
    /// hand. They would cut this process off, or bring a replaced authority back.
    fn adopt_authorities(&mut self) {
        self.step = None;
        let Ok(listed) = Authorities::from_list(&self.trust.authorities) else {
            return;
        };
        let own = self.identity.authorities();
        if !listed.contains(self.identity.certificate().issuer)
            || !own.contains(Some(listed.fingerprints()[0]))
        {
            return;
        }
        self.step = self.trust.rotation();
        if listed.fingerprints() != own.fingerprints() {
            self.identity = Arc::new(self.identity.with_authorities(listed));
        }
    }

    fn check(&self, certificate: &Certificate) -> Result<(), Distrust> {
        let (peer, created) = (certificate.peer(), certificate.claims.lineage.created_unix_ms);
        if self.trust.is_revoked(&peer.account(), created) {
            Err(Distrust::Revoked(peer.clone()))
        } else if !self.identity.authorities().contains(certificate.issuer) {
            Err(Distrust::FormerAuthority(peer.clone()))
        } else {
            Ok(())
        }
    }
}

impl LiveIdentity {
    pub fn current(&self) -> Arc<Identity> {
        self.0.state.borrow().identity.clone()
    }

    /// Uses `next` for new connections.
    ///
    /// # Errors
    ///
    /// Returns an error if `next` has another owner, or belongs to another cluster.
    pub fn replace(&self, next: Identity) -> Result<(), TlsError> {
        self.current().check_successor(&next)?;
        self.0.state.send_modify(|state| {
            state.identity = Arc::new(next);
            state.adopt_authorities();
        });
        Ok(())
    }

    /// Applies the revocations and authorities of the cluster to new and existing connections.
    pub fn set_trust(&self, trust: &Arc<Trust>) {
        self.0.state.send_if_modified(|state| {
            let is_new = !Arc::ptr_eq(&state.trust, trust) && state.trust != *trust;
            state.trust = trust.clone();
            if is_new {
                state.adopt_authorities();
            }
            is_new
        });
    }

    /// Returns the step of the replacement of the authority, if one is in progress.
    pub fn rotation(&self) -> Option<RotationStep> {
        self.0.state.borrow().step
    }

    /// Returns the authority that signs new certificates.
    pub fn signing_authority(&self) -> Option<Fingerprint> {
        let state = self.0.state.borrow();
        match state.step {
            Some(RotationStep::Renew | RotationStep::RenewMembers) => {
                state.identity.authorities().fingerprints().last().copied()
            }
            Some(RotationStep::Trust) | None => state.identity.certificate().issuer,
        }
    }

    /// Returns whether it is this owner's turn to get a certificate of the new authority.
    pub fn needs_new_authority(&self) -> bool {
        let current = self.current();
        let turn = match current.role() {
            Role::ControlPlane => RotationStep::RenewMembers,
            _ => RotationStep::Renew,
        };
        self.rotation() >= Some(turn) && self.signing_authority() != current.certificate().issuer
    }

    /// Returns the identity without the old authority, if a member has shown that its replacement ends. Clients that do
    /// not watch the topology learn it only in this way.
    pub fn without_former_authority(&self) -> Option<Identity> {
        let current = self.current();
        let successor = current.authorities().successor()?;
        let has_ended = self.0.has_seen_renewed_member.load(Ordering::Relaxed);
        let last = Authorities::from_pem(&current.authorities().list().pop()?).ok()?;
        (has_ended && current.certificate().issuer == Some(successor)).then(|| current.with_authorities(last))
    }

    /// Reads the certificates that a peer has presented.
    pub fn inspect(&self, chain: &[CertificateDer<'_>]) -> Result<Certificate, TlsError> {
        self.current().authorities().inspect(chain)
    }

    /// Returns an error if a certificate is revoked, or its authority is not trusted.
    pub fn check(&self, certificate: &Certificate) -> Result<(), Distrust> {
        self.0.state.borrow().check(certificate)
    }

    /// Waits until [`LiveIdentity::check`] fails with a reason for which `matters` is true.
    pub async fn until_distrusted(
        &self,
        certificate: &Certificate,
        matters: fn(&Distrust) -> bool,
    ) -> Distrust {
        let mut changes = self.changes();
        loop {
            if let Some(reason) = self.check(certificate).err().filter(matters) {
                return reason;
            }
            changes.next().await;
        }
    }

    /// Returns a receiver for the changes after this call.
    pub fn changes(&self) -> IdentityChanges {
        IdentityChanges(self.0.state.subscribe())
    }

    /// Records the verified certificate of a server.
    pub(crate) fn observe_server(&self, certificate: &Certificate) {
        let successor = self.current().authorities().successor();
        if certificate.peer().role == Role::ControlPlane
            && successor.is_some()
            && certificate.issuer == successor
        {
            self.0.has_seen_renewed_member.store(true, Ordering::Relaxed);
        }
    }
}

/// Notifies of the changes of a [`LiveIdentity`].
pub struct IdentityChanges(watch::Receiver<State>);

impl IdentityChanges {
    /// Waits until the certificate or the trust has changed.
    pub async fn next(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

impl From<Identity> for LiveIdentity {
    fn from(identity: Identity) -> Self {
        let state = State {
            identity: Arc::new(identity),
            trust: Arc::default(),
            step: None,
        };
        Self(Arc::new(Shared {
            state: watch::Sender::new(state),
            has_seen_renewed_member: AtomicBool::new(false),
        }))
    }
}

impl From<&Identity> for LiveIdentity {
    fn from(identity: &Identity) -> Self {
        identity.clone().into()
    }
}

impl From<&LiveIdentity> for LiveIdentity {
    fn from(live: &LiveIdentity) -> Self {
        live.clone()
    }
}

impl fmt::Debug for LiveIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.current().fmt(f)
    }
}

impl ResolvesClientCert for LiveIdentity {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(self.current().certified()))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl ResolvesServerCert for LiveIdentity {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(self.current().certified()))
    }
}

/// Also presents the CA certificate, for clients that only know its fingerprint.
#[derive(Debug)]
pub(crate) struct WithCaCertificate(pub(crate) LiveIdentity);

impl ResolvesServerCert for WithCaCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(self.0.current().certified_with_ca()))
    }
}
