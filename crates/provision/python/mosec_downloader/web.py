"""Sends HTTP requests, and decides which ones are repeated."""

import contextlib
import re
import threading
import urllib.request
from abc import ABC, abstractmethod
from collections.abc import Iterator
from http.client import HTTPException, HTTPResponse
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlsplit

from mosec_downloader.connections import Connections
from mosec_downloader.errors import DownloadError, TemporaryError
from mosec_downloader.proxies import address_of
from mosec_downloader.retries import Retries
from mosec_downloader.source import Body

PUBLIC_HUB = "https://huggingface.co"
# The hub does not tell strangers whether a repository exists.
REFUSALS = (401, 403, 404)


class _Connection(threading.local):
    #: Origin of the thread's last request. Errors omit the rest of a URL, which may have a signature.
    origin = ""


_connection = _Connection()


class _Redirects(urllib.request.HTTPRedirectHandler):
    """Keeps the token from other hosts, to which the hub redirects for large files."""

    def redirect_request(self, req: urllib.request.Request, *args: Any, **kwargs: Any) -> urllib.request.Request | None:
        new = super().redirect_request(req, *args, **kwargs)
        if new:
            if new.type not in ("http", "https"):
                raise DownloadError(f"{origin_of(req.full_url)} redirects to {new.type}://, but only HTTP is supported")
            # Some mirrors leave gated files to the hub itself, which must not get a mirror's own token.
            is_token = req.get_header("Authorization", "").startswith("Bearer hf_")
            if not (is_same_server(req.full_url, new.full_url) or (is_token and origin_of(new.full_url) == PUBLIC_HUB)):
                new.remove_header("Authorization")
            _connection.origin = origin_of(new.full_url)
        return new


class WebClient(Retries, ABC):
    """Only the server of `endpoint` gets the header `authorization`."""

    #: Whether the header is sent only after the server has refused a request without it.
    _begins_anonymously = False
    #: The header `Accept`, if the server needs one.
    _accept = ""

    def __init__(self, endpoint: str, is_interactive: bool, authorization: str = "") -> None:
        super().__init__(is_interactive)
        self.endpoint, self._authorization = endpoint, authorization
        self._lock = threading.Lock()
        self._opener: urllib.request.OpenerDirector | None = None

    def open(self, url: str, byte_range: str = "") -> HTTPResponse:
        headers = {"User-Agent": "mosec"}
        if self._accept:
            headers["Accept"] = self._accept
        if byte_range:
            headers["Range"] = f"bytes={byte_range}"
        with self._lock:
            # Certificates and tokens take time to load, and most starts send no request.
            if not self._opener:
                self._authorization = self._find_authorization()
                self._opener = urllib.request.build_opener(_Redirects, Connections, urllib.request.ProxyHandler({}))
            opener = self._opener

        def send() -> HTTPResponse:
            _connection.origin = origin_of(url)
            response: HTTPResponse = opener.open(urllib.request.Request(url, None, headers), None, self.timeout)
            return response

        with self._explained():
            if self._authorization and is_same_server(self.endpoint, url):
                if self._begins_anonymously:
                    try:
                        return send()
                    except HTTPError as error:
                        if error.code not in REFUSALS:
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

    @contextlib.contextmanager
    def open_body(self, url: str, byte_range: str) -> Iterator[Body]:
        with self.open(url, byte_range) as response:
            yield Body(response.status == 206, self.read(response))

    def _find_authorization(self) -> str:
        return self._authorization

    @contextlib.contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except HTTPError as error:
            with error:
                if str(error.reason).startswith(_Redirects.inf_msg):
                    raise DownloadError(f"{_connection.origin} keeps redirecting: it may expect a browser") from None
                raise self._explain_status(error, _connection.origin) from None
        except (OSError, HTTPException) as error:
            reason = getattr(error, "reason", error)
            text = f"the connection to {_connection.origin} has failed: {reason}"
            if "CERTIFICATE_VERIFY_FAILED" in text:
                raise DownloadError(f"{text}: set SSL_CERT_FILE to the certificate of its authority") from None
            raise TemporaryError(text) from None

    @abstractmethod
    def _explain_status(self, error: HTTPError, origin: str) -> DownloadError:
        """Returns the error for a response of `origin`, with its remedy."""


def explain_common_status(error: HTTPError, text: str) -> DownloadError | None:
    """Returns the error for a status that means the same on all servers."""
    if error.code == 407:
        return DownloadError(f"{text}: check the user and the password in the URL of the proxy")
    if error.code in (408, 429) or error.code >= 500:
        pause = re.fullmatch("([0-9]+)", error.headers.get("Retry-After", ""))
        if error.code == 429:
            pause = pause or re.search(r"\bt=([0-9]+)", error.headers.get("RateLimit", ""))
        return TemporaryError(text, float(pause[1]) if pause else 0)
    return None


def origin_of(url: str) -> str:
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"


def is_same_server(url: str, target: str) -> bool:
    """Returns whether `target` has the origin of `url`, or only adds TLS to it."""
    old, new = ((parts.scheme, *address_of(parts)) for parts in map(urlsplit, (url, target)))
    return old == new or (old, new) == (("http", old[1], 80), ("https", old[1], 443))
