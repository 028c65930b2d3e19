//! Secrets: their encrypted values, and the pipelines that may use them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mosec_types::secret::Sealed;
use mosec_types::{Revision, Scope, SecretName};
use serde::{Deserialize, Serialize};

use super::audit::Origin;

/// The secrets of a cluster.
pub type Secrets = BTreeMap<SecretName, Arc<Secret>>;

/// A secret with its newest value, and the older ones that revisions still use.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Secret {
    /// The pipelines that may use the secret. If `None`, all may use it, unless a limited deployer deploys them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<Scope>,
    /// Values by the version of the log at which they were set. Never empty.
    pub values: BTreeMap<u64, Sealed>,
    /// The origin of the newest value.
    pub origin: Origin,
}

impl Secret {
    /// Returns the value that new revisions use, with its version.
    pub fn newest(&self) -> Option<(&u64, &Sealed)> {
        self.values.last_key_value()
    }

    /// Returns the value that a revision uses, with its version: the newest one that is older than the revision.
    ///
    /// A revision that was adopted from a lost control plane can be older than all values. It uses the first one.
    pub fn value_for(&self, revision: Revision) -> Option<(&u64, &Sealed)> {
        let older = self.values.range(..revision.0).next_back();
        older.or_else(|| self.values.first_key_value())
    }

    /// Returns whether a user may see and change the secret. `limit` is the scope of a limited deployer.
    pub fn is_managed_by(&self, limit: Option<&Scope>) -> bool {
        limit.is_none_or(|limit| self.scope.as_ref().is_some_and(|scope| limit.covers(scope)))
    }
}

/// Returns the IDs of the keys that have encrypted any value.
pub fn keys_in_use(secrets: &Secrets) -> BTreeSet<String> {
    let values = secrets.values().flat_map(|secret| secret.values.values());
    values.map(|sealed| sealed.key.clone()).collect()
}
