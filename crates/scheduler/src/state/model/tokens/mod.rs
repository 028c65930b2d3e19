//! Join tokens: credentials to join the cluster, limited in time and number of uses.
//!
//! The state only contains a hash of each secret. Each use is a command in the log, so that two joins through
//! different members cannot both take the last use. The command also carries the time, from the clock of the
//! leader.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use mosec_tls::{PeerIdentity, Role, UNLIMITED_USES};
use mosec_types::{NodeId, Scope};
use serde::{Deserialize, Serialize};

use super::audit::Origin;
use super::{Model, is_zero};
use crate::state::limits::{MAX_NAMES, MAX_TOKENS, MAX_USES};
use crate::state::reply::{Peer, Refusal, TokenProblem};

/// How long an expired or revoked token is kept, so that late joiners get a specific error: one week.
const EXPIRED_TOKEN_TTL_MS: u64 = 7 * 24 * 60 * 60 * 1000;
/// Minimum time that names stay reserved after a restore, counted from the time of the backup. Certificates
/// may have been renewed after the backup, so this is longer than usual values of `--cert-ttl`.
const MIN_RESERVATION_MS: u64 = 400 * 24 * 60 * 60 * 1000;
/// How long a name stays reserved after its last certificate has expired. A host with a slow clock still
/// accepts the expired certificate, and must not see two processes with one name.
const NAME_MARGIN_MS: u64 = 24 * 60 * 60 * 1000;
/// Beginning of the reserved names of users.
const USER_PREFIX: &str = "person/";

/// A new token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewToken {
    pub id: String,
    pub secret_hash: String,
    /// Name of the role that joiners get.
    pub role: String,
    /// The only name that may join, even if it is taken. If `None`, any free name may join.
    pub name: Option<NodeId>,
    pub expires_at_unix_ms: u64,
    pub uses: u32,
    /// The pipelines to which deployers are limited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pipelines: Option<Scope>,
    /// Beginning of all names that may join, even if they are taken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name_prefix: Option<String>,
}

impl NewToken {
    pub fn is_unlimited(&self) -> bool {
        self.uses == UNLIMITED_USES
    }

    /// Returns whether the token is valid for names that are taken.
    fn reuses_names(&self) -> bool {
        self.name.is_some() || self.name_prefix.is_some()
    }
}

/// An attempt to join with a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenUse {
    pub id: String,
    pub secret_hash: String,
    /// Names of the roles that the joiner accepts. Empty for any role.
    pub roles: Vec<String>,
    /// The requested name. If `None`, the token's name is used.
    pub name: Option<NodeId>,
    /// The name to use if neither the joiner nor the token has one.
    #[serde(default)]
    pub fallback: Option<NodeId>,
    /// Hash of the joiner's public key.
    pub key: String,
    /// Lifetime of the certificate to issue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cert_ttl_ms: Option<u64>,
    /// Fingerprint of the authority that will sign the certificate. If set, the certificate is recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<String>,
}

/// A token and its uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    #[serde(flatten)]
    pub new: NewToken,
    pub created: Origin,
    /// Names and keys that have joined with this token, oldest first.
    #[serde(default)]
    pub used_by: Vec<(Peer, String)>,
    /// Number of uses that were removed from `used_by`. Only tokens with unlimited uses have such.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub earlier_uses: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked: Option<Origin>,
}

/// All tokens and reserved names.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Tokens {
    by_id: BTreeMap<String, Arc<Token>>,
    /// Reserved names as `<role>/<name>`, or `person/<name>` for all roles of users. Users share one
    /// namespace, so that names in the audit trail are unambiguous.
    taken: Arc<BTreeSet<String>>,
    /// Expiry of the last certificate of each reserved name, in milliseconds since 1970. A name without an
    /// entry stays reserved.
    #[serde(default, skip_serializing_if = "is_empty")]
    expiries: Arc<BTreeMap<String, u64>>,
}

