"""Explains the errors of libraries that `model_files` has put into offline mode. They blame the network."""

import os
import traceback

# node-agent/src/model_files/offline.rs has the hint for engines.
_HINT = (
    "a stage with `model_files` is offline: list each repository, revision and file there (a kernel as "
    "kernels/OWNER/NAME), and load it without `local_dir`, `cache_dir` or `force_download`; or set "
    "HF_HUB_OFFLINE=0 in `env`"
)
_SYMPTOMS = ("LocalEntryNotFoundError", "OfflineModeIsEnabled", "offline mode", "does not appear to have a file named")


def offline_advice(error: BaseException) -> str | None:
    if "MOSEC_MODEL_DIR" not in os.environ or os.environ.get("HF_HUB_OFFLINE") != "1":
        return None
    # Includes the causes, because libraries wrap the errors of `huggingface_hub`.
    text = "".join(traceback.format_exception(error, limit=0))
    return _HINT if any(symptom in text for symptom in _SYMPTOMS) else None
