"""Explains the errors of libraries that `model_files` has put into offline mode. They blame the network."""

import os
import traceback

# crates/provision/src/model_files/offline.rs has the hint for engines, and the same variables.
_HINT = (
    "a stage with `model_files` is offline: list each repository, revision and file there (a kernel as "
    "kernels/OWNER/NAME), and load it without `local_dir`, `cache_dir` or `force_download`; or set "
    "HF_HUB_OFFLINE=0 in `env`"
)
_CACHES = (
    "HF_HUB_CACHE HF_KERNELS_CACHE HUGGINGFACE_HUB_CACHE KERNELS_CACHE LLAMA_CACHE PYTORCH_PRETRAINED_BERT_CACHE "
    "PYTORCH_TRANSFORMERS_CACHE SENTENCE_TRANSFORMERS_HOME TRANSFORMERS_CACHE"
)
_SYMPTOMS = ("LocalEntryNotFoundError", "OfflineModeIsEnabled", "offline mode", "does not appear to have a file named")


def offline_advice(error: BaseException) -> str | None:
    if "MOSEC_MODEL_DIR" not in os.environ or os.environ.get("HF_HUB_OFFLINE") != "1":
        return None
    # Includes the causes, because libraries wrap the errors of `huggingface_hub`.
    text = "".join(traceback.format_exception(error, limit=0))
    if not any(symptom in text for symptom in _SYMPTOMS):
        return None
    others = [name for name in _CACHES.split() if name in os.environ and "/model-files/" not in os.environ[name]]
    if others:
        return f"remove {' and '.join(others)} from `env` and from the code, because `model_files` are in another cache"
    return _HINT
