"""Gives the libraries of an isolated replica directories that they can write to, and that last (ADR 47).

This runs inside the sandbox, because a manifest can name any path, and the agent can read more than the pipeline.
"""

import contextlib
import fcntl
import hashlib
import os
from pathlib import Path

from mosec._process.mirror import can_write, mirror
from mosec.log import internal_logger

# Variables with a directory that a library fills and reads again. Names are no guide: `TIKTOKEN_CACHE_DIR` is such a
# directory, but vLLM watches `VLLM_LORA_RESOLVER_CACHE_DIR` for files of the operator.
_CACHES = {
    "system": "HOME XDG_CACHE_HOME XDG_CONFIG_HOME XDG_DATA_HOME XDG_STATE_HOME",
    "Hugging Face": "HF_HOME HF_HUB_CACHE HF_ASSETS_CACHE HF_XET_CACHE HF_MODULES_CACHE HF_DATASETS_CACHE "
    "HUGGINGFACE_HUB_CACHE HUGGINGFACE_ASSETS_CACHE TRANSFORMERS_CACHE PYTORCH_TRANSFORMERS_CACHE "
    "PYTORCH_PRETRAINED_BERT_CACHE SENTENCE_TRANSFORMERS_HOME DIFFUSERS_CACHE KERNELS_CACHE HF_KERNELS_CACHE",
    "PyTorch": "TORCH_HOME TORCH_EXTENSIONS_DIR TORCHINDUCTOR_CACHE_DIR PYTORCH_KERNEL_CACHE_PATH",
    "compilers": "TRITON_HOME TRITON_CACHE_DIR CUDA_CACHE_PATH NUMBA_CACHE_DIR CUPY_CACHE_DIR DG_JIT_CACHE_DIR "
    "JAX_COMPILATION_CACHE_DIR ORT_TENSORRT_CACHE_PATH MIOPEN_CUSTOM_CACHE_DIR MIOPEN_USER_DB_PATH TILELANG_CACHE_DIR",
    "engines": "VLLM_CACHE_ROOT VLLM_CONFIG_ROOT VLLM_ASSETS_CACHE VLLM_MEDIA_CACHE VLLM_XLA_CACHE_PATH "
    "VLLM_FLASHINFER_AUTOTUNE_CACHE_DIR SGLANG_CACHE_DIR SGLANG_DG_CACHE_DIR FLASHINFER_WORKSPACE_BASE "
    "FLASHINFER_CUBIN_DIR OUTLINES_CACHE_DIR LLAMA_CACHE",
    "others": "MPLCONFIGDIR KERAS_HOME TFHUB_CACHE_DIR TIKTOKEN_CACHE_DIR FASTEMBED_CACHE_PATH MODELSCOPE_CACHE "
    "LLAMA_INDEX_CACHE_DIR YOLO_CONFIG_DIR",
}
# Variables with a directory for sockets and temporary files. Its path must be short.
_TEMPORARY = ("TMPDIR", "TMP", "TEMP", "XDG_RUNTIME_DIR", "RAY_TMPDIR", "VLLM_RPC_BASE_PATH", "JOBLIB_TEMP_FOLDER")
# Downloads that tiktoken, FastEmbed and TensorFlow Hub keep in `TMPDIR`, which the agent deletes when it stops.
_DOWNLOADS_IN_TEMP_DIR = ("data-gym-cache", "fastembed_cache", "tfhub_modules")
# Part of the paths of `model_files`, which must stay as they were pinned.
_MODEL_FILES = "/model-files/views/"


def redirect(home: Path, temp_dir: Path) -> None:
    """Changes the variables that name a directory in which the sandbox forbids writing.

    `home` and `temp_dir` belong to the pipeline.
    """
    for name in _TEMPORARY:
        if _denied_dir(os.environ.get(name, "")):
            os.environ[name] = str(temp_dir)
    for name in " ".join(_CACHES.values()).split():
        if value := os.environ.get(name):
            os.environ[name] = _writable_dir(name, value, home)
    # NLTK takes a list of directories, and refuses links that lead out of them.
    if value := os.environ.get("NLTK_DATA"):
        parts = [_writable_dir("NLTK_DATA", part, home, use_links=False) for part in value.split(os.pathsep)]
        os.environ["NLTK_DATA"] = os.pathsep.join(parts)
    # A link would not do, because this cache contains its own path, and `temp_dir` changes.
    os.environ.setdefault("TORCHINDUCTOR_CACHE_DIR", str(home / ".cache/torchinductor"))
    for name in _DOWNLOADS_IN_TEMP_DIR:
        _link_directory(temp_dir / name, home / ".cache" / name)


def share_downloads(own: Path, shared: Path) -> None:
    """Keeps the downloads of libraries out of the temporary directory `own`, which replaces `shared`."""
    for name in _DOWNLOADS_IN_TEMP_DIR:
        lasting = shared if os.path.exists(shared / name) else Path(os.path.expanduser("~/.cache/mosec"))
        _link_directory(own / name, lasting / name)


def _link_directory(link: Path, directory: Path) -> None:
    with contextlib.suppress(OSError):  # another replica has created the link, or the home is read-only
        directory.mkdir(parents=True, exist_ok=True)
        link.symlink_to(directory)


def _writable_dir(name: str, value: str, home: Path, use_links: bool = True) -> str:
    """Returns the directory `value` of the variable `name`, or its replacement."""
    if not (original := _denied_dir(value)):
        return value
    try:
        copy = _update_copy(original, home, use_links)
    except OSError as error:
        internal_logger().warning(
            "%s=%s is read-only for this pipeline, and cannot be copied: %s", name, original, error
        )
        return value
    internal_logger().info("%s is %s, because isolation makes %s read-only; the start continues", name, copy, original)
    return str(copy)


def _denied_dir(value: str) -> Path | None:
    """Returns the directory in a variable, if it needs a replacement."""
    if not value or "://" in value or _MODEL_FILES in value:
        return None
    path = Path(os.path.realpath(os.path.expandvars(os.path.expanduser(value))))
    existing = next(parent for parent in (path, *path.parents) if os.path.exists(parent))
    # `access` ignores the sandbox. It finds what is also read-only without isolation, such as a volume with models.
    if not existing.is_dir() or (existing == path and not os.access(path, os.W_OK)):
        return None
    return None if can_write(existing) else path


def _update_copy(original: Path, home: Path, use_links: bool) -> Path:
    """Returns the directory that replaces `original` for this pipeline."""
    copy = home / ".cache/mosec" / hashlib.sha256(bytes(original)).hexdigest()[:16]
    copy.mkdir(parents=True, exist_ok=True)
    # The first two have the files of all programs, and the last has the copy itself.
    skipped = {Path("/tmp"), Path("/var/tmp"), home.parent}
    with open(copy.with_suffix(".lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        mirror(original, copy, skipped, use_links=use_links)
    return copy
