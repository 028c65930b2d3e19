//! The certificates that a cluster accepts: its certificate authorities, without the revoked identities.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Changes to the trust that a process gets from the file `ca.pem` of its identity.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Trust {
    /// For each revoked account, such as `user/ann` or `agent/gpu-1`, a time in milliseconds since 1970. Identities that
    /// were created until then are revoked, with all their renewals.
    pub revoked: BTreeMap<String, u64>,
    /// Certificates of the certificate authorities, as PEM. While the authority is replaced, there are two: the old and
    /// the new one. Empty if it has never been replaced.
    pub authorities: Vec<String>,
    /// Only matters while there are two authorities.
    pub step: RotationStep,
}

/// Progress of the replacement of the certificate authority (ADR 43).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RotationStep {
    /// Processes learn the new authority. The old one still signs.
    #[default]
    Trust,
    /// The new authority signs. Gateways, agents and users renew their certificates.
    Renew,
    /// Members renew their certificates, too. Clients that only know the old authority can no longer connect.
    RenewMembers,
}

impl Trust {
    pub fn is_unused(&self) -> bool {
        self.revoked.is_empty() && self.authorities.is_empty()
    }

    /// Returns whether an identity of `account` that was created at this time is revoked.
    pub fn is_revoked(&self, account: &str, created_unix_ms: u64) -> bool {
        let until = self.revoked.get(account);
        until.is_some_and(|&until| created_unix_ms <= until)
    }

    /// Returns the step of the replacement of the certificate authority, if one is in progress.
    pub fn rotation(&self) -> Option<RotationStep> {
        (self.authorities.len() > 1).then_some(self.step)
    }
}
