"""Sends requests to the Hugging Face Hub or to its mirror."""

import contextlib
import json
import os
import re
from http.client import HTTPException
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urljoin, urlsplit

from mosec_downloader.credentials import basic_authorization, find_token
from mosec_downloader.errors import DownloadError
from mosec_downloader.web import PUBLIC_HUB, REFUSALS, WebClient, explain_common_status, is_same_server

# A page of a listing has 1000 entries.
_MAX_JSON_BYTES = 32 << 20
# Characters of the hub's reason for an error.
_MAX_REASON = 500


class Hub(WebClient):
    """The hub in `HF_ENDPOINT`.

    `uses_login`: whether the token of `hf auth login` is the default. `is_interactive`: whether to fail instead of
    waiting for long.
    """

    def __init__(self, uses_login: bool, is_interactive: bool) -> None:
        endpoint = (os.environ.get("HF_ENDPOINT") or PUBLIC_HUB).strip().rstrip("/")
        if not (parts := re.fullmatch(r"(?i)(https?://)(?:([^/]*)@)?([^@\s]+)", endpoint)):
            raise DownloadError("expected HF_ENDPOINT to be a URL, such as https://hub.example.com")
        super().__init__(parts[1].lower() + parts[3], is_interactive)
        self.timeout = max(_seconds("HF_HUB_DOWNLOAD_TIMEOUT") or self.timeout, _seconds("HF_HUB_ETAG_TIMEOUT"))
        self._login, self._uses_login = parts[2], uses_login
        setting = os.environ.get("HF_HUB_DISABLE_IMPLICIT_TOKEN", "")
        self._begins_anonymously = setting.lower() in ("1", "on", "yes", "true")

    def get_json(self, url: str) -> tuple[Any, str]:
        """Returns a document, and the URL of its next page, which is empty after the last one."""

        def attempt() -> tuple[Any, str]:
            body = bytearray()
            with self.open(url) as response:
                for chunk in self.read(response):
                    body += chunk
                    if len(body) > _MAX_JSON_BYTES:
                        raise DownloadError(f"{url} has more than {_MAX_JSON_BYTES} bytes: check HF_ENDPOINT")
            link = re.search(r'<([^<>]+)>; *rel="next"', response.headers.get("Link", ""))
            try:
                # The links of some mirrors lead to the hub itself.
                return json.loads(body), urljoin(url, f"?{urlsplit(link[1]).query}") if link else ""
            except ValueError:
                raise DownloadError(f"the response of {url} is not JSON: check HF_ENDPOINT and proxies") from None

        return self.retry(attempt)

    def _find_authorization(self) -> str:
        if self._login:
            return basic_authorization(self._login)
        return f"Bearer {token}" if (token := find_token(self._uses_login)) else ""

    def _explain_status(self, error: HTTPError, origin: str) -> DownloadError:
        text, headers = f"{origin} responds with status {error.code}", error.headers
        is_hub = is_same_server(self.endpoint, origin) or origin == PUBLIC_HUB
        # The errors of a storage server may repeat the signature of the URL.
        if is_hub and (reason := _read_reason(error)):
            if self._authorization:
                reason = reason.replace(self._authorization.split()[1], "***")
            text += f" and the reason {reason[:_MAX_REASON]!r}"
        if headers.get("X-Error-Code") == "EgressLimitReached":
            return DownloadError(f"{text}: wait for the next download quota, or set HF_TOKEN of another account")
        if common := explain_common_status(error, text):
            return common
        if not is_hub:
            return DownloadError(f"{text}: the hub stores large files there, so check proxies and firewalls")
        if headers.get("X-Error-Code") == "RevisionNotFound":
            return DownloadError(f"{text}: set `revision` to a branch, tag or commit of the repository")
        if headers.get("X-Error-Code") == "GatedRepo" and self._authorization:
            return DownloadError(f"{text}: request access on the page of the repository, with the account of HF_TOKEN")
        if error.code in REFUSALS:
            fix = "that HF_TOKEN may read it" if self._authorization else "set HF_TOKEN if it is gated or private"
            return DownloadError(f"{text}: check the name of the repository, and {fix}")
        return DownloadError(text)


def _read_reason(error: HTTPError) -> str:
    """Returns the server's explanation. Mirrors have it in the body, as text or as JSON of various shapes."""
    if reason := error.headers.get("X-Error-Message"):
        return reason.encode("latin-1", "replace").decode(errors="replace")
    with contextlib.suppress(OSError, HTTPException):
        if "html" not in error.headers.get_content_type():
            return " ".join(error.read(16 * _MAX_REASON).decode(errors="replace").split())
    return ""


def _seconds(variable: str) -> int:
    """Returns 0 for the default."""
    text = os.environ.get(variable, "").strip() or "0"
    if not re.fullmatch("[0-9]+", text):
        raise DownloadError(f"expected {variable} to be a number of seconds, found {text!r}")
    # Sockets count milliseconds in 32 bits.
    return min(int(text), 1_000_000)
