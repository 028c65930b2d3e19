//! The secrets of one stage, and their way into a process.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;
use std::sync::Arc;

use mosec_types::SecretName;
use mosec_types::spec::SecretUse;
use tokio::process::Command;

use super::files::{FilesDir, FilesRoot};
use super::mask::Mask;
use super::saved::{NodeKey, Values};

/// Reason why a stage does not have its secrets.
#[derive(Debug, Clone, thiserror::Error)]
pub enum SecretError {
    /// A later attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
    #[error("cannot get the secrets of the stage: {0}")]
    Rejected(String),
    #[error("the control plane has sent no value for the secret {0}")]
    Missing(SecretName),
    #[error(
        "the secret {name} contains a null byte, so the variable {variable} cannot hold it: pass it as a file"
    )]
    NullByte { name: SecretName, variable: String },
}

/// The variables of a stage that refer to secrets, with their values. The default has none. Clones share the values.
#[derive(Clone, Default)]
pub struct StageSecrets {
    uses: BTreeMap<String, SecretUse>,
    loaded: Option<Arc<Loaded>>,
}

struct Loaded {
    values: Values,
    mask: Mask,
    key: NodeKey,
    files: FilesRoot,
}

/// The secrets of one process. Dropping this removes their files.
#[derive(Default)]
pub struct ProcessSecrets {
    variables: Vec<(String, OsString)>,
    dir: Option<FilesDir>,
    pub mask: Mask,
}

impl StageSecrets {
    /// Checks that `values` suit `uses`. Blocks for large values.
    pub(super) fn new(
        uses: BTreeMap<String, SecretUse>,
        mut values: Values,
        key: NodeKey,
        files: FilesRoot,
    ) -> Result<Self, SecretError> {
        for (variable, SecretUse { name, as_file }) in &uses {
            let value = values.get(name);
            if value
                .ok_or_else(|| SecretError::Missing(name.clone()))?
                .contains(&0)
                && !as_file
            {
                let (name, variable) = (name.clone(), variable.clone());
                return Err(SecretError::NullByte { name, variable });
            }
        }
        values.retain(|name, _| uses.values().any(|used| used.name == *name));
        let loaded = Some(Arc::new(Loaded {
            mask: Mask::new(values.values().map(Vec::as_slice)),
            values,
            key,
            files,
        }));
        Ok(Self { uses, loaded })
    }

    pub(super) fn values(&self) -> Values {
        let loaded = self.loaded.as_ref();
        loaded.map(|loaded| loaded.values.clone()).unwrap_or_default()
    }

    /// Returns the value of the secret that a variable refers to.
    pub(crate) fn value(&self, variable: &str) -> Option<&[u8]> {
        Some(self.loaded.as_ref()?.values.get(&self.uses.get(variable)?.name)?)
    }

    /// Returns only these variables. `Err` contains one that the stage lacks.
    pub(crate) fn select<'a>(&self, variables: impl Iterator<Item = &'a String>) -> Result<Self, &'a String> {
        let find = |variable: &'a String| match self.uses.get(variable) {
            Some(used) => Ok((variable.clone(), used.clone())),
            None => Err(variable),
        };
        let uses: BTreeMap<_, _> = variables.map(find).collect::<Result<_, _>>()?;
        let loaded = self.loaded.clone().filter(|_| !uses.is_empty());
        Ok(Self { uses, loaded })
    }

    /// Returns a text that changes with the variables and their values, but reveals no value. `None` without secrets.
    pub(crate) fn fingerprint(&self) -> Option<String> {
        let Loaded { values, key, .. } = self.loaded.as_deref()?;
        let uses = self.uses.iter();
        let content = uses.map(|(variable, used)| (variable, used.as_file, &values[&used.name]));
        Some(key.fingerprint(format!("{:?}", Vec::from_iter(content)).as_bytes()))
    }

    /// Writes the files for a new process.
    pub fn for_process(&self) -> io::Result<ProcessSecrets> {
        let Some(loaded) = &self.loaded else {
            return Ok(ProcessSecrets::default());
        };
        let with_place = |error: io::Error| {
            let root = loaded.files.path().display();
            io::Error::other(format!("cannot write the files for secrets in {root}: {error}"))
        };
        let dir = loaded.files.create_dir().map_err(with_place)?;
        let mut variables = Vec::new();
        for (variable, SecretUse { name, as_file }) in &self.uses {
            let value = &loaded.values[name];
            let content = match as_file {
                true => dir.add(name.as_str(), value).map_err(with_place)?.into(),
                false => OsString::from_vec(value.clone()),
            };
            variables.push((variable.clone(), content));
        }
        Ok(ProcessSecrets {
            variables,
            dir: Some(dir),
            mask: loaded.mask.clone(),
        })
    }
}

impl ProcessSecrets {
    /// Sets the variables of the process. Never log the command afterwards, because its debug format contains them.
    pub fn add_to(&self, command: &mut Command) {
        command.envs(self.variables.iter().map(|(name, value)| (name, value)));
    }

    /// Returns the value of a secret, or the path of its file.
    pub(crate) fn content(&self, variable: &str) -> Option<&OsStr> {
        let found = self.variables.iter().find(|(name, _)| name == variable);
        found.map(|(_, content)| content.as_os_str())
    }

    pub(crate) fn variables(&self) -> impl Iterator<Item = &str> {
        self.variables.iter().map(|(name, _)| name.as_str())
    }

    /// Returns the private directory of the process. `None` if it has no secrets.
    pub fn dir(&self) -> Option<&Path> {
        self.dir.as_ref().map(FilesDir::path)
    }
}
