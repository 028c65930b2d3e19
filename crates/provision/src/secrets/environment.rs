//! Reads secrets from the environment of this process, which is `python server.py` or a worker.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStringExt as _;
use std::sync::Arc;

use anyhow::Context as _;
use futures_util::FutureExt as _;
use mosec_types::spec::SecretUse;
use mosec_types::{PipelineSpec, SecretName};

use super::files::FilesRoot;
use super::mask::Mask;
use super::saved::{NodeKey, Values};
use super::store::SecretStore;

/// Maximum size of a file with a secret. The time to create a [`Mask`] grows with it.
const MAX_FILE_BYTES: u64 = 256 * 1024;

impl SecretStore {
    /// Reads all secrets of a pipeline. Each comes from the variable with its own name, or else from the first variable
    /// that a stage uses for it.
    pub fn from_environment(spec: &PipelineSpec) -> anyhow::Result<Self> {
        let uses = || spec.stages.iter().flat_map(|stage| &stage.secrets);
        let mut values = Values::new();
        for (variable, SecretUse { name, as_file }) in uses() {
            let own = own_variable(name);
            let mut others = uses().filter(|(_, used)| used.name == *name);
            let value =
                read(&own, false).or_else(|| others.find_map(|(other, used)| read(other, used.as_file)));
            let content = if *as_file {
                "the path of its file"
            } else {
                "its value"
            };
            let value = value.with_context(|| {
                format!("the secret {name} is missing: set {variable} to {content}, or {own} to its value")
            })?;
            values.insert(name.clone(), value?);
        }
        let fetch = Arc::new(move |_| std::future::ready(Ok(values.clone())).boxed());
        let key = NodeKey::new(&rand::random::<[u8; 32]>());
        Ok(Self::open(fetch, key, None, FilesRoot::choose(None)))
    }
}

/// Returns the mask for the secrets that this process has received from its agent. Call it before user code runs.
pub fn mask_of_this_worker(uses: &BTreeMap<String, SecretUse>) -> Mask {
    let values = uses.iter().map(|(variable, used)| read(variable, used.as_file));
    let values: Vec<_> = values.flatten().flatten().collect();
    Mask::new(values.iter().map(Vec::as_slice))
}

/// Returns the variable that is named after a secret, such as `MOSEC_SECRET_HUB_TOKEN` for `hub-token`.
pub fn own_variable(name: &SecretName) -> String {
    format!("MOSEC_SECRET_{}", name.as_str().to_uppercase().replace('-', "_"))
}

/// Returns the value of a variable, or the content of the file that it names. `None` if it is empty.
fn read(variable: &str, is_path: bool) -> Option<anyhow::Result<Vec<u8>>> {
    let content = std::env::var_os(variable).filter(|content| !content.is_empty())?;
    if !is_path {
        return Some(Ok(content.into_vec()));
    }
    let read_file = || {
        let mut value = Vec::new();
        let mut file = std::io::Read::take(std::fs::File::open(content)?, MAX_FILE_BYTES + 1);
        let length = std::io::copy(&mut file, &mut value)?;
        anyhow::ensure!(
            length <= MAX_FILE_BYTES,
            "it has more than {MAX_FILE_BYTES} bytes"
        );
        Ok(value)
    };
    // The message leaves out the path, because the variable may contain the value by mistake.
    Some(read_file().with_context(|| format!("cannot read the file that the variable {variable} names")))
}
