//! The offline mode of libraries, which keeps them at the pinned commits. Pure.

use mosec_types::StageSpec;

/// For the log of an engine that has failed to start. `_hints/offline.py` explains the errors of Python workers.
pub(crate) const OFFLINE_HINT: &str = "a stage with `model_files` is offline: if the engine cannot find or download a \
    file, list its repository and revision there (a kernel as kernels/OWNER/NAME), or set HF_HUB_OFFLINE=0 in `env`";

/// Returns whether the `env` of a stage turns off the offline mode of `huggingface_hub`.
pub fn allows_other_downloads(stage: &StageSpec) -> bool {
    let mut values = stage.env.iter().filter_map(|env| env.get("HF_HUB_OFFLINE"));
    values.any(|value| !["1", "on", "yes", "true"].contains(&value.to_lowercase().as_str()))
}
