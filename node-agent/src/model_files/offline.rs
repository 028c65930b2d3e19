//! The offline mode of libraries, which keeps them at the pinned commits. Pure.

use mosec_types::StageSpec;

/// Same as in `_hints/offline.py`, which explains the errors of Python workers.
const HINT: &str = "a stage with `model_files` is offline: list each repository, revision and file there (a kernel as \
                    kernels/OWNER/NAME), and load it without `local_dir`, `cache_dir` or `force_download`; or set \
                    HF_HUB_OFFLINE=0 in `env`";
/// Parts of the errors of `huggingface_hub`, Transformers, `kernels` and llama.cpp.
const SYMPTOMS: [&str; 5] = [
    "LocalEntryNotFoundError",
    "OfflineModeIsEnabled",
    "offline mode",
    "does not appear to have a file named",
    "failed to download model",
];

/// Returns whether the `env` of a stage turns off the offline mode of `huggingface_hub`.
pub fn allows_other_downloads(stage: &StageSpec) -> bool {
    let mut values = stage.env.iter().filter_map(|env| env.get("HF_HUB_OFFLINE"));
    values.any(|value| !["1", "on", "yes", "true"].contains(&value.to_lowercase().as_str()))
}

/// Adds a hint to the error of a process if the offline mode may have caused it. Libraries blame the network.
pub(crate) fn explain_missing_file(stage: &StageSpec, error: String) -> String {
    if !allows_other_downloads(stage)
        && !error.contains(HINT)
        && SYMPTOMS.iter().any(|text| error.contains(text))
    {
        format!("{} ({HINT})", error.trim_end())
    } else {
        error
    }
}