fn is_empty(expiries: &Arc<BTreeMap<String, u64>>) -> bool {
    expiries.is_empty()
}

/// Whether a token can still be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenState {
    Open,
    UsedUp,
    Expired,
    Revoked,
}

impl TokenState {
    pub fn name(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::UsedUp => "used up",
            Self::Expired => "expired",
            Self::Revoked => "revoked",
        }
    }
}

impl Token {
    pub fn state(&self, now_unix_ms: u64) -> TokenState {
        let uses = usize::try_from(self.new.uses).unwrap_or(usize::MAX);
        if self.revoked.is_some() {
            TokenState::Revoked
        } else if self.used_by.len() >= uses {
            TokenState::UsedUp
        } else if now_unix_ms >= self.new.expires_at_unix_ms {
            TokenState::Expired
        } else {
            TokenState::Open
        }
    }

    /// Returns whether the token is no longer listed, and may be removed.
    pub fn has_long_expired(&self, now_unix_ms: u64) -> bool {
        self.new.expires_at_unix_ms.saturating_add(EXPIRED_TOKEN_TTL_MS) <= now_unix_ms
    }

    /// Returns whether the token has more than twice its lifetime left, because a leader whose clock was ahead has created
    /// it. The leader checks this before it logs a use, because earlier releases must apply the log in the same way.
    pub fn is_from_the_future(&self, now_unix_ms: u64) -> bool {
        let lifetime_ms = self
            .new
            .expires_at_unix_ms
            .saturating_sub(self.created.at_unix_ms);
        self.created.at_unix_ms.saturating_sub(now_unix_ms) > lifetime_ms
    }

    /// Returns the identity that `usage` gets, and whether `usage` repeats an earlier join with the same key. Does
    /// not check whether the name is free.
    fn identity_for(&self, usage: &TokenUse, now_unix_ms: u64) -> Result<(Peer, bool), TokenProblem> {
        if self.new.secret_hash != usage.secret_hash {
            return Err(TokenProblem::WrongSecret);
        }
        if let Some(by) = &self.revoked {
            return Err(TokenProblem::Revoked { by: by.by.clone() });
        }
        let ago_ms = now_unix_ms.checked_sub(self.new.expires_at_unix_ms);
        if let Some(ago_ms) = ago_ms {
            return Err(TokenProblem::Expired { ago_s: ago_ms / 1000 });
        }
        // A joiner that lost the response may repeat the request with the same key.
        if let Some((peer, _)) = self.used_by.iter().find(|(_, key)| *key == usage.key) {
            return Ok((peer.clone(), true));
        }
        if self.state(now_unix_ms) == TokenState::UsedUp {
            let last = self.used_by.last().map(|(peer, _)| peer.0.to_string());
            return Err(TokenProblem::UsedUp {
                uses: self.new.uses,
                last: last.unwrap_or_default(),
            });
        }
        let role = self.new.role.parse::<Role>();
        let role = role.map_err(|_| TokenProblem::UnknownRole(self.new.role.clone()))?;
        if !usage.roles.is_empty() && !usage.roles.contains(&self.new.role) {
            return Err(TokenProblem::WrongRole {
                role: self.new.role.clone(),
                expected: usage.roles.join(" or "),
            });
        }
        let name = match (&self.new.name, usage.name.as_ref()) {
            (Some(name), Some(found)) if name != found => {
                return Err(TokenProblem::WrongName {
                    name: name.clone(),
                    found: found.clone(),
                });
            }
            (Some(name), _) | (None, Some(name)) => name.clone(),
            (None, None) => usage.fallback.clone().ok_or(TokenProblem::NoName)?,
        };
        if let Some(prefix) = &self.new.name_prefix
            && !name.as_str().starts_with(prefix)
        {
            let prefix = prefix.clone();
            return Err(TokenProblem::WrongPrefix { prefix, found: name });
        }
        Ok((Peer(PeerIdentity { role, name }), false))
    }
}

