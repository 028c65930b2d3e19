//! The offline mode and the caches of libraries, which keep them at the pinned commits. Pure.

use mosec_types::StageSpec;
use mosec_types::spec::{ModelFiles, ModelKind};

/// For the log of an engine that has failed to start. `_hints/offline.py` explains the errors of Python workers.
pub const OFFLINE_HINT: &str = "a stage with `model_files` is offline: if the engine cannot find or download a \
    file, list its repository and revision there (a kernel as kernels/OWNER/NAME), or set HF_HUB_OFFLINE=0 in `env`";

/// Variables that some libraries prefer to `HF_HUB_CACHE`. `_hints/offline.py` has the same list.
pub(super) const OTHER_CACHES: [&str; 8] = [
    "HF_KERNELS_CACHE",
    "HUGGINGFACE_HUB_CACHE",
    "KERNELS_CACHE",
    "LLAMA_CACHE",
    "PYTORCH_PRETRAINED_BERT_CACHE",
    "PYTORCH_TRANSFORMERS_CACHE",
    "SENTENCE_TRANSFORMERS_HOME",
    "TRANSFORMERS_CACHE",
];

/// Returns whether an entry is a repository. If none is, libraries keep their own caches and stay online.
pub(super) fn uses_hub(models: &[ModelFiles]) -> bool {
    models.iter().any(|model| model.kind() == ModelKind::Hub)
}

/// Returns a warning for each variable in the `env` of a stage that hides its `model_files` from libraries.
pub fn cache_warnings(stage: &StageSpec) -> Vec<String> {
    let is_set = |name: &str| stage.env.iter().any(|env| env.contains_key(name));
    std::iter::once("HF_HUB_CACHE")
        .chain(OTHER_CACHES)
        .filter(|name| uses_hub(&stage.model_files) && is_set(name))
        .map(|name| {
            format!("`env` sets {name}, so libraries that use this cache miss the pinned files: remove it")
        })
        .collect()
}

/// Returns whether the `env` of a stage with repositories turns off the offline mode of `huggingface_hub`.
pub fn allows_other_downloads(stage: &StageSpec) -> bool {
    let mut values = stage.env.iter().filter_map(|env| env.get("HF_HUB_OFFLINE"));
    uses_hub(&stage.model_files)
        && values.any(|value| !["1", "on", "yes", "true"].contains(&value.to_lowercase().as_str()))
}
