//! Applies the commands for certificates, revocations and the certificate authority.

use std::sync::Arc;

use mosec_types::{NodeId, RotationStep};

use super::Effect;
use crate::state::format::{SIXTH, THIRD};
use crate::state::limits::MAX_REVOCATIONS;
use crate::state::model::Model;
use crate::state::model::audit::Origin;
use crate::state::model::identities::CertificateRecord;
use crate::state::model::tokens::{self, NewToken, TokenUse};
use crate::state::reply::{Peer, Refusal, Reply};

pub(super) fn create_token(model: &mut Model, token: NewToken, origin: Origin) -> Result<Effect, Refusal> {
    // Members of earlier releases keep these tokens, and all members must have the same state.
    if model.format >= THIRD {
        model.tokens.forget_revoked(origin.at_unix_ms);
    }
    // A leader whose clock is ahead must not remove valid tokens.
    if model.format < SIXTH || model.tokens.is_full() {
        model.tokens.forget_expired(origin.at_unix_ms);
    }
    model.tokens.create(token, origin)?;
    Ok(Effect::ChangedOutsideTopology)
}

pub(super) fn reserve_name(model: &mut Model, peer: &Peer, until_unix_ms: u64) -> Effect {
    model.tokens.reserve_name(peer, until_unix_ms);
    Effect::ChangedOutsideTopology
}

/// Uses a token, and records the certificate that its user gets.
pub(super) fn join(model: &mut Model, usage: TokenUse, now_unix_ms: u64) -> Result<Effect, Refusal> {
    let peer = tokens::join(model, &usage, now_unix_ms)?;
    if let (Some(issuer), Some(token)) = (usage.issuer, model.tokens.get(&usage.id)) {
        // The clocks of leaders differ, so the order of identities and revocations must not depend on them.
        let account = peer.0.account();
        let earlier = model.trust.revoked.get(&account).copied();
        let earlier = earlier.max(model.identities.last_created(&account));
        let certificate = CertificateRecord {
            peer: peer.clone(),
            created_unix_ms: earlier.map_or(0, |time| time.saturating_add(1)).max(now_unix_ms),
            renewals: 0,
            key: usage.key,
            expires_at_unix_ms: now_unix_ms.saturating_add(usage.cert_ttl_ms.unwrap_or(0)),
            issuer,
            pipelines: token.new.pipelines.clone(),
        };
        let invited_by = Some(token.created.by.clone());
        model.identities.insert(certificate, invited_by, now_unix_ms);
    }
    Ok(Effect::Joined(peer))
}

/// Records a certificate that is in use, and the member that uses it.
pub(super) fn note(
    model: &mut Model,
    certificate: CertificateRecord,
    member: Option<u64>,
    now_unix_ms: u64,
) -> Result<Effect, Refusal> {
    if let Some(member) = member.filter(|member| !model.retired_members.contains(member)) {
        model
            .identities
            .members
            .insert(member, certificate.peer.0.name.clone());
    }
    model.identities.note(certificate, now_unix_ms);
    Ok(Effect::ChangedOutsideTopology)
}

/// Replaces the certificate `old`. The audit trail gets only the first attempt of a copy, which could otherwise fill it.
pub(super) fn renew(
    model: &mut Model,
    version: u64,
    (old, new): (&CertificateRecord, CertificateRecord),
    at_unix_ms: u64,
) -> Result<Effect, Refusal> {
    if let Err(refusal) = model.identities.check_renewal(&model.trust, old, &new) {
        if matches!(refusal, Refusal::KeyReplaced(_)) && model.identities.reveals_copy(old) {
            model.identities.mark_copied(&old.peer.0);
            let by = old.peer.0.to_string();
            let action = format!("renew {}", old.peer.0);
            let reply = Reply::Refused(refusal.clone());
            model
                .audit
                .record(version, Origin { by, at_unix_ms }, action, &reply);
        }
        return Err(refusal);
    }
    model.tokens.reserve_name(&new.peer, new.expires_at_unix_ms);
    model.identities.insert(new, None, at_unix_ms);
    Ok(Effect::ChangedOutsideTopology)
}

/// Revokes the identities of an account that were created until `until_unix_ms`. Without that time, revokes all of them,
/// and the tokens that would bring the account back.
pub(super) fn revoke(
    model: &mut Model,
    account: String,
    until_unix_ms: Option<u64>,
    origin: &Origin,
) -> Result<Effect, Refusal> {
    let mut members = model.identities.members.iter();
    let user = members
        .find(|(member, name)| member_account(name) == account && !model.retired_members.contains(member));
    match (user, until_unix_ms) {
        (Some((&member, _)), None) => return Err(Refusal::MemberIdentity { account, member }),
        // A gateway or agent has reported the former history. It must not make the members reject each other.
        (Some(_), until) if until >= model.identities.last_created(&account) => {
            return Ok(Effect::AlreadyDone);
        }
        _ => {}
    }
    if model.trust.revoked.len() >= MAX_REVOCATIONS && !model.trust.revoked.contains_key(&account) {
        return Err(Refusal::TooManyRevocations(MAX_REVOCATIONS));
    }
    let until = until_unix_ms.unwrap_or_else(|| {
        // A token that seems to have expired is open again if the leader's clock is set back.
        let open_at = if model.format >= SIXTH {
            0
        } else {
            origin.at_unix_ms
        };
        model.tokens.revoke_account(&account, origin, open_at);
        origin
            .at_unix_ms
            .max(model.identities.last_created(&account).unwrap_or(0))
    });
    let known = Arc::make_mut(&mut model.trust)
        .revoked
        .entry(account)
        .or_default();
    *known = until.max(*known);
    Ok(Effect::Changed)
}

/// Prepares the revocation of a member that is about to be removed.
pub(super) fn retire_member(model: &mut Model, member: u64) {
    // A member that has never recorded its name, because it has not run since a restore, probably has the default one.
    if model.format >= THIRD
        && let Ok(name) = NodeId::new(format!("control-{member}"))
    {
        model.identities.members.entry(member).or_insert(name);
    }
}

/// Revokes the identity of a removed member, unless another member uses the same name.
pub(super) fn revoke_member(model: &mut Model, member: u64, origin: &Origin) -> Result<Effect, Refusal> {
    let name = model.identities.members.remove(&member);
    let name = name.filter(|name| !model.identities.members.values().any(|other| other == name));
    match name {
        Some(name) => revoke(model, member_account(&name), None, origin),
        None => Ok(Effect::ChangedOutsideTopology),
    }
}

/// Returns the account of a member with this name in its certificate.
pub fn member_account(name: &NodeId) -> String {
    format!("control-plane/{name}")
}

/// Takes a step in the replacement of the certificate authority. The last one leaves only one authority.
pub(super) fn set_authorities(model: &mut Model, authorities: Vec<String>, step: RotationStep) -> Effect {
    let trust = Arc::make_mut(&mut model.trust);
    trust.authorities = authorities;
    trust.step = step;
    Effect::Changed
}

#[cfg(test)]
mod tests;