impl Tokens {
    /// Returns the tokens in the order in which they expire.
    pub fn list(&self) -> Vec<&Token> {
        let mut tokens: Vec<_> = self.by_id.values().map(|token| &**token).collect();
        tokens.sort_by_key(|token| token.new.expires_at_unix_ms);
        tokens
    }

    pub fn get(&self, id: &str) -> Option<&Token> {
        self.by_id.get(id).map(|token| &**token)
    }

    /// Returns the accounts with reserved names, and the expiry of their last certificates.
    pub fn accounts(&self) -> impl Iterator<Item = (String, Option<u64>)> {
        let account = |name: &String| {
            name.strip_prefix(USER_PREFIX)
                .map_or(name.clone(), |name| format!("user/{name}"))
        };
        self.taken
            .iter()
            .map(move |name| (account(name), self.expiries.get(name).copied()))
    }

    pub(crate) fn create(&mut self, token: NewToken, origin: Origin) -> Result<(), Refusal> {
        let refused = |problem| refusal(&token.id, problem);
        if token.role.parse::<Role>().is_err() {
            return Err(refused(TokenProblem::UnknownRole(token.role.clone())));
        }
        match self.by_id.get(&token.id) {
            // The client repeats the request because it lost the response.
            Some(known) if known.new.secret_hash == token.secret_hash => return Ok(()),
            Some(_) => return Err(refused(TokenProblem::Exists)),
            None if self.by_id.len() >= MAX_TOKENS => return Err(refused(TokenProblem::TooMany)),
            None => {}
        }
        let stored = Token {
            new: token,
            created: origin,
            used_by: Vec::new(),
            earlier_uses: 0,
            revoked: None,
        };
        self.by_id.insert(stored.new.id.clone(), Arc::new(stored));
        Ok(())
    }

    pub(crate) fn is_full(&self) -> bool {
        self.by_id.len() >= MAX_TOKENS
    }

    pub(crate) fn forget_expired(&mut self, now_unix_ms: u64) {
        self.by_id.retain(|_, token| !token.has_long_expired(now_unix_ms));
    }

    /// Removes tokens that were revoked long ago. Those without an expiry would otherwise stay forever.
    pub(crate) fn forget_revoked(&mut self, now_unix_ms: u64) {
        let is_recent =
            |revoked: &Origin| revoked.at_unix_ms.saturating_add(EXPIRED_TOKEN_TTL_MS) > now_unix_ms;
        self.by_id
            .retain(|_, token| token.revoked.as_ref().is_none_or(is_recent));
    }

    pub(crate) fn revoke(&mut self, id: &str, origin: Origin) -> Result<(), Refusal> {
        let token = self.by_id.get_mut(id);
        let token = token.ok_or_else(|| refusal(id, TokenProblem::Unknown))?;
        // Keep the first revocation.
        if token.revoked.is_none() {
            Arc::make_mut(token).revoked = Some(origin);
        }
        Ok(())
    }

    /// Revokes the tokens that are for an account or that it has created, if they are open at `open_at_unix_ms`. Also keeps
    /// the account from repeating its joins.
    pub(crate) fn revoke_account(&mut self, account: &str, origin: &Origin, open_at_unix_ms: u64) {
        for token in self.by_id.values_mut().map(Arc::make_mut) {
            let owner = token.new.role.parse().ok().zip(token.new.name.clone());
            let is_for = owner.is_some_and(|(role, name)| PeerIdentity { role, name }.account() == account);
            let is_from = account.strip_prefix("user/") == Some(&token.created.by);
            if (is_for || is_from) && token.state(open_at_unix_ms) == TokenState::Open {
                token.revoked = Some(origin.clone());
            }
            let uses = token
                .used_by
                .iter_mut()
                .filter(|(peer, _)| peer.0.account() == account);
            uses.for_each(|(_, key)| key.clear());
        }
    }

