//! Parts of the commands that change secrets.

use std::fmt;

use mosec_types::secret::Sealed;
use mosec_types::{Scope, SecretName};
use serde::{Deserialize, Serialize};

/// A change of a secret. `Display` describes it for the audit trail.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretChange {
    pub name: SecretName,
    /// If `None`, only the scope changes.
    pub value: Option<Sealed>,
    pub scope: ScopeChange,
    /// The scope of the user, if it is a limited deployer.
    pub limit: Option<Scope>,
}

/// The scope of a secret after a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScopeChange {
    /// An existing secret keeps its scope. A new one gets the scope of the user.
    Keep,
    Remove,
    Set(Scope),
}

/// An existing value, encrypted with another key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rekeyed {
    pub name: SecretName,
    pub version: u64,
    pub value: Sealed,
}

impl fmt::Display for SecretChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.value {
            Some(_) => write!(f, "set secret {}", self.name)?,
            None => write!(f, "change secret {}", self.name)?,
        }
        match &self.scope {
            ScopeChange::Keep => Ok(()),
            ScopeChange::Remove => f.write_str(" (pipelines: all)"),
            ScopeChange::Set(scope) => write!(f, " (pipelines: {scope})"),
        }
    }
}
