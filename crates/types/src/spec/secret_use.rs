//! The reference from a variable to a secret.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::SecretName;

/// The secret that an environment variable of a stage refers to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecretUse {
    pub name: SecretName,
    /// Whether the variable contains the path of a file with the value, instead of the value.
    pub as_file: bool,
}

impl SecretUse {
    /// Returns whether pip or uv get the secret in this variable, even if no requirement mentions it.
    pub fn is_for_installers(variable: &str) -> bool {
        ["PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL", "NETRC"].contains(&variable) || variable.starts_with("UV_")
    }
}

/// Example: `secret_file:gcp`.
impl fmt::Display for SecretUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = if self.as_file { "secret_file" } else { "secret" };
        write!(f, "{key}:{}", self.name)
    }
}
