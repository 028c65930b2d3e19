"""Sends requests to the Hugging Face Hub or to its mirror, and decides which ones are repeated."""

import contextlib
import json
import os
import re
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from http.client import HTTPException, HTTPResponse
from typing import Any, TypeVar
from urllib.error import HTTPError
from urllib.parse import urljoin, urlsplit

from mosec_downloader.connections import Connections
from mosec_downloader.credentials import basic_authorization, find_token
from mosec_downloader.errors import DownloadError, TemporaryError
from mosec_downloader.proxies import address_of

T = TypeVar("T")

# Seconds between attempts that make no progress. The agent then repeats the whole start.
_PAUSES = (0.5, 2.0, 8.0)
# The hub counts requests in windows of five minutes.
_MAX_PAUSE = 300
# Seconds without data. A mirror may have to fetch a file before it responds.
_TIMEOUT = 60
# Both limits for a user who waits for a command.
_INTERACTIVE_SECONDS = 10
# A page of a listing has 1000 entries.
_MAX_JSON_BYTES = 32 << 20
# Characters of the hub's reason for an error.
_MAX_REASON = 500
_PUBLIC_HUB = "https://huggingface.co"
# The hub does not tell strangers whether a repository exists.
_REFUSALS = (401, 403, 404)


class _Connection(threading.local):
    #: Origin of the thread's last request. Errors omit the rest of a URL, which may have a signature.
    origin = ""


_connection = _Connection()


class _Redirects(urllib.request.HTTPRedirectHandler):
    """Keeps the token from other hosts, to which the hub redirects for large files."""

    def redirect_request(self, req: urllib.request.Request, *args: Any, **kwargs: Any) -> urllib.request.Request | None:
        new = super().redirect_request(req, *args, **kwargs)
        if new:
            # Some mirrors leave gated files to the hub itself, which must not get a mirror's own token.
            is_token = req.get_header("Authorization", "").startswith("Bearer hf_")
            if not (_is_same_server(req.full_url, new.full_url) or (is_token and _origin(new.full_url) == _PUBLIC_HUB)):
                new.remove_header("Authorization")
            _connection.origin = _origin(new.full_url)
        return new


class Hub:
    """The hub in `HF_ENDPOINT`.

    `uses_login`: whether the token of `hf auth login` is the default. `is_interactive`: whether to fail instead of
    waiting for long.
    """

    def __init__(self, uses_login: bool, is_interactive: bool) -> None:
        endpoint = (os.environ.get("HF_ENDPOINT") or _PUBLIC_HUB).strip().rstrip("/")
        if not (parts := re.fullmatch(r"(?i)(https?://)(?:([^/]*)@)?([^@\s]+)", endpoint)):
            raise DownloadError("expected HF_ENDPOINT to be a URL, such as https://hub.example.com")
        self.endpoint, self._login = parts[1].lower() + parts[3], parts[2]
        timeout = _seconds("HF_HUB_DOWNLOAD_TIMEOUT") or (_INTERACTIVE_SECONDS if is_interactive else _TIMEOUT)
        self._timeout = max(timeout, _seconds("HF_HUB_ETAG_TIMEOUT"))
        self._uses_login, self._is_interactive = uses_login, is_interactive
        self._authorization = ""
        self._lock = threading.Lock()
        self._opener: urllib.request.OpenerDirector | None = None
        #: The reason for the current pause, if there is one.
        self.delay = ""

    def open(self, url: str, byte_range: str = "") -> HTTPResponse:
        headers = {"User-Agent": "mosec"}
        if byte_range:
            headers["Range"] = f"bytes={byte_range}"
        with self._lock:
            # Certificates and tokens take time to load, and most starts send no request.
            if not self._opener:
                if self._login:
                    self._authorization = basic_authorization(self._login)
                elif token := find_token(self._uses_login):
                    self._authorization = f"Bearer {token}"
                self._opener = urllib.request.build_opener(_Redirects, Connections, urllib.request.ProxyHandler({}))
            opener = self._opener

        def send() -> HTTPResponse:
            _connection.origin = _origin(url)
            response: HTTPResponse = opener.open(urllib.request.Request(url, None, headers), None, self._timeout)
            return response

        with self._explained():
            if self._authorization and _is_same_server(self.endpoint, url):
                if os.environ.get("HF_HUB_DISABLE_IMPLICIT_TOKEN", "").lower() in ("1", "on", "yes", "true"):
                    try:
                        return send()
                    except HTTPError as error:
                        if error.code not in _REFUSALS:
                            raise
                        error.close()
                headers["Authorization"] = self._authorization
            return send()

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
            text = f"the connection to {_connection.origin} has failed: {reason}"
            if "CERTIFICATE_VERIFY_FAILED" in text:
                raise DownloadError(f"{text}: set SSL_CERT_FILE to the certificate of its authority") from None
            raise TemporaryError(text) from None

    def _explain_status(self, error: HTTPError) -> DownloadError:
        text, headers = f"{_connection.origin} responds with status {error.code}", error.headers
        is_hub = _is_same_server(self.endpoint, _connection.origin) or _connection.origin == _PUBLIC_HUB
        # The errors of a storage server may repeat the signature of the URL.
        if is_hub and (reason := _read_reason(error)):
            if self._authorization:
                reason = reason.replace(self._authorization.split()[1], "***")
            text += f" and the reason {reason[:_MAX_REASON]!r}"
        if headers.get("X-Error-Code") == "EgressLimitReached":
            return DownloadError(f"{text}: wait for the next download quota, or set HF_TOKEN of another account")
        if error.code == 407:
            return DownloadError(f"{text}: check the user and the password in the URL of the proxy")
        if error.code in (408, 429) or error.code >= 500:
            pause = re.fullmatch("([0-9]+)", headers.get("Retry-After", ""))
            if error.code == 429:
                pause = pause or re.search(r"\bt=([0-9]+)", headers.get("RateLimit", ""))
            return TemporaryError(text, float(pause[1]) if pause else 0)
        if not is_hub:
            return DownloadError(f"{text}: the hub stores large files there, so check proxies and firewalls")
        if headers.get("X-Error-Code") == "RevisionNotFound":
            return DownloadError(f"{text}: set `revision` to a branch, tag or commit of the repository")
        if headers.get("X-Error-Code") == "GatedRepo" and self._authorization:
            return DownloadError(f"{text}: request access on the page of the repository, with the account of HF_TOKEN")
        if error.code in _REFUSALS:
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


def _origin(url: str) -> str:
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"


def _is_same_server(url: str, target: str) -> bool:
    """Returns whether `target` has the origin of `url`, or only adds TLS to it."""
    old, new = ((parts.scheme, *address_of(parts)) for parts in map(urlsplit, (url, target)))
    return old == new or (old, new) == (("http", old[1], 80), ("https", old[1], 443))
