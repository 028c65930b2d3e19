//! API keys, and the number of gateways that share their limits.

use std::collections::BTreeMap;
use std::sync::Arc;

use mosec_types::key::MAX_KEYS;
use mosec_types::{ApiKey, KeyName, KeySet};
use serde::{Deserialize, Serialize};

use super::audit::Origin;
use crate::state::reply::Refusal;

/// The API keys of a cluster. Expired keys stay until they are deleted.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Keys {
    records: BTreeMap<KeyName, Arc<KeyRecord>>,
    /// Number of gateways that share the limits. Only kept current while a key has limits.
    pub gateways: u32,
}

/// A key and its creation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRecord {
    pub key: ApiKey,
    pub created: Origin,
}

impl Keys {
    /// Returns all keys, ordered by name.
    pub fn records(&self) -> impl Iterator<Item = &KeyRecord> {
        self.records.values().map(Arc::as_ref)
    }

    pub fn has_limits(&self) -> bool {
        self.records().any(|record| record.key.has_limits())
    }

    pub(crate) fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the part of the topology.
    pub(crate) fn to_set(&self) -> KeySet {
        KeySet {
            keys: self.records().map(|record| record.key.clone()).collect(),
            gateways: self.gateways,
        }
    }

    /// Returns the key with the same name or hash as `key`.
    pub(crate) fn find_conflict(&self, key: &ApiKey) -> Option<&ApiKey> {
        let mut keys = self.records().map(|record| &record.key);
        keys.find(|other| other.name == key.name || other.hash == key.hash)
    }

    pub(crate) fn create(&mut self, key: ApiKey, created: Origin) -> Result<(), Refusal> {
        if let Some(other) = self.find_conflict(&key) {
            return Err(Refusal::KeyExists(other.name.clone()));
        }
        if self.records.len() >= MAX_KEYS {
            return Err(Refusal::TooManyKeys(MAX_KEYS));
        }
        self.records
            .insert(key.name.clone(), Arc::new(KeyRecord { key, created }));
        Ok(())
    }

    pub(crate) fn delete(&mut self, name: KeyName) -> Result<(), Refusal> {
        self.records
            .remove(&name)
            .map(drop)
            .ok_or(Refusal::UnknownKey(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{api_key, pipeline, stage};
    use crate::state::format::{FIFTH, FOURTH, SECOND, THIRD};
    use crate::state::{Command, Model, Reply, apply, commands_to_adopt};

    fn create(key: ApiKey) -> Command {
        Command::CreateKey {
            key: Box::new(key),
            origin: Origin::default(),
        }
    }

    fn delete(name: &str) -> Command {
        Command::DeleteKey {
            name: name.parse().unwrap(),
            origin: Origin::default(),
        }
    }

    #[test]
    fn keys_are_versioned_and_audited() {
        let mut model = Model::default();
        let key = api_key("app", 1);
        assert_eq!(
            apply(&mut model, 1, create(key.clone()).into()),
            Reply::Done { version: 1 }
        );
        assert_eq!(model.topology().keys.keys, std::slice::from_ref(&key));
        for conflicting in [api_key("app", 2), api_key("other", 1)] {
            let reply = apply(&mut model, 2, create(conflicting).into());
            assert_eq!(reply, Reply::Refused(Refusal::KeyExists(key.name.clone())));
        }
        assert_eq!(
            apply(&mut model, 3, delete("app").into()),
            Reply::Done { version: 3 }
        );
        assert_eq!(model.topology().keys.keys, []);
        let reply = apply(&mut model, 4, delete("app").into());
        assert_eq!(reply, Reply::Refused(Refusal::UnknownKey(key.name)));
        let accepted = model.audit.entries().filter(|entry| entry.refusal.is_none());
        let actions: Vec<_> = accepted.map(|entry| entry.action.as_str()).collect();
        assert_eq!(actions, ["create key app (rate: 10/s)", "delete key app"]);
    }

    #[test]
    fn the_number_of_keys_is_limited() {
        let mut keys = Keys::default();
        let mut create =
            |number: usize| keys.create(api_key(&format!("k{number}"), number), Origin::default());
        assert!((0..MAX_KEYS).all(|number| create(number).is_ok()));
        assert_eq!(create(MAX_KEYS).err(), Some(Refusal::TooManyKeys(MAX_KEYS)));
    }

    #[test]
    fn keys_need_the_second_format() {
        let mut spec = pipeline("p", vec![stage("A", 1)]);
        assert!(!serde_json::to_string(&spec).unwrap().contains("keys"));
        assert!(!serde_json::to_string(&Model::default()).unwrap().contains("keys"));
        spec.keys = mosec_types::KeyPolicy::Required;
        let deploy = crate::fixtures::deploy(&spec, 1);
        let count = Command::CountGateways { count: 2 };
        for command in [create(api_key("app", 1)), delete("app"), count, deploy] {
            assert_eq!(command.adapted_to(Default::default()).format(), SECOND);
        }
    }

    #[test]
    fn limited_keys_need_the_third_format() {
        let mut key = api_key("app", 1);
        assert!(!serde_json::to_string(&key).unwrap().contains("pipelines"));
        key.pipelines = Some("team-a-*,chat".parse().unwrap());
        let command = create(key).adapted_to(SECOND);
        assert_eq!(command.format(), THIRD);
        let action = "create key app (rate: 10/s, pipelines: chat,team-a-*)";
        assert_eq!(command.audit_action().unwrap().1, action);
    }

    #[test]
    fn successors_need_the_fifth_format() {
        let mut key = api_key("app-2", 2);
        assert!(!serde_json::to_string(&key).unwrap().contains("jobs_of"));
        key.jobs_of = Some(api_key("app", 1).hash);
        key.pipelines = Some("chat".parse().unwrap());
        assert_eq!(create(key).adapted_to(FOURTH).format(), FIFTH);
    }

    #[test]
    fn a_limit_in_tokens_needs_the_sixth_format() {
        let mut key = api_key("app", 1);
        assert!(!serde_json::to_string(&key).unwrap().contains("tokens"));
        key.tokens = "200000/min".parse().ok();
        let command = create(key).adapted_to(FIFTH);
        assert_eq!(command.format(), crate::state::format::SIXTH);
        let action = "create key app (rate: 10/s, tokens: 200000/min)";
        assert_eq!(command.audit_action().unwrap().1, action);
    }

    #[test]
    fn keys_of_a_former_history_are_adopted() {
        let (mut former, mut model) = (Model::default(), Model::default());
        apply(&mut former, 1, create(api_key("app", 1)).into());
        apply(&mut former, 2, create(api_key("web", 2)).into());
        apply(&mut former, 3, Command::CountGateways { count: 2 }.into());
        apply(&mut model, 1, create(api_key("web", 3)).into());
        let commands = commands_to_adopt(&model, &former.topology(), 1, &Origin::default());
        for (version, command) in (2..).zip(commands) {
            assert_eq!(
                apply(&mut model, version, command.into()),
                Reply::Done { version }
            );
        }
        let expected = KeySet {
            keys: vec![api_key("app", 1), api_key("web", 3)],
            gateways: 2,
        };
        assert_eq!(*model.topology().keys, expected);
    }
}
