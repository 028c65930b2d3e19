//! Ensures that all members have the key of each value, and replaces keys.

use std::collections::BTreeSet;

use mosec_api::{MAX_SECRET_BYTES, proto};
use mosec_scheduler::state::format::THIRD;
use mosec_scheduler::state::model::secrets::keys_in_use;
use mosec_scheduler::state::{Command, Model, Rekeyed};
use mosec_types::SecretName;
use mosec_types::secret::{Sealed, SecretValue};
use tonic::Status;

use crate::api::forward::Failure;
use crate::api::{Api, origin};
use crate::raft::MemberId;
use crate::raft::describe::describe_all;

/// Size of a [`Rekeyed`] in the log without the digits of its value, rounded up.
const REKEYED_OVERHEAD_BYTES: usize = 256;
/// Maximum size of the values in one log entry. The largest value fits.
const MAX_REKEYED_BYTES: usize = 2 * (MAX_SECRET_BYTES + REKEYED_OVERHEAD_BYTES);

/// Returns the ID of the key that encrypts, after checking that the other members have it.
///
/// A member that does not respond only prevents the first use of a key. It had the other keys when they were first used.
pub(super) async fn check_first_key(api: &Api, model: &Model) -> Result<String, Status> {
    let leader = api.handle.member;
    let Some(key) = api.keyring.ids().into_iter().next() else {
        return Err(Status::failed_precondition(format!(
            "member {leader} has no key for secrets: start all members with the same --secrets-key FILE. If the cluster \
             has no such file yet, create one with `mosectl secret keygen FILE`"
        )));
    };
    let is_new = !keys_in_use(&model.secrets).contains(&key);
    let others = api.handle.peers.others(leader);
    let descriptions = describe_all(&api.members.describer, &api.cluster_id, others).await;
    let problems = descriptions
        .into_iter()
        .filter_map(|(member, description)| match description {
            Ok(found) if found.formats.max < THIRD => {
                Some(format!("member {member} runs a release without secrets"))
            }
            Ok(found) if found.secrets_keys.contains(&key) => None,
            Ok(found) => Some(format!("member {member} has {}", list_keys(&found.secrets_keys))),
            Err(_) => is_new.then(|| format!("member {member} does not respond")),
        });
    match Vec::from_iter(problems).join(", ") {
        problems if problems.is_empty() => Ok(key),
        problems => Err(Status::failed_precondition(format!(
            "member {leader} encrypts secrets with key {key}, but {problems}: run all members with the same --secrets-key \
             file, and check them with `mosectl cluster status`"
        ))),
    }
}

/// Returns an error if a new member lacks the key of a value. If it does not respond, the change of members reports that.
pub(crate) async fn check_new_member(api: &Api, member: MemberId, address: &str) -> Result<(), Status> {
    let mut needed = keys_in_use(&api.model.borrow().secrets);
    // A key that is lost must not prevent the replacement of a member.
    needed.retain(|key| api.keyring.ids().contains(key));
    if needed.is_empty() {
        return Ok(());
    }
    let mut descriptions = describe_all(
        &api.members.describer,
        &api.cluster_id,
        [(member, address.to_owned())],
    )
    .await;
    let Some(Ok(found)) = descriptions.remove(&member) else {
        return Ok(());
    };
    match needed.iter().find(|key| !found.secrets_keys.contains(key)) {
        None => Ok(()),
        Some(key) => Err(Status::failed_precondition(format!(
            "secrets are encrypted with key {key}, but member {member} has {}: start it with the --secrets-key file of \
             the other members",
            list_keys(&found.secrets_keys)
        ))),
    }
}

/// Encrypts as many values with the first key as fit into one log entry.
pub(crate) async fn rekey(
    api: &Api,
    request: &proto::RekeySecretsRequest,
) -> Result<proto::RekeySecretsResponse, Failure> {
    let model = api.read().await?;
    let key = check_first_key(api, &model).await?;
    let (mut values, mut unreadable, mut bytes) = (Vec::new(), BTreeSet::new(), 0);
    'secrets: for (name, secret) in &model.secrets {
        for (&version, sealed) in secret.values.iter().filter(|(_, sealed)| sealed.key != key) {
            let Some(value) = api.keyring.open(name, sealed) else {
                unreadable.insert(name.to_string());
                continue;
            };
            bytes += sealed.data.len() + REKEYED_OVERHEAD_BYTES;
            if bytes > MAX_REKEYED_BYTES {
                break 'secrets;
            }
            let (name, value) = (name.clone(), seal(api, name, &value)?);
            values.push(Rekeyed { name, version, value });
        }
    }
    let changed = u32::try_from(values.len()).unwrap_or(u32::MAX);
    if changed > 0 {
        let origin = origin(&request.by);
        api.write(Command::RekeySecrets { values, origin }, None).await?;
    }
    Ok(proto::RekeySecretsResponse {
        key,
        changed,
        unreadable: unreadable.into_iter().collect(),
    })
}

pub(super) fn seal(api: &Api, name: &SecretName, value: &SecretValue) -> Result<Sealed, Status> {
    let sealed = api.keyring.seal(name, value);
    sealed.map_err(|error| Status::internal(format!("cannot encrypt secret {name}: {error}")))
}

/// Decrypts a value, or returns the reason why this member cannot.
pub(super) fn open(api: &Api, name: &SecretName, sealed: &Sealed) -> Result<SecretValue, String> {
    api.keyring.open(name, sealed).ok_or_else(|| {
        let (member, keys) = (api.handle.member, api.keyring.ids());
        if keys.contains(&sealed.key) {
            return format!("the stored value of secret {name} is damaged: run `mosectl secret set {name}`");
        }
        format!(
            "secret {name} is encrypted with key {}, but member {member} has {}: start the member with that key in \
             --secrets-key. If the key is lost, run `mosectl secret set {name} --rollout`",
            sealed.key,
            list_keys(&keys)
        )
    })
}

fn list_keys(ids: &[String]) -> String {
    match ids {
        [] => "no key".into(),
        ids => format!("only {}", ids.join(" and ")),
    }
}
