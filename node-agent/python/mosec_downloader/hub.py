"""Sends requests to the Hugging Face Hub or to its mirror, and decides which ones are repeated."""

import contextlib
import json
import os
import re
import ssl
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from http.client import HTTPException, HTTPResponse
from pathlib import Path
from typing import Any, TypeVar
from urllib.error import HTTPError
from urllib.parse import urljoin, urlsplit

T = TypeVar("T")

# Seconds between attempts that make no progress. The agent then repeats the whole start.
_PAUSES = (0.5, 2.0, 8.0)
# The hub counts requests in windows of five minutes.
_MAX_PAUSE = 300
# Seconds without data. A mirror may have to fetch a file before it responds.
_TIMEOUT = "60"
# Both limits for a user who waits for a command.
_INTERACTIVE_SECONDS = 10
# A page of a listing has 1000 entries.
_MAX_JSON_BYTES = 32 << 20


class DownloadError(Exception):
    """An error whose text is for users."""


class TemporaryError(DownloadError):
    """An error that another attempt may not have. `pause`: seconds that the hub has asked for."""

    def __init__(self, text: str, pause: float = 0) -> None:
        super().__init__(text)
        self.pause = pause


class _Connection(threading.local):
    #: Origin of the thread's last request. Errors omit the rest of a URL, which may have a signature.
    origin = ""


_connection = _Connection()


class _Redirects(urllib.request.HTTPRedirectHandler):
    """Keeps the token from other hosts, to which the hub redirects for large files."""

    def redirect_request(self, req: urllib.request.Request, *args: Any, **kwargs: Any) -> urllib.request.Request | None:
        new = super().redirect_request(req, *args, **kwargs)
        if new and not _is_same_origin(req.full_url, new.full_url):
            new.remove_header("Authorization")
            _connection.origin = _origin(new.full_url)
        return new


class Hub:
    """The hub in `HF_ENDPOINT`.

    `uses_login`: whether the token of `hf auth login` is the default. `is_interactive`: whether to fail instead of
    waiting for long.
    """

    def __init__(self, uses_login: bool, is_interactive: bool) -> None:
        self.endpoint = (os.environ.get("HF_ENDPOINT") or "https://huggingface.co").strip().rstrip("/")
        if not re.fullmatch(r"https?://[^@\s]+", self.endpoint):
            raise DownloadError("expected HF_ENDPOINT to be a URL without a password, such as https://hub.example.com")
        timeout = os.environ.get("HF_HUB_DOWNLOAD_TIMEOUT") or (
            str(_INTERACTIVE_SECONDS) if is_interactive else _TIMEOUT
        )
        if not re.fullmatch(r"[1-9][0-9]{0,8}", timeout):
            raise DownloadError(f"expected HF_HUB_DOWNLOAD_TIMEOUT to be a number of seconds, found {timeout!r}")
        self._timeout, self._is_interactive = int(timeout), is_interactive
        self._token = (os.environ.get("HF_TOKEN") or (_saved_token() if uses_login else "")).strip()
        if not re.fullmatch(r"[!-~]*", self._token):
            raise DownloadError("HF_TOKEN contains spaces or special characters: set it to the token alone")
        self._opener: urllib.request.OpenerDirector | None = None
        #: The reason for the current pause, if there is one.
        self.delay = ""

    def open(self, url: str, byte_range: str = "") -> HTTPResponse:
        headers = {"User-Agent": "mosec"}
        if byte_range:
            headers["Range"] = f"bytes={byte_range}"
        if self._token and _is_same_origin(url, self.endpoint):
            headers["Authorization"] = f"Bearer {self._token}"
        # Certificates take time to load, and most starts send no request.
        self._opener = self._opener or _create_opener()
        _connection.origin = _origin(url)
        with self._explained():
            response: HTTPResponse = self._opener.open(urllib.request.Request(url, None, headers), None, self._timeout)
        return response

    def read(self, response: HTTPResponse) -> Iterator[bytes]:
        """Yields the body as it arrives."""
        with self._explained():
            while chunk := response.read1(1 << 20):
                yield chunk
            if response.length:
                raise ConnectionError("the response has ended early")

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

    def retry(self, attempt: Callable[[], T], progress: Callable[[], int] = int) -> T:
        """Repeats `attempt` after temporary errors. Their count starts again if `progress` reaches a new maximum."""
        failures = best = 0
        while True:
            try:
                return attempt()
            except TemporaryError as error:
                if progress() > best:
                    failures, best = 0, progress()
                if failures == len(_PAUSES):
                    raise
                if self._is_interactive and error.pause > _INTERACTIVE_SECONDS:
                    raise DownloadError(f"{error}: try again in {error.pause:.0f} s") from None
                self.delay = str(error)
                time.sleep(min(max(error.pause, _PAUSES[failures]), _MAX_PAUSE))
                self.delay = ""
                failures += 1

    @contextlib.contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except HTTPError as error:
            with error:
                raise self._explain_status(error) from None
        except (OSError, HTTPException) as error:
            reason = getattr(error, "reason", error)
            raise TemporaryError(f"the connection to {_connection.origin} has failed: {reason}") from None

    def _explain_status(self, error: HTTPError) -> DownloadError:
        text, headers = f"{_connection.origin} responds with status {error.code}", error.headers
        if error.code in (408, 429) or error.code >= 500:
            pause = re.fullmatch("([0-9]+)", headers.get("Retry-After", ""))
            if error.code == 429:
                pause = pause or re.search(r"\bt=([0-9]+)", headers.get("RateLimit", ""))
            return TemporaryError(text, float(pause[1]) if pause else 0)
        if _connection.origin != _origin(self.endpoint):
            return DownloadError(f"{text}: the hub stores large files there, so check proxies and firewalls")
        if headers.get("X-Error-Code") == "RevisionNotFound":
            return DownloadError(f"{text}: set `revision` to a branch, tag or commit of the repository")
        if error.code in (401, 403, 404):
            fix = "that HF_TOKEN may read it" if self._token else "set HF_TOKEN if it is gated or private"
            return DownloadError(f"{text}: check the name of the repository, and {fix}")
        return DownloadError(text)


def _create_opener() -> urllib.request.OpenerDirector:
    bundle = os.environ.get("REQUESTS_CA_BUNDLE") or None
    try:
        context = ssl.create_default_context(cafile=bundle)
    except OSError as error:
        raise DownloadError(f"expected certificates in REQUESTS_CA_BUNDLE, but cannot read {bundle}: {error}") from None
    return urllib.request.build_opener(_Redirects, urllib.request.HTTPSHandler(context=context))


def _origin(url: str) -> str:
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"


def _is_same_origin(url: str, other: str) -> bool:
    return urlsplit(url)[:2] == urlsplit(other)[:2]


def _saved_token() -> str:
    home = os.environ.get("HF_HOME") or f"{os.environ.get('XDG_CACHE_HOME') or '~/.cache'}/huggingface"
    try:
        return Path(os.path.expanduser(os.environ.get("HF_TOKEN_PATH") or f"{home}/token")).read_text()
    except (OSError, ValueError):
        return ""