    /// Returns whether a process or user with this name has joined with a token.
    pub fn has_joined(&self, peer: &PeerIdentity) -> bool {
        self.taken.contains(&name_key(peer))
    }

    /// Keeps a name reserved until its new certificate expires. Does nothing if the name is not reserved.
    pub(crate) fn reserve_name(&mut self, Peer(peer): &Peer, until_unix_ms: u64) {
        if self.has_joined(peer) {
            let until = Arc::make_mut(&mut self.expiries)
                .entry(name_key(peer))
                .or_default();
            *until = until_unix_ms.max(*until);
        }
    }

    /// Extends the reservations of all names after a restore, because their certificates may have been
    /// renewed after the backup.
    pub(crate) fn extend_expiries(&mut self, backup_unix_ms: u64) {
        let latest_expiry = backup_unix_ms.saturating_add(MIN_RESERVATION_MS);
        for expiry in Arc::make_mut(&mut self.expiries).values_mut() {
            *expiry = latest_expiry.max(*expiry);
        }
    }

    fn has_expired(&self, name: &str, now_unix_ms: u64) -> bool {
        let until = self.expiries.get(name);
        until.is_some_and(|until| until.saturating_add(NAME_MARGIN_MS) <= now_unix_ms)
    }

    fn count_taken_names(&self, now_unix_ms: u64) -> usize {
        let names = self.taken.iter();
        names.filter(|name| !self.has_expired(name, now_unix_ms)).count()
    }

    /// Frees names whose certificates have expired.
    fn free_expired_names(&mut self, now_unix_ms: u64) {
        let names = self.expiries.keys();
        let expired: BTreeSet<_> = names
            .filter(|name| self.has_expired(name, now_unix_ms))
            .cloned()
            .collect();
        if expired.is_empty() {
            return;
        }
        Arc::make_mut(&mut self.taken).retain(|name| !expired.contains(name));
        Arc::make_mut(&mut self.expiries).retain(|name, _| !expired.contains(name));
        // Clear the keys that joined with these names. Otherwise, they could repeat their joins after the
        // names have been given to others.
        let is_freed = |(peer, _): &(Peer, String)| expired.contains(&name_key(&peer.0));
        for token in self.by_id.values_mut() {
            if token.used_by.iter().any(is_freed) {
                let users = Arc::make_mut(token).used_by.iter_mut();
                users
                    .filter(|user| is_freed(user))
                    .for_each(|(_, key)| key.clear());
            }
        }
    }
}

/// Returns the identity that a join would get, and whether it repeats an earlier join. Changes nothing.
///
/// # Errors
/// Returns the reason if the token does not allow this join.
pub fn check_join(model: &Model, usage: &TokenUse, now_unix_ms: u64) -> Result<(Peer, bool), Refusal> {
    let refused = |problem| refusal(&usage.id, problem);
    let tokens = &model.tokens;
    let token = tokens
        .by_id
        .get(&usage.id)
        .ok_or_else(|| refused(TokenProblem::Unknown))?;
    let (peer, is_repeat) = token.identity_for(usage, now_unix_ms).map_err(refused)?;
    if !is_repeat {
        let is_node = peer.0.role == Role::Agent && model.nodes.contains_key(&peer.0.name);
        let name = name_key(&peer.0);
        let is_taken = is_node || (tokens.taken.contains(&name) && !tokens.has_expired(&name, now_unix_ms));
        if !token.new.reuses_names() && is_taken {
            return Err(refused(TokenProblem::NameTaken(peer.0.name.to_string())));
        }
        let is_full =
            || tokens.taken.len() >= MAX_NAMES && tokens.count_taken_names(now_unix_ms) >= MAX_NAMES;
        if !token.new.reuses_names() && is_full() {
            return Err(refused(TokenProblem::TooManyNames));
        }
    }
    Ok((peer, is_repeat))
}

