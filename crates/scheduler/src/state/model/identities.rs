//! The newest certificate of each process and user (ADR 42).

use std::collections::BTreeMap;
use std::sync::Arc;

use mosec_tls::{Certificate, Claims, Lineage, PeerIdentity, Role, to_unix_ms};
use mosec_types::{NodeId, Scope, Trust};
use serde::{Deserialize, Serialize};

use crate::state::limits::MAX_IDENTITIES;
use crate::state::reply::{Peer, Refusal};

/// How long an identity is listed after its certificate has expired: one week.
const EXPIRED_TTL_MS: u64 = 7 * 24 * 60 * 60 * 1000;

/// The content of a certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateRecord {
    pub peer: Peer,
    /// The fields of [`Lineage`].
    pub created_unix_ms: u64,
    pub renewals: u64,
    /// Hash of the public key.
    pub key: String,
    pub expires_at_unix_ms: u64,
    /// Fingerprint of the certificate authority.
    pub issuer: String,
    pub pipelines: Option<Scope>,
}

impl CertificateRecord {
    pub fn claims(&self) -> Claims {
        Claims {
            peer: self.peer.0.clone(),
            scope: self.pipelines.clone(),
            lineage: Lineage {
                created_unix_ms: self.created_unix_ms,
                renewals: self.renewals,
            },
        }
    }

    pub fn is_revoked(&self, trust: &Trust) -> bool {
        trust.is_revoked(&self.peer.0.account(), self.created_unix_ms)
    }

    /// Returns whether both are the same step of a lineage. A repeated request gets such a certificate.
    fn is_same_as(&self, other: &Self) -> bool {
        (self.created_unix_ms, self.renewals, &self.key)
            == (other.created_unix_ms, other.renewals, &other.key)
    }

    /// The expiry orders the certificates of earlier releases, which have no lineage.
    fn is_newer_than(&self, other: &Self) -> bool {
        let order = |record: &Self| (record.created_unix_ms, record.renewals, record.expires_at_unix_ms);
        !self.is_same_as(other) && order(self) > order(other)
    }
}

impl From<&Certificate> for CertificateRecord {
    fn from(certificate: &Certificate) -> Self {
        let Claims { peer, scope, lineage } = certificate.claims.clone();
        Self {
            peer: Peer(peer),
            created_unix_ms: lineage.created_unix_ms,
            renewals: lineage.renewals,
            key: certificate.key.clone(),
            expires_at_unix_ms: to_unix_ms(certificate.validity.not_after),
            issuer: certificate
                .issuer
                .map(|issuer| issuer.to_string())
                .unwrap_or_default(),
            pipelines: scope,
        }
    }
}

/// An identity and its newest certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityRecord {
    pub certificate: CertificateRecord,
    /// The user who created the token with which it joined.
    pub invited_by: Option<String>,
    /// Whether a replaced key of this identity has tried to renew, so that there must be a copy.
    pub is_copied: bool,
}

/// The identities that have joined, renewed or connected.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Identities {
    /// By `<role>/<name>`.
    by_owner: Arc<BTreeMap<String, Arc<IdentityRecord>>>,
    /// The name in the certificate of each member. Removed members stay until they are revoked.
    pub members: BTreeMap<u64, NodeId>,
}

impl Identities {
    pub(super) fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    pub fn records(&self) -> impl Iterator<Item = &IdentityRecord> {
        self.by_owner.values().map(|record| &**record)
    }

    pub fn get(&self, peer: &PeerIdentity) -> Option<&IdentityRecord> {
        self.by_owner.get(&peer.to_string()).map(|record| &**record)
    }

    /// Returns the latest time at which an identity of this account was created.
    pub fn last_created(&self, account: &str) -> Option<u64> {
        let name = NodeId::new(account.split_once('/')?.1).ok()?;
        let owners = Role::ALL.map(|role| {
            let name = name.clone();
            PeerIdentity { role, name }
        });
        let records = owners.iter().filter(|peer| peer.account() == account);
        let records = records.filter_map(|peer| self.get(peer));
        records.map(|record| record.certificate.created_unix_ms).max()
    }

    /// Returns whether [`Identities::note`] would record this certificate.
    pub fn is_news(&self, certificate: &CertificateRecord) -> bool {
        let known = self.get(&certificate.peer.0);
        known.is_none_or(|known| certificate.is_newer_than(&known.certificate))
    }

    /// Returns whether no newer key of the owner is known.
    pub fn is_newest(&self, certificate: &CertificateRecord) -> bool {
        let known = self.get(&certificate.peer.0);
        known.is_some_and(|known| known.certificate.is_same_as(certificate)) || self.is_news(certificate)
    }

    /// Checks whether the owner of `old` may get the certificate `new`.
    ///
    /// # Errors
    /// Returns an error if `old` is revoked, or if another key has replaced it.
    pub fn check_renewal(
        &self,
        trust: &Trust,
        old: &CertificateRecord,
        new: &CertificateRecord,
    ) -> Result<(), Refusal> {
        if old.is_revoked(trust) {
            return Err(Refusal::Revoked(old.peer.clone()));
        }
        // The owner asks for the same key again if it has lost the response.
        let known = self.get(&old.peer.0).map(|known| &known.certificate);
        let is_repeat = known.is_some_and(|known| known.is_same_as(new) && new.key != old.key);
        if is_repeat || self.is_newest(old) {
            Ok(())
        } else {
            Err(Refusal::KeyReplaced(old.peer.clone()))
        }
    }

    /// Records a certificate that is in use, unless a newer one is known.
    pub(crate) fn note(&mut self, certificate: CertificateRecord, now_unix_ms: u64) {
        if self.is_news(&certificate) {
            self.insert(certificate, None, now_unix_ms);
        }
    }

    /// Records the newest certificate of its owner.
    pub(crate) fn insert(
        &mut self,
        certificate: CertificateRecord,
        invited_by: Option<String>,
        now_unix_ms: u64,
    ) {
        let owner = certificate.peer.0.to_string();
        let records = Arc::make_mut(&mut self.by_owner);
        let previous = records.remove(&owner);
        if previous.is_none() {
            records.retain(|_, known| {
                known
                    .certificate
                    .expires_at_unix_ms
                    .saturating_add(EXPIRED_TTL_MS)
                    > now_unix_ms
            });
        }
        let previous =
            previous.filter(|known| known.certificate.created_unix_ms == certificate.created_unix_ms);
        if records.len() < MAX_IDENTITIES {
            let record = IdentityRecord {
                certificate,
                invited_by: invited_by.or_else(|| previous.as_ref()?.invited_by.clone()),
                is_copied: previous.is_some_and(|known| known.is_copied),
            };
            records.insert(owner, Arc::new(record));
        }
    }

    /// Returns whether it is the first sign of a copy if the replaced certificate `old` tries to renew. An earlier identity
    /// with the same name is no copy.
    pub fn reveals_copy(&self, old: &CertificateRecord) -> bool {
        let known = self.get(&old.peer.0);
        known
            .is_some_and(|known| !known.is_copied && known.certificate.created_unix_ms == old.created_unix_ms)
    }

    /// Removes a record. If its certificate is still in use, its next connection or renewal records it again.
    pub(crate) fn forget(&mut self, peer: &PeerIdentity) {
        Arc::make_mut(&mut self.by_owner).remove(&peer.to_string());
    }

    pub(crate) fn mark_copied(&mut self, peer: &PeerIdentity) {
        if let Some(known) = Arc::make_mut(&mut self.by_owner).get_mut(&peer.to_string()) {
            Arc::make_mut(known).is_copied = true;
        }
    }
}
