//! References to secrets. A specification never contains their values.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::PipelineSpec;
use crate::id::SecretName;

/// The secret that an environment variable of a stage refers to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecretUse {
    pub name: SecretName,
    /// Whether the variable contains the path of a file with the value, instead of the value.
    pub as_file: bool,
}

impl PipelineSpec {
    /// Returns the names of the secrets that its stages use.
    pub fn secret_names(&self) -> BTreeSet<&SecretName> {
        let uses = self.stages.iter().flat_map(|stage| stage.secrets.values());
        uses.map(|secret| &secret.name).collect()
    }
}