/// Uses a token for one join. A repeated join with the same key does not count as another use.
pub(crate) fn join(model: &mut Model, usage: &TokenUse, now_unix_ms: u64) -> Result<Peer, Refusal> {
    let (peer, is_repeat) = check_join(model, usage, now_unix_ms)?;
    if !is_repeat {
        let tokens = &mut model.tokens;
        tokens.free_expired_names(now_unix_ms);
        if let Some(token) = tokens.by_id.get_mut(&usage.id) {
            let user = (peer.clone(), usage.key.clone());
            Arc::make_mut(token).used_by.push(user);
        }
        if tokens.taken.len() < MAX_NAMES {
            Arc::make_mut(&mut tokens.taken).insert(name_key(&peer.0));
        }
        forget_old_uses(model, &usage.id);
    }
    // A repeated join gets a new certificate, which expires later.
    if let Some(ttl) = usage.cert_ttl_ms {
        model.tokens.reserve_name(&peer, now_unix_ms.saturating_add(ttl));
    }
    Ok(peer)
}

/// Returns the accounts that have joined with a token for unlimited uses, except those of registered nodes.
pub fn fleet_accounts_without_node(model: &Model) -> BTreeSet<String> {
    let tokens = model
        .tokens
        .by_id
        .values()
        .filter(|token| token.new.is_unlimited());
    let peers = tokens
        .flat_map(|token| &token.used_by)
        .map(|(Peer(peer), _)| peer);
    let peers = peers.filter(|peer| peer.role != Role::Agent || !model.nodes.contains_key(&peer.name));
    peers.map(PeerIdentity::account).collect()
}

/// Forgets the oldest uses of a token with unlimited uses, with their names and certificates. Otherwise, a fleet that
/// replaces its hosts would fill the state long before their certificates expire.
fn forget_old_uses(model: &mut Model, id: &str) {
    let tokens = &mut model.tokens;
    let token = tokens.by_id.get_mut(id).filter(|token| token.new.is_unlimited());
    let Some(token) = token.map(Arc::make_mut) else {
        return;
    };
    let mut names = BTreeSet::new();
    let mut others = 0;
    let mut kept = Vec::new();
    for (peer, key) in std::mem::take(&mut token.used_by).into_iter().rev() {
        let is_latest = names.insert(peer.0.name.clone());
        let is_node = peer.0.role == Role::Agent && model.nodes.contains_key(&peer.0.name);
        others += u32::from(is_latest && !is_node);
        if is_latest && (is_node || others <= MAX_USES) {
            kept.push((peer, key));
            continue;
        }
        token.earlier_uses += 1;
        if is_latest {
            Arc::make_mut(&mut tokens.taken).remove(&name_key(&peer.0));
            Arc::make_mut(&mut tokens.expiries).remove(&name_key(&peer.0));
            model.identities.forget(&peer.0);
        }
    }
    token.used_by.extend(kept.into_iter().rev());
}

/// Returns the key under which a name is reserved.
fn name_key(peer: &PeerIdentity) -> String {
    if peer.role.is_user() {
        format!("{USER_PREFIX}{}", peer.name)
    } else {
        peer.to_string()
    }
}

fn refusal(id: &str, problem: TokenProblem) -> Refusal {
    let id = id.to_owned();
    Refusal::Token { id, problem }
}

impl fmt::Display for NewToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = &self.id;
        let role = &self.role;
        let uses = self.uses;
        write!(f, "token {id} (role: {role}, ")?;
        if let Some(name) = &self.name {
            write!(f, "name: {name}, ")?;
        }
        if let Some(prefix) = &self.name_prefix {
            write!(f, "names: {prefix}*, ")?;
        }
        if let Some(pipelines) = &self.pipelines {
            write!(f, "pipelines: {pipelines}, ")?;
        }
        if self.is_unlimited() {
            write!(f, "uses: unlimited)")
        } else {
            write!(f, "uses: {uses})")
        }
    }
}

#[cfg(test)]
mod tests;
