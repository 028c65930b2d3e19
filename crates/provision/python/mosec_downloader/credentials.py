"""Finds the token for the hub, in the same places as `huggingface_hub`."""

import base64
import contextlib
import os
import re
import subprocess
import sys
from pathlib import Path
from urllib.parse import unquote_to_bytes

from mosec_downloader.errors import DownloadError

# Seconds for the library to load and to renew a token.
_RENEWAL_TIMEOUT = 60


def find_token(uses_login: bool) -> str:
    """Returns an empty text if there is no token. `uses_login`: whether that of `hf auth login` is the default."""
    if os.environ.get("HF_OIDC_RESOURCE") and (token := _token_of_library()):
        return token
    for name in ("HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"):
        if token := _clean(os.environ.get(name, ""), name):
            return token
    if not uses_login:
        return ""
    home = os.environ.get("HF_HOME") or f"{os.environ.get('XDG_CACHE_HOME') or '~/.cache'}/huggingface"
    path = Path(os.path.expandvars(os.path.expanduser(os.environ.get("HF_TOKEN_PATH") or f"{home}/token")))
    # The token of a login in the browser expires.
    if "refresh_token" in _read(path.parent / "stored_tokens") and (token := _token_of_library()):
        return token
    return _clean(_read(path), str(path))


def basic_authorization(login: str) -> str:
    """Returns the header value for the part of a URL before `@`."""
    return "Basic " + base64.b64encode(unquote_to_bytes(login if ":" in login else f"{login}:")).decode()


def _token_of_library() -> str:
    """Lets `huggingface_hub` renew or exchange a token, if this interpreter has it."""
    command = [sys.executable, "-P", "-c", "import huggingface_hub; print(huggingface_hub.get_token() or '')"]
    with contextlib.suppress(subprocess.TimeoutExpired):
        result = subprocess.run(command, capture_output=True, text=True, timeout=_RENEWAL_TIMEOUT)
        return _clean(result.stdout, "the token of huggingface_hub")
    return ""


def _clean(text: str, source: str) -> str:
    token = re.sub("[\r\n]", "", text).strip()
    if not re.fullmatch("[!-~]*", token):
        raise DownloadError(f"{source} contains spaces or special characters: set it to the token alone")
    return token


def _read(path: Path) -> str:
    try:
        return path.read_text()
    except (OSError, ValueError):
        return ""
