//! Commands that change secrets, and the rules for using them.

use std::collections::BTreeSet;
use std::sync::Arc;

use mosec_types::{PipelineName, PipelineSpec, Scope, SecretName};

use super::Effect;
use crate::state::command::{Rekeyed, ScopeChange, SecretChange};
use crate::state::limits::MAX_SECRETS;
use crate::state::model::Model;
use crate::state::model::audit::Origin;
use crate::state::model::secrets::Secret;
use crate::state::reply::{Refusal, SecretProblem};

pub(super) fn set(
    model: &mut Model,
    version: u64,
    change: SecretChange,
    origin: Origin,
) -> Result<Effect, Refusal> {
    let SecretChange {
        name,
        value,
        scope,
        limit,
    } = change;
    let mut secret = match find(model, &name, limit.as_ref())? {
        Some(secret) => secret.clone(),
        None if value.is_none() => return Err(SecretProblem::Unknown.of(&name)),
        None if model.secrets.len() >= MAX_SECRETS => return Err(SecretProblem::TooMany.of(&name)),
        None => Secret {
            scope: limit.clone(),
            ..Secret::default()
        },
    };
    match scope {
        ScopeChange::Keep => {}
        ScopeChange::Remove => secret.scope = None,
        ScopeChange::Set(scope) => secret.scope = Some(scope),
    }
    if let Some(limit) = limit.filter(|limit| !secret.is_managed_by(Some(limit))) {
        return Err(SecretProblem::ScopeTooWide { limit }.of(&name));
    }
    let is_excluded = |pipeline: &PipelineName| {
        secret
            .scope
            .as_ref()
            .is_some_and(|scope| !scope.contains(pipeline))
    };
    if let Some(pipelines) = list_users(model, &name, is_excluded) {
        return Err(SecretProblem::ScopeTooNarrow { pipelines }.of(&name));
    }
    if let Some(value) = value {
        secret.values.insert(version, value);
        secret.origin = origin;
    }
    model.secrets.insert(name, Arc::new(secret));
    Ok(Effect::ChangedOutsideTopology)
}

pub(super) fn delete(model: &mut Model, name: &SecretName, limit: Option<&Scope>) -> Result<Effect, Refusal> {
    find(model, name, limit)?.ok_or_else(|| SecretProblem::Unknown.of(name))?;
    if let Some(pipelines) = list_users(model, name, |_| true) {
        return Err(SecretProblem::InUse { pipelines }.of(name));
    }
    model.secrets.remove(name);
    Ok(Effect::ChangedOutsideTopology)
}

/// Replaces ciphertexts. Skips values that were removed in the meantime.
pub(super) fn rekey(model: &mut Model, values: Vec<Rekeyed>) -> Effect {
    for Rekeyed { name, version, value } in values {
        let secret = model.secrets.get_mut(&name).map(Arc::make_mut);
        if let Some(stored) = secret.and_then(|secret| secret.values.get_mut(&version)) {
            *stored = value;
        }
    }
    Effect::ChangedOutsideTopology
}

/// Checks that a pipeline may use all its secrets. `is_limited` is true if a limited deployer deploys it.
pub fn check_secrets(model: &Model, spec: &PipelineSpec, is_limited: bool) -> Result<(), Refusal> {
    for name in spec.secret_names() {
        let problem = match model.secrets.get(name).map(|secret| &secret.scope) {
            None => SecretProblem::Missing,
            Some(None) if is_limited => SecretProblem::NoScope(spec.name.clone()),
            Some(Some(scope)) if !scope.contains(&spec.name) => SecretProblem::OtherPipelines {
                pipeline: spec.name.clone(),
                scope: scope.clone(),
            },
            Some(_) => continue,
        };
        return Err(problem.of(name));
    }
    // Revisions of one pipeline share their files on nodes, so a new one can reach the secrets of those that run.
    let running = model
        .rollouts_of(&spec.name)
        .filter(|rollout| is_limited && rollout.deployment.phase.needs_replicas());
    let mut names = running.flat_map(|rollout| rollout.deployment.spec.secret_names());
    match names.find(|name| {
        model
            .secrets
            .get(name)
            .is_some_and(|secret| secret.scope.is_none())
    }) {
        Some(name) => Err(SecretProblem::NoScope(spec.name.clone()).of(name)),
        None => Ok(()),
    }
}

/// Removes the older values that no revision uses.
pub(super) fn remove_unused_values(model: &mut Model) {
    let mut changes = Vec::new();
    for (name, secret) in model.secrets.iter().filter(|(_, secret)| secret.values.len() > 1) {
        let users = model.users_of_secret(name);
        let values = users
            .filter_map(|user| secret.value_for(user.revision))
            .chain(secret.newest());
        let used: BTreeSet<u64> = values.map(|(version, _)| *version).collect();
        if used.len() < secret.values.len() {
            changes.push((name.clone(), used));
        }
    }
    for (name, used) in changes {
        if let Some(secret) = model.secrets.get_mut(&name).map(Arc::make_mut) {
            secret.values.retain(|version, _| used.contains(version));
        }
    }
}

/// Returns a secret if it exists, or a refusal if a user with the scope `limit` may not change it.
fn find<'a>(
    model: &'a Model,
    name: &SecretName,
    limit: Option<&Scope>,
) -> Result<Option<&'a Secret>, Refusal> {
    match (model.secrets.get(name), limit) {
        (Some(secret), Some(limit)) if !secret.is_managed_by(Some(limit)) => {
            Err(SecretProblem::OutsideLimit { limit: limit.clone() }.of(name))
        }
        (secret, _) => Ok(secret.map(Arc::as_ref)),
    }
}

/// Returns the names of the selected pipelines that use a secret, or `None` if there are none.
fn list_users(
    model: &Model,
    name: &SecretName,
    is_selected: impl Fn(&PipelineName) -> bool,
) -> Option<String> {
    /// Limits the size of the reply, which the state stores.
    const MAX_LISTED: usize = 10;
    let users = model.users_of_secret(name).map(|user| &user.spec.name);
    let users: BTreeSet<_> = users.filter(|pipeline| is_selected(pipeline)).collect();
    let list = Vec::from_iter(users.iter().take(MAX_LISTED).map(|pipeline| pipeline.as_str())).join(", ");
    match users.len() {
        0 => None,
        1..=MAX_LISTED => Some(list),
        count => Some(format!("{list} and {} more", count - MAX_LISTED)),
    }
}

#[cfg(test)]
mod tests;
