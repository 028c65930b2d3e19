//! The model of the identities of one agent, and of the certificate authority. Marks represent times, keys and authorities.

use super::{Outcome, Rejection, State, state_after};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Certificate {
    pub created: u64,
    pub renewals: u64,
    pub key: u64,
}

impl Certificate {
    pub fn renewed(self, key: u64) -> Self {
        let renewals = self.renewals + 1;
        Self {
            renewals,
            key,
            ..self
        }
    }
}

/// The record of the agent, in the model or in a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Identity {
    pub newest: Option<Certificate>,
    pub revoked_until: Option<u64>,
    pub authority: Option<u64>,
}

impl State {
    /// Returns the state after a renewal, or `None` if the call cannot have this outcome.
    pub(super) fn renew(&self, from: Certificate, key: u64, outcome: &Outcome) -> Option<Self> {
        let is_replaced = |newest: Certificate| {
            newest != from && (newest.created, newest.renewals) >= (from.created, from.renewals)
        };
        if self.identity.revoked_until >= Some(from.created) {
            return state_after(self, Err(Rejection::Revoked), outcome);
        }
        if self.identity.newest.is_some_and(is_replaced) {
            return state_after(self, Err(Rejection::KeyReplaced), outcome);
        }
        let mut after = self.clone();
        after.identity.newest = Some(from.renewed(key));
        match outcome {
            // The topology does not change, so the response has the current version.
            Outcome::Done(Some(version)) if *version >= self.version => after.version = *version,
            Outcome::Unknown => {}
            _ => return None,
        }
        Some(after)
    }

    /// A revocation covers the newest certificate, even if the clock is behind.
    pub(super) fn revoke(&self, now: u64, outcome: &Outcome) -> Option<Self> {
        let mut after = self.clone();
        let created = self.identity.newest.map(|newest| newest.created);
        after.identity.revoked_until = self.identity.revoked_until.max(created).max(Some(now));
        state_after(self, Ok(after), outcome)
    }

    pub(super) fn set_authority(&self, mark: u64, outcome: &Outcome) -> Option<Self> {
        let mut after = self.clone();
        after.identity.authority = Some(mark);
        state_after(self, Ok(after), outcome)
    }
}
